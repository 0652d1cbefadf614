//! The rows of an outbox, which is a PostgreSQL or SQLite table of messages that await publishing.

use bytes::Bytes;

use crate::{Error, Message, Properties, ShortString};

/// The largest message that RabbitMQ can be set to accept. Both databases can store it.
const BODY_BYTES_MAX: usize = 512 << 20;

/// A row whose message was returned or refused.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailedRow {
    /// The row's ID, by which it is retried or discarded.
    pub row_id: i64,
    /// The number that the application gave the row in a SQLite outbox, such as a line number.
    pub number: Option<u64>,
    /// The key that orders related messages in a PostgreSQL outbox.
    pub key: Option<String>,
    /// The message's ID. Bytes that are not printable text are replaced.
    pub message_id: String,
    /// Why it failed.
    pub reason: String,
}

/// The number of rows in an outbox.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutboxCounts {
    /// Rows that have yet to be confirmed.
    pub waiting: u64,
    /// Rows that are marked as failed.
    pub failed: u64,
}

/// The columns of a message.
#[derive(Clone, Debug)]
pub(super) struct StoredMessage {
    pub(super) exchange: Vec<u8>,
    pub(super) routing_key: Vec<u8>,
    pub(super) mandatory: bool,
    pub(super) properties: Bytes,
    pub(super) body: Bytes,
}

/// The fields that identify a row in reports.
#[derive(Clone)]
pub(super) struct RowIdentity {
    pub(super) row_id: i64,
    pub(super) number: Option<u64>,
    pub(super) key: Option<String>,
    pub(super) message_id: String,
}

impl StoredMessage {
    /// Validates a message, and returns it with its ID.
    pub(super) fn encode(mut message: Message) -> Result<(ShortString, Self), Error> {
        if message.body.len() > BODY_BYTES_MAX {
            return Err(Error::invalid("the body is larger than 512 MiB"));
        }
        let message_id = message.ensure_id().clone();
        let mut properties = Vec::with_capacity(64);
        message.properties.encode(&mut properties)?;
        let stored = Self {
            exchange: message
                .exchange
                .validated_bytes("the exchange name")?
                .to_vec(),
            routing_key: message
                .routing_key
                .validated_bytes("the routing key")?
                .to_vec(),
            mandatory: message.mandatory,
            properties: properties.into(),
            body: message.body,
        };
        Ok((message_id, stored))
    }

    pub(super) fn decode(self) -> Result<Message, Error> {
        let properties = Properties::decode(&self.properties)
            .map_err(|_| Error::invalid("the row's properties are corrupt"))?;
        Ok(Message {
            exchange: self.exchange.as_slice().into(),
            routing_key: self.routing_key.as_slice().into(),
            mandatory: self.mandatory,
            properties,
            body: self.body,
        })
    }
}

impl RowIdentity {
    pub(super) fn into_failed_row(self, reason: String) -> FailedRow {
        FailedRow {
            row_id: self.row_id,
            number: self.number,
            key: self.key,
            message_id: self.message_id,
            reason,
        }
    }
}

/// Converts a message ID for a text column. The stored properties keep its exact bytes.
pub(super) fn message_id_to_text(message_id: &ShortString) -> String {
    String::from_utf8_lossy(message_id.as_bytes()).replace(char::is_control, "\u{fffd}")
}

//! Converts a line of a message export to an *import*: a publish to a reserved exchange, which
//! carries the original exchange, routing key and properties, and names the target queue.

use std::fmt;

use menzil_client::{FieldValue, Message, ShortString};
use menzil_core::Publish;
use menzil_core::import::{EXCHANGE, HEADER, ImportedMessage, LineId};
use menzil_model::{Name, Properties};

use super::{Mark, ParsedLine};

/// Why the message of a line cannot be encoded.
pub enum EncodeError {
    LongName,
    /// The AMQP 1.0 sections in `menzil.amqp1` are malformed.
    Extension,
    Properties(menzil_client::Error),
}

impl ParsedLine {
    /// Builds the import as a message that an AMQP client publishes.
    pub fn to_client_import(
        &self,
        queue: &ShortString,
        id: LineId,
    ) -> Result<Message, EncodeError> {
        let header = self.with_import(Some(id), |import| import.encode())?;
        let message = Message::new(EXCHANGE, queue.clone(), self.message.body.clone());
        Ok(message.with_header(HEADER, FieldValue::Binary(header.into())))
    }

    /// Builds the import as a command for a virtual host of this process, with the body in chunks
    /// of `chunk_bytes`.
    pub(crate) fn to_import(
        &self,
        queue: &Name,
        id: Option<LineId>,
        chunk_bytes: usize,
    ) -> Result<Publish, EncodeError> {
        let body = &self.message.body;
        let parts = body.chunks(chunk_bytes).map(|chunk| body.slice_ref(chunk));
        self.with_import(id, |import| {
            import.to_publish(queue.clone(), parts.collect())
        })
    }

    /// Validates the line, and passes its [`ImportedMessage`], which borrows local buffers, to
    /// `encode`.
    fn with_import<T>(
        &self,
        id: Option<LineId>,
        encode: impl FnOnce(ImportedMessage<'_>) -> T,
    ) -> Result<T, EncodeError> {
        // A `Mark` is the export metadata in the `menzil` field, which a line may omit.
        let default_metadata = Mark::UNKNOWN;
        let metadata = self.metadata.as_ref().unwrap_or(&default_metadata);
        let exchange = match self.message.exchange.as_bytes() {
            b"amq.default" => &[],
            name => name,
        };
        let routing_key = self.message.routing_key.as_bytes();
        if exchange.len().max(routing_key.len()) > Name::BYTES_MAX {
            return Err(EncodeError::LongName);
        }
        // Stored properties are the AMQP 1.0 extension followed by the AMQP 0-9-1 properties. The
        // field `amqp1` must contain only the extension.
        let (_, after_extension) = Properties::split(&metadata.amqp1);
        if !after_extension.is_empty() {
            return Err(EncodeError::Extension);
        }
        let mut properties = metadata.amqp1.clone();
        self.message
            .properties
            .encode(&mut properties)
            .map_err(EncodeError::Properties)?;
        Ok(encode(ImportedMessage {
            // This field counts the bytes of earlier lines, which are not known here.
            earlier_bytes: 0,
            exchange,
            routing_key,
            properties: &properties,
            notes: &metadata.notes,
            is_durable: metadata.durable,
            // The target need not store the message durably, because the export file still has it.
            allows_transient: true,
            id,
        }))
    }
}

impl fmt::Display for EncodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LongName => f.write_str("exchange and routing_key can have at most 255 bytes"),
            Self::Extension => f.write_str("menzil.amqp1 is malformed; remove it"),
            Self::Properties(error) => f.write_str(&error.text),
        }
    }
}

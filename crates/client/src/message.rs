//! A message with its destination.

use std::fmt;

use bytes::Bytes;
use uuid::Uuid;
use uuid::fmt::Hyphenated;

use crate::{FieldValue, Properties, ShortString};

const DELIVERY_MODE_PERSISTENT: u8 = 2;
const DEBUG_BODY_BYTES_MAX: usize = 64;

/// A message to publish, or one that was delivered.
///
/// ```
/// use menzil_client::Message;
///
/// let mut message = Message::new("orders", "order.created", r#"{"order": 17}"#)
///     .with_id("order-17-created")
///     .with_header("tenant", "acme");
/// message.properties.content_type = Some("application/json".into());
/// assert_eq!(message.properties.delivery_mode, Some(2));
/// ```
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Message {
    /// The exchange. The default exchange, `""`, routes to the queue named by the routing key.
    pub exchange: ShortString,
    /// The routing key.
    pub routing_key: ShortString,
    /// Whether the broker returns the message if it reaches no queue, instead of dropping it.
    pub mandatory: bool,
    /// The properties.
    pub properties: Properties,
    /// The body.
    pub body: Bytes,
}

impl Message {
    /// Creates a persistent, mandatory message.
    pub fn new(
        exchange: impl Into<ShortString>,
        routing_key: impl Into<ShortString>,
        body: impl Into<Bytes>,
    ) -> Self {
        Self {
            exchange: exchange.into(),
            routing_key: routing_key.into(),
            mandatory: true,
            properties: Properties {
                delivery_mode: Some(DELIVERY_MODE_PERSISTENT),
                ..Properties::default()
            },
            body: body.into(),
        }
    }

    /// Sets the `message_id`.
    #[must_use]
    pub fn with_id(mut self, message_id: impl Into<ShortString>) -> Self {
        self.properties.message_id = Some(message_id.into());
        self
    }

    /// Sets a header.
    #[must_use]
    pub fn with_header(
        mut self,
        name: impl Into<ShortString>,
        value: impl Into<FieldValue>,
    ) -> Self {
        self.properties
            .headers
            .get_or_insert_default()
            .insert(name, value);
        self
    }

    /// Gives the message a version 7 UUID unless it has an ID that is not empty, and returns the ID.
    pub fn ensure_id(&mut self) -> &ShortString {
        self.properties.message_id.take_if(|id| *id == "");
        self.properties.message_id.get_or_insert_with(|| {
            let mut buffer = [0; Hyphenated::LENGTH];
            let text = Uuid::now_v7().hyphenated().encode_lower(&mut buffer);
            ShortString::from(text.as_bytes())
        })
    }
}

/// Shows only the start of the body, so that an error fits into a log line.
impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Message")
            .field("exchange", &self.exchange)
            .field("routing_key", &self.routing_key)
            .field("mandatory", &self.mandatory)
            .field("properties", &self.properties)
            .field(
                "body",
                &self.body.slice(..self.body.len().min(DEBUG_BODY_BYTES_MAX)),
            )
            .field("body_bytes", &self.body.len())
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_id_is_replaced() {
        let id = |given: &str| Message::new("", "", "").with_id(given).ensure_id().clone();
        assert_eq!(id("a"), "a");
        assert_eq!(id("").as_bytes().len(), 36);
    }
}

//! The JSON form of a queued message, which getting and peeking share.

use menzil_model::{Message, text_of};
use serde::{Serialize, Serializer};

use super::properties;
use crate::http::prelude::*;
use crate::http::response::payload::Payload;

/// The maximum size of the messages in one request or response.
pub(crate) const MESSAGES_BYTES_MAX: usize = 20 << 20;

/// The maximum number of messages in one response.
pub(crate) const MESSAGES_MAX: u64 = 10_000;

/// A message as a consumer receives it.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct QueueMessage {
    pub(crate) exchange: String,
    /// The number of ready messages behind this one.
    pub(crate) message_count: u64,
    /// The body, up to `truncate` bytes.
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) payload: Payload,
    /// The size of the whole body.
    pub(crate) payload_bytes: u64,
    pub(crate) payload_encoding: PayloadEncoding,
    #[cfg_attr(test, schema(schema_with = properties::schema, required = true))]
    #[serde(serialize_with = "properties_as_json")]
    pub(crate) properties: Vec<u8>,
    pub(crate) redelivered: bool,
    pub(crate) routing_key: String,
}

#[derive(Deserialize, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum PayloadEncoding {
    String,
    Base64,
}

#[derive(Clone, Copy, Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum Encoding {
    #[default]
    Auto,
    Base64,
}

/// How a body is shown.
#[derive(Clone, Copy)]
pub(crate) struct BodyFormat {
    pub(crate) encoding: Encoding,
    /// The maximum number of bytes to show of each body.
    pub(crate) truncate: Option<u64>,
}

impl QueueMessage {
    /// Converts a message, with `redelivered` false and a `message_count` of 0. If
    /// `properties_with_counts` is given, it replaces the stored properties, which lack the
    /// delivery counts.
    pub(crate) fn from_message(
        message: &Message,
        properties_with_counts: Option<&[u8]>,
        format: BodyFormat,
    ) -> Self {
        let bytes_max = format.truncate.unwrap_or(u64::MAX);
        let payload = match format.encoding {
            Encoding::Auto => Payload::text_or_base64(message, bytes_max),
            Encoding::Base64 => Payload::base64(message, bytes_max),
        };
        let payload_encoding = PayloadEncoding::from_payload(&payload);
        Self {
            exchange: text_of(message.exchange()),
            message_count: 0,
            payload,
            payload_bytes: message.body_bytes(),
            payload_encoding,
            properties: properties_with_counts
                .unwrap_or_else(|| message.properties())
                .to_vec(),
            redelivered: false,
            routing_key: text_of(message.routing_key()),
        }
    }
}

impl PayloadEncoding {
    pub(crate) fn from_payload(payload: &Payload) -> Self {
        if payload.is_text() {
            Self::String
        } else {
            Self::Base64
        }
    }
}

/// Converts properties during serialization. Parsed properties can be many times as large, so only
/// one message is converted at a time.
fn properties_as_json<S: Serializer>(encoded: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    properties::json(encoded).serialize(serializer)
}

/// Copies the first `bytes` bytes of a body.
pub(crate) fn body_prefix(message: &Message, bytes: u64) -> Vec<u8> {
    let length = usize::try_from(bytes.min(message.body_bytes())).unwrap_or_default();
    let mut body = Vec::with_capacity(length);
    for part in message.body_parts() {
        body.extend_from_slice(part.get(..length - body.len()).unwrap_or(&part));
    }
    body
}

//! The JSON form of a queued message, which getting and peeking share.

use base64ct::{Base64, Encoding as _};
use menzil_model::{Message, text_of};
use serde::Serialize;

use super::properties;
use crate::http::prelude::*;

/// Bytes of messages in one request or response.
pub(crate) const MESSAGES_BYTES_MAX: usize = 20 << 20;

/// Messages in one response.
pub(crate) const MESSAGES_MAX: u64 = 10_000;

/// A message as a consumer receives it.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct QueueMessage {
    pub(crate) exchange: String,
    /// The number of ready messages behind this one.
    pub(crate) message_count: u64,
    /// The body, up to `truncate` bytes.
    pub(crate) payload: String,
    /// The size of the whole body.
    pub(crate) payload_bytes: u64,
    pub(crate) payload_encoding: PayloadEncoding,
    #[cfg_attr(test, schema(schema_with = properties::schema, required = true))]
    pub(crate) properties: Value,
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
pub(crate) struct Format {
    pub(crate) encoding: Encoding,
    pub(crate) truncate: Option<u64>,
}

impl QueueMessage {
    /// A first delivery with no message behind it. `counted` replaces the message's properties.
    pub(crate) fn of(message: &Message, counted: Option<&[u8]>, format: Format) -> Self {
        let body = body_start(message, format.truncate.unwrap_or(u64::MAX));
        let (payload, payload_encoding) = match (format.encoding, std::str::from_utf8(&body)) {
            (Encoding::Auto, Ok(text)) => (text.to_owned(), PayloadEncoding::String),
            _ => (Base64::encode_string(&body), PayloadEncoding::Base64),
        };
        Self {
            exchange: text_of(message.exchange()),
            message_count: 0,
            payload,
            payload_bytes: message.body_bytes(),
            payload_encoding,
            properties: properties::json(counted.unwrap_or_else(|| message.properties())),
            redelivered: false,
            routing_key: text_of(message.routing_key()),
        }
    }
}

/// Up to `bytes` bytes of a body, in one piece.
pub(crate) fn body_start(message: &Message, bytes: u64) -> Vec<u8> {
    let length = usize::try_from(bytes.min(message.body_bytes())).unwrap_or_default();
    let mut body = Vec::with_capacity(length);
    for part in message.body_parts() {
        body.extend_from_slice(part.get(..length - body.len()).unwrap_or(&part));
    }
    body
}

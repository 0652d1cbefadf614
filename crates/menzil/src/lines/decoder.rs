//! Turns a line or a JSON object of the input of `publish` into a message.

use menzil_client::{Bytes, Message, ShortString};

use super::{Format, json};

pub(super) struct Decoder {
    pub(super) format: Format,
    pub(super) exchange: Option<ShortString>,
    pub(super) key: Option<ShortString>,
    pub(super) skips_empty: bool,
    pub(super) line_bytes_max: u64,
}

impl Decoder {
    /// Returns `None` for a blank line of JSON.
    pub(super) fn decode(&self, text: &[u8]) -> Option<Result<Message, String>> {
        let message = match self.format {
            _ if text.len() as u64 > self.line_bytes_max => Err(format!(
                "longer than {} bytes; raise --line-bytes-max",
                self.line_bytes_max
            )),
            Format::Text => Ok(Message::new("", "", Bytes::copy_from_slice(text))),
            Format::Json if text.trim_ascii().is_empty() => return None,
            Format::Json => json::read(text),
        };
        Some(message.map(|mut message| {
            if let Some(exchange) = &self.exchange {
                message.exchange = exchange.clone();
            }
            if let Some(key) = &self.key {
                message.routing_key = key.clone();
            }
            if message.exchange == "amq.default" {
                message.exchange = ShortString::default();
            }
            message
        }))
    }
}

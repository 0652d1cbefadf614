//! Turns a line or a JSON object of the input of `publish` into a message.
//!
//! An *exported* line comes from `menzil messages export`. It has an additional field with
//! metadata, from which the broker can *restore* the message as it was, instead of publishing it as
//! a new one.

use menzil_admin::message_lines::{self, EXPORT_LINE_PREFIX, ParsedLine};
use menzil_client::{Bytes, Message, ShortString};

use super::Format;
use super::restore::{Content, Restore};

/// The maximum length of a line, unless `--line-bytes-max` is given.
const LINE_BYTES_MAX: u64 = 32 << 20;
/// The default maximum for an exported line. It is higher, because an export can contain messages
/// of any size that the broker accepts.
const EXPORTED_LINE_BYTES_MAX: u64 = 1 << 30;

pub(super) struct Decoder {
    pub(super) format: Format,
    pub(super) exchange: Option<ShortString>,
    pub(super) key: Option<ShortString>,
    pub(super) skips_empty: bool,
    pub(super) line_bytes_max: Option<u64>,
    /// Restores exported lines into the queue of `--queue`. It is `None` without that flag.
    pub(super) restore: Option<Restore>,
}

impl Decoder {
    /// Returns the maximum length of a line that begins with `start`.
    pub(super) fn bytes_max(&self, start: &[u8]) -> u64 {
        match self.line_bytes_max {
            Some(given) => given,
            None if self.format == Format::Json && start.starts_with(EXPORT_LINE_PREFIX) => {
                EXPORTED_LINE_BYTES_MAX
            }
            None => LINE_BYTES_MAX,
        }
    }

    /// Parses a line, or returns the reason why it is invalid. In the JSON format, a blank line
    /// gives `None` and is skipped. A line of text gets an empty exchange and routing key.
    pub(super) fn decode(&self, text: &[u8]) -> Option<Result<ParsedLine, String>> {
        let bytes_max = self.bytes_max(text);
        Some(match self.format {
            _ if text.len() as u64 > bytes_max => Err(format!(
                "longer than {bytes_max} bytes; raise --line-bytes-max"
            )),
            Format::Text => Ok(ParsedLine {
                message: Message::new("", "", Bytes::copy_from_slice(text)),
                metadata: None,
            }),
            Format::Json if text.trim_ascii().is_empty() => return None,
            Format::Json => message_lines::read(text),
        })
    }

    /// Prepares a parsed line for sending. An exported line is restored if the broker supports
    /// that. Otherwise the exchange and routing key from the flags replace the line's own values.
    pub(super) fn prepare_content(
        &self,
        number: u64,
        text: &[u8],
        parsed: ParsedLine,
    ) -> Result<Content, String> {
        if let Some(restore) = &self.restore
            && parsed.metadata.is_some()
            && restore.is_supported()
        {
            return restore
                .prepare_content(number, text, &parsed)
                .map_err(|error| error.to_string());
        }
        let mut message = parsed.message;
        if parsed.metadata.is_some_and(|metadata| metadata.durable) {
            // Delivery mode 2 is persistent.
            message.properties.delivery_mode = Some(2);
        }
        if let Some(exchange) = &self.exchange {
            message.exchange = exchange.clone();
        }
        if let Some(key) = &self.key {
            message.routing_key = key.clone();
        }
        if message.exchange == "amq.default" {
            message.exchange = ShortString::default();
        }
        Ok(Content::Message(message))
    }
}

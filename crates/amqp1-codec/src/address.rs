//! RabbitMQ's addresses: `/queues/QUEUE`, `/exchanges/EXCHANGE` and `/exchanges/EXCHANGE/KEY`, with
//! percent-encoded names.

use std::borrow::Cow;
use std::fmt;

use menzil_model::Name;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode, percent_encode};

/// All but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// A queue, or an exchange with a routing key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address<'a> {
    /// The exchange, which is empty for a queue.
    pub exchange: Cow<'a, [u8]>,
    /// The routing key, or the name of the queue.
    pub key: Cow<'a, [u8]>,
}

impl<'a> Address<'a> {
    /// The address of a queue.
    pub fn queue(name: &'a [u8]) -> Self {
        Self {
            exchange: Cow::default(),
            key: name.into(),
        }
    }

    /// Parses an address. Returns `None` if the text has another form, or a name exceeds 255 bytes.
    pub fn parse(text: &'a [u8]) -> Option<Self> {
        if let Some(queue) = text.strip_prefix(b"/queues/") {
            let key = unescape(queue).filter(|name| !name.is_empty())?;
            return Some(Self {
                exchange: Cow::default(),
                key,
            });
        }
        let mut parts = text
            .strip_prefix(b"/exchanges/")?
            .split(|byte| *byte == b'/');
        // The default exchange cannot be addressed by name; clients use `/queues/QUEUE` instead.
        let exchange =
            unescape(parts.next()?).filter(|name| !name.is_empty() && **name != *b"amq.default")?;
        let key = unescape(parts.next().unwrap_or_default())?;
        parts.next().is_none().then_some(Self { exchange, key })
    }
}

impl fmt::Display for Address<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.exchange.is_empty() {
            write!(f, "/queues/{}", escape(&self.key))
        } else {
            write!(
                f,
                "/exchanges/{}/{}",
                escape(&self.exchange),
                escape(&self.key)
            )
        }
    }
}

/// Percent-encodes a name.
pub fn escape(name: &[u8]) -> impl fmt::Display {
    percent_encode(name, ESCAPED)
}

/// Decodes a name; `None` if it exceeds 255 bytes.
pub fn unescape(text: &[u8]) -> Option<Cow<'_, [u8]>> {
    let name = Cow::from(percent_decode(text));
    (name.len() <= Name::BYTES_MAX).then_some(name)
}

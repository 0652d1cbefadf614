//! Destinations, such as `/queue/jobs` and `/exchange/logs/error`, and the routes that they name.

use std::borrow::Cow;

use menzil_model::Name;

use crate::fault::{Fault, excerpt};
use crate::frame::{Frame, put_escaped};

const DEFAULT_EXCHANGE: &[u8] = b"";
const TOPIC_EXCHANGE: &[u8] = b"amq.topic";

/// A parsed destination.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Destination<'a> {
    pub(crate) kind: Kind,
    exchange: Cow<'a, [u8]>,
    /// The queue's name, or the routing or binding key.
    pub(crate) key: Cow<'a, [u8]>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A queue that is declared when it is used.
    Queue,
    /// A queue that must already exist, as in `/amq/queue/NAME`.
    ExistingQueue,
    Topic,
    Exchange,
    /// A reply queue that is private to the connection. It is valid only in `reply-to`.
    TemporaryQueue,
}

impl<'a> Destination<'a> {
    /// The destination of a SEND or SUBSCRIBE.
    pub(crate) fn from_frame(frame: &'a Frame<'_>) -> Result<Self, Fault> {
        let command = || excerpt(frame.command);
        let Some(text) = frame.header("destination") else {
            let detail = format!("\"{}\" must include a 'destination' header\n", command());
            return Err(Fault::non_fatal("Missing destination", detail));
        };
        let destination = Self::parse(text)?;
        if destination.kind == Kind::TemporaryQueue {
            let text = excerpt(text);
            let command = command();
            return Err(invalid(format!(
                "'{text}' is not a valid destination for '{command}'\n"
            )));
        }
        Ok(destination)
    }

    pub(crate) fn parse(text: &'a [u8]) -> Result<Self, Fault> {
        let after_prefix = |prefix: &[u8]| {
            let rest = text.strip_prefix(prefix)?;
            matches!(rest, [] | [b'/', ..]).then_some(rest)
        };
        let (kind, kind_name, rest) = if let Some(rest) = after_prefix(b"/queue") {
            (Kind::Queue, "queue", rest)
        } else if let Some(rest) = after_prefix(b"/topic") {
            (Kind::Topic, "topic", rest)
        } else if let Some(rest) = after_prefix(b"/exchange") {
            (Kind::Exchange, "exchange", rest)
        } else if let Some(rest) = after_prefix(b"/amq/queue") {
            (Kind::ExistingQueue, "amqqueue", rest)
        } else if let Some(rest) = after_prefix(b"/temp-queue") {
            (Kind::TemporaryQueue, "temp_queue", rest)
        } else {
            return Self::parse_reply_or_bare_queue(text);
        };

        // Only an exchange destination may have two segments: the exchange and an optional key.
        let mut segments = rest.split(|byte| *byte == b'/').skip(1);
        match (kind, segments.next(), segments.next(), segments.next()) {
            (Kind::Exchange, Some(exchange), key, None) if !exchange.is_empty() => {
                Self::new(kind, exchange, key.unwrap_or_default())
            }
            (_, Some(key), None, _) if !key.is_empty() => Self::new(kind, DEFAULT_EXCHANGE, key),
            _ => Err(invalid(format!(
                "'{}' is not a valid {kind_name} destination\n",
                excerpt(rest)
            ))),
        }
    }

    /// Parses a reply queue or a bare queue name.
    fn parse_reply_or_bare_queue(text: &'a [u8]) -> Result<Self, Fault> {
        match text.strip_prefix(b"/reply-queue/") {
            Some([]) => Err(invalid("'/' is not a valid reply_queue destination\n")),
            // Clients copy this destination from the `reply-to` header of a MESSAGE, in which the
            // queue name is not percent-encoded. It must therefore not be decoded.
            Some(queue) => Self::from_decoded(Kind::ExistingQueue, Cow::default(), queue.into()),
            None if text.is_empty() => Err(invalid("Destination cannot be blank")),
            None if !text.contains(&b'/') => Self::new(Kind::Queue, DEFAULT_EXCHANGE, text),
            None => Err(Fault::non_fatal(
                "Unknown destination",
                format!(
                    "'{}' is not a valid destination.\nValid destination types are: /temp-queue, \
                     /exchange, /topic, /queue, /amq/queue, /reply-queue/.\n",
                    excerpt(text)
                ),
            )),
        }
    }

    fn new(kind: Kind, exchange: &'a [u8], key: &'a [u8]) -> Result<Self, Fault> {
        Self::from_decoded(kind, decode_slashes(exchange), decode_slashes(key))
    }

    /// Creates a destination from decoded names, and checks their lengths.
    fn from_decoded(
        kind: Kind,
        exchange: Cow<'a, [u8]>,
        key: Cow<'a, [u8]>,
    ) -> Result<Self, Fault> {
        if exchange.len().max(key.len()) > Name::BYTES_MAX {
            return Err(invalid("A name or key may have at most 255 bytes.\n"));
        }
        Ok(Self {
            kind,
            exchange,
            key,
        })
    }

    /// Returns the exchange, which is empty for a queue. As in RabbitMQ, `topic_exchange` replaces
    /// `amq.topic` even if the destination names it explicitly.
    pub(crate) fn exchange<'b>(&'b self, topic_exchange: &'b Name) -> &'b [u8] {
        if self.kind == Kind::Topic || *self.exchange == *TOPIC_EXCHANGE {
            topic_exchange.as_bytes()
        } else {
            &self.exchange
        }
    }
}

#[cold]
fn invalid(detail: impl Into<String>) -> Fault {
    Fault::non_fatal("Invalid destination", detail)
}

/// Replaces `%2F`, which is the only escape that RabbitMQ decodes.
fn decode_slashes(mut text: &[u8]) -> Cow<'_, [u8]> {
    if !text.contains(&b'%') {
        return text.into();
    }
    let mut plain = Vec::with_capacity(text.len());
    loop {
        let (byte, rest) = match text {
            [b'%', b'2', b'F', rest @ ..] => (b'/', rest),
            [byte, rest @ ..] => (*byte, rest),
            [] => return plain.into(),
        };
        plain.push(byte);
        text = rest;
    }
}

/// Writes the destination of a MESSAGE as a header value.
pub(crate) fn put_destination(out: &mut Vec<u8>, exchange: &[u8], key: &[u8]) {
    match exchange {
        [] => out.extend_from_slice(b"/queue/"),
        TOPIC_EXCHANGE => out.extend_from_slice(b"/topic/"),
        _ => {
            out.extend_from_slice(b"/exchange/");
            put_encoded(out, exchange);
            if !key.is_empty() {
                out.push(b'/');
            }
        }
    }
    put_encoded(out, key);
}

/// Writes a name, percent-encoding `/`, `%`, bytes below 32 and non-ASCII bytes.
fn put_encoded(out: &mut Vec<u8>, text: &[u8]) {
    let needs_encoding = |byte: &u8| matches!(byte, b'/' | b'%' | ..32 | 128..);
    for part in text.split_inclusive(needs_encoding) {
        match part {
            [plain @ .., last] if needs_encoding(last) => {
                put_escaped(out, plain);
                out.extend_from_slice(format!("%{last:02X}").as_bytes());
            }
            _ => put_escaped(out, part),
        }
    }
}

/// Whether a `reply-to` property is a destination, and not the name of a queue.
pub(crate) fn has_destination_prefix(reply_to: &[u8]) -> bool {
    let prefixes = [
        "/exchange",
        "/topic",
        "/queue",
        "/amq/queue",
        "/reply-queue/",
    ];
    prefixes
        .iter()
        .any(|prefix| reply_to.starts_with(prefix.as_bytes()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_empty_or_further_part_is_invalid() {
        for text in [
            "",
            "/queue",
            "/queue/",
            "/topic/a/",
            "/exchange//k",
            "/exchange/x/k/l",
        ] {
            let fault = Destination::parse(text.as_bytes()).unwrap_err();
            assert!(
                fault.to_string().starts_with("Invalid destination"),
                "{text}"
            );
        }
    }

    proptest! {
        #[test]
        fn the_destination_of_a_message_names_its_route(
            exchange in "|amq\\.topic|[a-z/.]{1,5}",
            key in "[a-z/.# ]{1,9}",
        ) {
            let mut text = Vec::new();
            put_destination(&mut text, exchange.as_bytes(), key.as_bytes());
            let parsed = Destination::parse(&text).unwrap();
            let topics = Name::from("amq.topic");
            prop_assert_eq!(parsed.exchange(&topics), exchange.as_bytes());
            prop_assert_eq!(&*parsed.key, key.as_bytes());
        }
    }
}

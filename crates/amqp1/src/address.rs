//! Parses link addresses, in versions 1 and 2 of RabbitMQ's address format.

use menzil_amqp1_codec::Address;
use menzil_model::{Name, text_of};

use crate::envelope::bad_address;

/// The queue or exchange that a link's address names; AMQP 1.0 calls it a *node*. The management
/// node and an anonymous target, which has no address, are handled elsewhere.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Node {
    /// A queue that must exist, unless the link is dynamic.
    Queue(Name),
    /// A queue that is created if it does not exist.
    DeclaredQueue(Name),
    /// An exchange. Without a key, the subject of each message is its routing key.
    Exchange(Name, Option<Name>),
}

impl Node {
    /// Parses the address of a source or target. An error holds the description for the client.
    pub(crate) fn parse(text: &[u8], is_source: bool, permits_v1: bool) -> Result<Self, String> {
        // `Address` is version 2 of the format. It represents a queue by an empty exchange name.
        match Address::parse(text) {
            Some(Address { exchange, key }) if exchange.is_empty() => {
                Ok(Self::Queue(Name::truncated_from(&key)))
            }
            Some(_) if is_source => Err(
                "a source must be a queue: bind one to the exchange, and use /queues/QUEUE"
                    .to_owned(),
            ),
            Some(Address { exchange, key }) => Ok(Self::Exchange(
                Name::truncated_from(&exchange),
                Some(Name::truncated_from(&key)),
            )),
            None => match Self::parse_v1(text, is_source) {
                Some(node) if permits_v1 => Ok(node),
                Some(_) => Err(format!(
                    "addresses of version 1 are not permitted: use /queues/QUEUE or \
                     /exchanges/EXCHANGE/KEY, or set amqp1_address_v1 = true (in rabbitmq.conf, \
                     deprecated_features.permit.amqp_address_v1 = true), to attach to '{}'",
                    text_of(text.get(..Name::BYTES_MAX).unwrap_or(text))
                )),
                None => Err(bad_address(text)),
            },
        }
    }

    /// Parses an address of version 1, such as `/queue/NAME` or `/exchange/NAME/KEY`.
    fn parse_v1(text: &[u8], is_source: bool) -> Option<Self> {
        // A valid address has at most four parts, so a fifth part fails every pattern below.
        let parts: Vec<_> = str::from_utf8(text).ok()?.splitn(5, '/').collect();
        let name = |part: &str| {
            Name::new(part.replace("%2F", "/").as_bytes()).filter(|name| !name.is_empty())
        };
        Some(match parts.as_slice() {
            // This is the default exchange: the subject of each message names its queue.
            ["", "queue"] if !is_source => Self::Exchange(Name::empty(), None),
            [queue] | ["", "queue", queue] if !queue.contains(['\r', '\n']) => {
                Self::DeclaredQueue(name(queue)?)
            }
            ["", "amq", "queue", queue] => Self::Queue(name(queue)?),
            ["", "topic", key] => Self::Exchange(Name::from("amq.topic"), Some(name(key)?)),
            ["", "exchange", exchange] | ["", "exchange", exchange, ""] => {
                Self::Exchange(name(exchange)?, None)
            }
            ["", "exchange", exchange, key] => Self::Exchange(name(exchange)?, Some(name(key)?)),
            _ => return None,
        })
    }
}

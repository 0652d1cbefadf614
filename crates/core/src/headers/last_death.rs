//! Reads where a dead letter came from, and restores the message for a *replay*, in which an
//! operator sends it back there.

use menzil_model::table::{Fields, write_value};
use menzil_model::wire::Writer;
use menzil_model::{Message, Name, Properties, Value};

use super::death::{self, DeadLetterMetadata};
use crate::arguments::as_string;

/// The header that counts how often a dead letter was replayed.
const REPLAY_COUNT: &[u8] = b"x-replay-count";

/// The newest entry of a message's `x-death` header.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LastDeath<'a> {
    /// The queue that dead-lettered the message.
    pub queue: &'a [u8],
    /// `rejected`, `expired`, `maxlen` or `delivery_limit`.
    pub reason: &'a [u8],
    /// The exchange to which the message was published before it was dead-lettered.
    pub exchange: &'a [u8],
    /// The message's routing key before it was dead-lettered.
    pub routing_key: &'a [u8],
    /// When the message was first dead-lettered from this queue for this reason, in seconds since
    /// 1970.
    pub time: Option<u64>,
    /// Whether the `x-death` header was published or imported by a client rather than written by
    /// the broker.
    pub is_from_client: bool,
    /// The number of times that this dead letter was replayed before.
    pub replays: u32,
    /// The keys of the message's `CC` header before it was dead-lettered.
    pub(crate) cc_keys: Vec<&'a [u8]>,
}

impl<'a> LastDeath<'a> {
    /// Reads the newest `x-death` entry. Returns `None` if the message has no such entry that names
    /// a queue.
    pub fn of(message: &'a Message) -> Option<Self> {
        let properties = Properties::of_stored(message.properties());
        let fields = death::x_death_entries(&properties).next()?;
        Some(Self {
            replays: replay_count_of(&properties).unwrap_or(0),
            ..Self::from_entry(message, fields)?
        })
    }

    /// Reads every `x-death` entry, because a later dead-lettering can make any of them the newest.
    /// The field `replays` of each result is 0.
    #[doc(hidden)]
    pub fn all_entries(message: &'a Message) -> impl Iterator<Item = Self> {
        death::x_death_entries(&Properties::of_stored(message.properties()))
            .filter_map(move |fields| Self::from_entry(message, fields))
    }

    fn from_entry(message: &Message, fields: Fields<'a>) -> Option<Self> {
        let read_name =
            |field| death::find_string_field(fields, field).filter(fits_in_short_string);
        let mut time = None;
        let mut keys = Vec::new();
        for field in fields {
            match field {
                (b"time", Value::Timestamp(seconds)) => time = Some(seconds),
                (b"routing-keys", Value::Array(items)) => {
                    keys = items
                        .filter_map(as_string)
                        .filter(fits_in_short_string)
                        .collect();
                }
                _ => {}
            }
        }
        // The first key is the routing key, and the others come from the `CC` header.
        let (routing_key, cc_keys) = keys.split_first()?;
        Some(Self {
            queue: read_name(b"queue")?,
            reason: read_name(b"reason")?,
            exchange: read_name(b"exchange")?,
            routing_key,
            time,
            is_from_client: !DeadLetterMetadata::from_message(message).has_verified_origin(),
            replays: 0,
            cc_keys: cc_keys.to_vec(),
        })
    }

    /// Returns the dead letter with its earlier exchange and routing keys, and with
    /// `x-replay-count` incremented. Headers are added only if they fit in a frame.
    pub fn restore(&self, dead_letter: &Message) -> Message {
        let with_replay_headers =
            death::with_headers(dead_letter.properties(), &self.encode_replay_headers());
        let properties = if death::fits_in_frame(&with_replay_headers) {
            &with_replay_headers
        } else {
            dead_letter.properties()
        };
        let message = death::with_routing_and_properties(
            dead_letter,
            self.exchange,
            self.routing_key,
            properties,
        );
        message.with_notes(
            &DeadLetterMetadata::from_message(dead_letter).encode_without_pending_queues(),
        )
    }

    fn encode_replay_headers(&self) -> Vec<u8> {
        let mut headers = Vec::new();
        headers.put_short_string(REPLAY_COUNT);
        write_value(&mut headers, Value::I64(i64::from(self.replays) + 1));
        // Restore the `CC` header, which dead-lettering removes if a dead-letter routing key is
        // set.
        if !self.cc_keys.is_empty() {
            let mut keys = Vec::new();
            for key in &self.cc_keys {
                write_value(&mut keys, Value::LongString(key));
            }
            headers.put_short_string(b"CC");
            headers.put_u8(death::ARRAY_TAG);
            headers.put_long_string(&keys);
        }
        headers
    }
}

fn replay_count_of(properties: &Properties<'_>) -> Option<u32> {
    let mut fields = properties.header_fields();
    let (_, count) = fields.find(|(name, _)| *name == REPLAY_COUNT)?;
    u32::try_from(count.as_integer()?).ok()
}

fn fits_in_short_string(bytes: &&[u8]) -> bool {
    bytes.len() <= Name::BYTES_MAX
}

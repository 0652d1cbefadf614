//! The dead-lettering state and the `BCC` keys in a message's notes.
//!
//! A *replay* sends a dead letter back to where its `x-death` history says that it came from.
//!
//! *Notes* are internal metadata that clients cannot write. They hold a byte of flags, the `BCC`
//! keys, and the optional parts that the flags announce. A *death* is one dead-lettering, and a
//! *transfer* is a move of the message by an operator.
//!
//! ```text
//! notes   := flags:u8  (BCC key:long string)*  deaths?  pending?
//! deaths  := count:u16                                if TRANSFERRED is set
//! pending := KEYS_END  (queue ID:u64)*  count:u16     if PENDING_QUEUES is set
//! ```

use menzil_model::table::write_value;
use menzil_model::wire::{Reader, Writer};
use menzil_model::{Message, Properties, QueueId, Value};

use super::history::{ARRAY_TAG, x_death_entries};
use super::properties::{routing_keys_in_header, with_headers};
use crate::api::mqtt::TopicNotes;

/// The broker wrote the `x-death` header.
pub(super) const BROKER_HISTORY: u8 = 1;
/// The `x-death` history was omitted because the headers were too large.
pub(super) const HISTORY_OMITTED: u8 = 2;
/// The notes end with the target queues that have yet to receive the dead letter.
const PENDING_QUEUES: u8 = 4;
/// The message was a firehose trace before it was dead-lettered.
pub(super) const TRACE: u8 = 8;
/// The `BCC` keys are followed by two bytes: the number of deaths since the last transfer. Releases
/// up to 0.3.0 ignore these bytes, because they are too short to be a key.
const TRANSFERRED: u8 = 16;
/// The message's `x-death` history, or the internal exchange that it names, was supplied by an
/// import or a client. Later deaths still increment the counts in the history and keep this flag,
/// but a replay does not trust the exchanges that the message names.
pub(super) const UNVERIFIED: u8 = 32;

/// Separates the `BCC` keys from the queue IDs. No key has this value as its length prefix.
const KEYS_END: [u8; 4] = [0xFF; 4];

const BCC: &[u8] = b"BCC";

/// The dead-lettering state in a message's notes, the internal metadata that clients cannot write.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DeadLetterMetadata<'a> {
    /// Whether the broker wrote the `x-death` history.
    pub(super) has_broker_history: bool,
    /// Whether the `x-death` history was omitted because the headers were too large.
    is_history_omitted: bool,
    /// Whether the message was a firehose trace before it was dead-lettered.
    pub(super) is_trace: bool,
    /// See [`UNVERIFIED`].
    pub(super) is_unverified: bool,
    /// How many `x-death` entries are newer than the last move by an operator, if there was one.
    pub(super) deaths_since_transfer: Option<u16>,
    /// The routing keys of the removed `BCC` header.
    pub(super) encoded_bcc_keys: &'a [u8],
    /// The encoded ids of the target queues that have yet to receive this dead letter, if only some
    /// have accepted it.
    pending_queue_ids: &'a [u8],
}

impl<'a> DeadLetterMetadata<'a> {
    pub(crate) fn from_message(message: &'a Message) -> Self {
        Self::from_notes(message.notes())
    }

    pub(crate) fn from_notes(notes: &'a [u8]) -> Self {
        // If the message has MQTT metadata, the dead-lettering state is nested inside it.
        let notes = TopicNotes::read(notes).map_or(notes, |mqtt_notes| mqtt_notes.others);
        let Some((flags, rest)) = notes.split_first() else {
            return Self::default();
        };

        let (keys, pending_queue_ids) = if *flags & PENDING_QUEUES == 0 {
            (rest, &[][..])
        } else {
            split_keys_and_queue_ids(rest).unwrap_or_default()
        };
        let (keys, deaths_since_transfer) = match keys.split_last_chunk() {
            Some((keys, count)) if *flags & TRANSFERRED != 0 => {
                (keys, Some(u16::from_be_bytes(*count)))
            }
            _ => (keys, None),
        };
        Self {
            has_broker_history: *flags & BROKER_HISTORY != 0,
            is_history_omitted: *flags & HISTORY_OMITTED != 0,
            is_trace: *flags & TRACE != 0,
            is_unverified: *flags & UNVERIFIED != 0,
            deaths_since_transfer,
            encoded_bcc_keys: keys,
            pending_queue_ids,
        }
    }

    /// Returns the target queues that have yet to receive this dead letter. Empty if it has not
    /// been routed yet.
    pub(crate) fn pending_target_queues(&self) -> impl Iterator<Item = QueueId> + use<'a> {
        let (ids, _) = self.pending_queue_ids.as_chunks();
        ids.iter().map(|id| QueueId(u64::from_be_bytes(*id)))
    }

    /// Encodes this metadata with `queues` as the target queues that have yet to receive the dead
    /// letter. The caller must keep the list within 64 KiB.
    pub(crate) fn encode_with_pending_queues(&self, queues: &[QueueId]) -> Vec<u8> {
        let mut notes = Self::encode(
            self.encode_flags() | PENDING_QUEUES,
            self.encoded_bcc_keys,
            self.deaths_since_transfer,
        );
        notes.put(&KEYS_END);
        for queue in queues {
            notes.put(&queue.0.to_be_bytes());
        }
        let count = u16::try_from(queues.len()).unwrap_or(u16::MAX);
        notes.put(&count.to_be_bytes());
        notes
    }

    /// Encodes this metadata without the list of target queues that have yet to receive the dead
    /// letter.
    pub(crate) fn encode_without_pending_queues(&self) -> Vec<u8> {
        match self.encode_flags() {
            0 if self.encoded_bcc_keys.is_empty() && self.deaths_since_transfer.is_none() => {
                Vec::new()
            }
            flags => Self::encode(flags, self.encoded_bcc_keys, self.deaths_since_transfer),
        }
    }

    /// Encodes this metadata for a message that an operator moves now. The count of deaths since
    /// the transfer restarts at 0.
    pub(in crate::headers) fn encode_for_transfer(&self) -> Vec<u8> {
        Self::encode(
            self.encode_flags() & !HISTORY_OMITTED,
            self.complete_bcc_keys(),
            Some(0),
        )
    }

    /// Encodes only the parts that an imported message may have, with the keys of its `BCC` header.
    pub(crate) fn encode_for_import(&self, properties: &Properties<'_>) -> Vec<u8> {
        let mut keys = self.complete_bcc_keys().to_vec();
        for key in routing_keys_in_header(properties, BCC) {
            keys.put_long_string(key);
        }
        let has_foreign_history =
            !self.has_broker_history && x_death_entries(properties).next().is_some();
        let imported = DeadLetterMetadata {
            has_broker_history: self.has_broker_history,
            is_unverified: self.is_unverified || has_foreign_history,
            encoded_bcc_keys: &keys,
            ..DeadLetterMetadata::default()
        };
        imported.encode_without_pending_queues()
    }

    /// The encoded `BCC` keys, without any bytes that follow the last one.
    fn complete_bcc_keys(&self) -> &'a [u8] {
        let bytes: usize = self
            .bcc_keys()
            .map(|key| size_of::<u32>() + key.len())
            .sum();
        self.encoded_bcc_keys.get(..bytes).unwrap_or_default()
    }

    pub(in crate::headers) fn deaths_since_transfer(&self) -> Option<u16> {
        self.deaths_since_transfer
    }

    fn encode_flags(&self) -> u8 {
        let history = if self.has_broker_history {
            BROKER_HISTORY
        } else {
            0
        };
        let omitted = if self.is_history_omitted {
            HISTORY_OMITTED
        } else {
            0
        };
        let trace = if self.is_trace { TRACE } else { 0 };
        let unverified = if self.is_unverified { UNVERIFIED } else { 0 };
        history | omitted | trace | unverified
    }

    /// Returns the routing keys of the removed `BCC` header.
    pub(crate) fn bcc_keys(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let mut reader = Reader::new(self.encoded_bcc_keys);
        std::iter::from_fn(move || reader.long_string().ok())
    }

    /// Whether the message is a dead letter.
    pub(crate) fn is_dead_letter(&self) -> bool {
        self.has_broker_history
    }

    /// Whether a replay may trust the message's exchange and those in its history.
    pub(crate) fn has_verified_origin(&self) -> bool {
        self.has_broker_history && !self.is_unverified
    }

    pub(crate) fn with_unverified_origin(self) -> Self {
        Self {
            is_unverified: true,
            ..self
        }
    }

    /// Whether the message was dead-lettered before, but its `x-death` history was omitted because
    /// the headers were too large.
    pub(crate) fn is_x_death_omitted(&self) -> bool {
        self.is_history_omitted
    }

    pub(super) fn encode(flags: u8, keys: &[u8], deaths_since_transfer: Option<u16>) -> Vec<u8> {
        let mut notes = vec![flags | deaths_since_transfer.map_or(0, |_| TRANSFERRED)];
        notes.put(keys);
        if let Some(count) = deaths_since_transfer {
            notes.put_u16(count);
        }
        notes
    }
}

/// Splits dead-letter metadata (`keys, KEYS_END, ids, id count`) into `BCC` keys and queue ids.
fn split_keys_and_queue_ids(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (rest, count) = bytes.split_last_chunk()?;
    let ids_bytes = usize::from(u16::from_be_bytes(*count)) * size_of::<u64>();
    let (rest, ids) = rest.split_at_checked(rest.len().checked_sub(ids_bytes)?)?;
    Some((rest.strip_suffix(&KEYS_END)?, ids))
}

/// Returns message notes (internal metadata) that preserve the keys of a `BCC` header before it is
/// removed.
pub(crate) fn encode_bcc_metadata(properties: &[u8]) -> Vec<u8> {
    let properties = Properties::of_stored(properties);
    let mut keys = Vec::new();
    for key in routing_keys_in_header(&properties, BCC) {
        keys.put_long_string(key);
    }
    DeadLetterMetadata::encode(0, &keys, None)
}

/// Returns a message's properties with the `BCC` header that was removed when it was published.
pub fn properties_with_bcc(message: &Message) -> Vec<u8> {
    let mut keys = Vec::new();
    for key in DeadLetterMetadata::from_message(message).bcc_keys() {
        write_value(&mut keys, Value::LongString(key));
    }
    if keys.is_empty() {
        return message.properties().to_vec();
    }
    let mut header = Vec::new();
    header.put_short_string(BCC);
    header.put_u8(ARRAY_TAG);
    header.put_long_string(&keys);
    with_headers(message.properties(), &header)
}

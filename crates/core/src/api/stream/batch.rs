//! Batches of messages that were published with the stream protocol.
//!
//! A batch is stored as one message, which has no exchange, routing key or properties:
//!
//! ```text
//! notes := 0x7F  messages:varint  entries:varint  has_unfiltered:u8  (filter value:long string)*
//! body  := entry*                                                 as on the wire
//! entry := 0:1 size:31 message
//!        | 1:1 compression:3 0:4 messages:u16 uncompressed size:u32 size:u32 records
//! ```
//!
//! Such a message is a *stored batch*, and its *notes* are its internal metadata. Each *entry* in
//! it is either one message or a *sub-entry batch*: several messages that the client has packed and
//! possibly compressed. In an entry, a number after a colon is a width in bits.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use menzil_model::wire::{Reader, Truncated, Writer as _};
use menzil_model::{Message, Name};

/// The first byte of the notes of a stored batch.
const MARKER: u8 = 0x7F;

/// A stored batch is closed once it reaches this size, because seeking has to read a whole batch.
const BATCH_BYTES_MAX: usize = 128 << 10;

/// The limit of a sub-entry batch once it is decompressed, as in RabbitMQ.
const UNCOMPRESSED_BYTES_MAX: u32 = 64 << 20;

/// The highest compression code. None, gzip, Snappy, LZ4 and Zstandard are 0 to 4.
const COMPRESSION_MAX: u8 = 4;

/// One message, or a sub-entry batch of several, in the encoding of the stream protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamEntry<'a> {
    /// The encoded entry, with its header.
    pub(crate) bytes: &'a [u8],
    /// The entry without its header.
    pub(crate) data: &'a [u8],
    /// The number of messages in the entry.
    pub(crate) messages: u16,
    /// The compression and the uncompressed size of a sub-entry batch.
    pub(crate) sub_batch: Option<(u8, u32)>,
}

/// The first byte of a sub-entry batch has this bit, which is the highest, set.
const SUB_BATCH_FLAG: u8 = 0x80;

// The compression code is in the next three bits of that byte.
const COMPRESSION_SHIFT: u8 = 4;
const COMPRESSION_MASK: u8 = 0b111;

impl<'a> StreamEntry<'a> {
    /// Reads one message or sub-entry batch, without parsing its content.
    #[inline]
    pub fn read(reader: &mut Reader<'a>) -> Result<Self, Truncated> {
        let start = reader.rest();
        let (messages, sub_batch) = match start.first() {
            Some(SUB_BATCH_FLAG..) => {
                let compression = (reader.u8()? >> COMPRESSION_SHIFT) & COMPRESSION_MASK;
                let messages = reader.u16()?;
                let uncompressed_bytes = reader.u32()?;
                (messages, Some((compression, uncompressed_bytes)))
            }
            _ => (1, None),
        };
        let data = reader.long_string()?;
        let bytes = start
            .get(..start.len() - reader.rest().len())
            .ok_or(Truncated)?;
        Ok(Self {
            bytes,
            data,
            messages,
            sub_batch,
        })
    }

    /// Validates the entry, and returns the reason if it cannot be stored.
    ///
    /// `bytes_max` is the configured limit on the decompressed size of a sub-entry batch, if any.
    pub(crate) fn validate(&self, bytes_max: Option<u32>) -> Result<(), &'static str> {
        match self.sub_batch {
            Some(_) if self.messages == 0 => Err("a sub-entry batch has no messages"),
            Some((compression, _)) if compression > COMPRESSION_MAX => {
                Err("a sub-entry batch has an unknown compression type")
            }
            Some((_, size)) if size > UNCOMPRESSED_BYTES_MAX.min(bytes_max.unwrap_or(u32::MAX)) => {
                Err("a sub-entry batch exceeds stream_batch_bytes_max: use smaller batches")
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// A message or sub-entry batch that a stream client publishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamPublish<'a> {
    /// The publishing identifier, which the confirm repeats.
    pub id: u64,
    /// The filter value.
    pub filter: Option<&'a [u8]>,
    /// The content.
    pub entry: StreamEntry<'a>,
}

/// The metadata of stream protocol messages that are stored together as one message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchMetadata<'a> {
    pub(crate) messages: u64,
    pub(crate) entries: u64,
    /// Whether some message has no filter value.
    pub(crate) has_unfiltered: bool,
    /// The distinct filter values of the messages, encoded as consecutive long strings.
    filter_values: &'a [u8],
}

impl<'a> BatchMetadata<'a> {
    /// Parses the batch metadata of a stored message; `None` if it was published with another
    /// protocol.
    #[inline]
    pub(crate) fn from_message(message: &'a Message) -> Option<Self> {
        let [MARKER, notes @ ..] = message.notes() else {
            return None;
        };
        let mut reader = Reader::new(notes);
        message.properties().is_empty().then_some(Self {
            messages: reader.varint().ok()?,
            entries: reader.varint().ok()?,
            has_unfiltered: reader.u8().ok()? != 0,
            filter_values: reader.rest(),
        })
    }

    pub(crate) fn filter_values(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let mut reader = Reader::new(self.filter_values);
        std::iter::from_fn(move || reader.long_string().ok())
    }
}

/// The body of a batch in one piece.
pub(crate) fn contiguous_body(message: &Message) -> Bytes {
    if message.chunks().is_empty() {
        message.body_parts().next().unwrap_or_default()
    } else {
        message.chunks().concat().into()
    }
}

/// Collects published stream entries into a batch that is stored as one message.
#[derive(Default)]
pub(crate) struct BatchBuilder<'a> {
    pub(crate) messages: u64,
    entries: Vec<&'a [u8]>,
    /// The total size of the entries and the filter values.
    bytes: usize,
    has_unfiltered: bool,
    filter_values: BTreeSet<&'a [u8]>,
}

impl<'a> BatchBuilder<'a> {
    #[inline]
    pub(crate) fn add(&mut self, publish: &StreamPublish<'a>) {
        self.messages += u64::from(publish.entry.messages);
        self.bytes += publish.entry.bytes.len();
        self.entries.push(publish.entry.bytes);
        match publish.filter {
            Some(value) if self.filter_values.insert(value) => self.bytes += value.len(),
            Some(_) => {}
            None => self.has_unfiltered = true,
        }
    }

    /// Adds the messages of a stored batch. Returns `None`, and adds nothing, if `message` is not a
    /// batch or has filter values.
    pub(crate) fn add_stored_batch(&mut self, message: &'a Message) -> Option<()> {
        let batch =
            BatchMetadata::from_message(message).filter(|batch| batch.filter_values.is_empty())?;
        let mut reader = Reader::new(message.inline_body());
        self.entries.extend(std::iter::from_fn(|| {
            StreamEntry::read(&mut reader).ok().map(|entry| entry.bytes)
        }));
        self.messages += batch.messages;
        self.bytes += message.inline_body().len();
        self.has_unfiltered = true;
        Some(())
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES_MAX
    }

    /// Builds the message that stores the batch. A body larger than `part_bytes` is split into
    /// parts of that size.
    pub(crate) fn build(&self, part_bytes: usize) -> Arc<Message> {
        let mut notes = vec![MARKER];
        notes.put_varint(self.messages);
        notes.put_varint(self.entries.len() as u64);
        notes.put_u8(self.has_unfiltered.into());
        for value in &self.filter_values {
            notes.put_long_string(value);
        }
        let body = self.entries.concat();
        if body.len() <= part_bytes {
            let reusable_message = None;
            return Message::noted_into(reusable_message, &notes, &body);
        }
        let parts = body
            .chunks(part_bytes)
            .map(Bytes::copy_from_slice)
            .collect();
        let empty = Name::empty();
        let inline_bytes_max = 0;
        Arc::new(Message::new(&empty, &empty, &[], parts, inline_bytes_max).with_notes(&notes))
    }
}

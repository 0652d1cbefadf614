//! Unpacks a stored stream entry into individual AMQP 0-9-1 messages.
//!
//! A stored entry is either one message or a batch from the stream protocol. The body of a batch is
//! a list of protocol entries ([`StreamEntry`]). Each of those is one message or a *sub-entry
//! batch* of several, which may be compressed. A *record* is one encoded message with its length
//! prefix.

use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use menzil_model::table::write_value;
use menzil_model::wire::{Reader, Writer as _};
use menzil_model::{Message, Name, Properties, QueueId, Value};

use super::decompress::CompressedBatch;
use super::decompressed::{CachedBatchHandle, DecompressionCache};
use crate::api::stream::{BatchMetadata, StreamEntry, contiguous_body};
use crate::budget::CpuBudget;

/// The CPU cost of skipping an entry or a message, in the steps of [`crate::budget`].
const SKIP_STEPS: u64 = 16;

/// The compression code of a sub-entry batch that is not compressed.
const NO_COMPRESSION: u8 = 0;

/// The estimated size of an encoded header that is added to a message.
const ADDED_HEADER_BYTES: usize = 32;

/// Iterates over the messages of a stored stream entry, with their offsets. If a sub-entry batch
/// cannot be decoded, its remaining messages yield a single `None`, at the batch's last offset.
#[derive(Debug)]
pub struct StreamMessages {
    /// The stream's name, which becomes the routing key of unpacked messages.
    stream: Name,
    /// The entry's only message, if the entry is not a stream protocol batch.
    single_message: Option<Arc<Message>>,
    /// The protocol entries that have not been read yet.
    entries: Bytes,
    /// The current sub-entry batch, if it is compressed.
    compressed: Option<(CompressedBatch, CachedBatchHandle)>,
    /// The encoded messages of the current sub-entry batch; `None` until they are decompressed.
    records: Option<Bytes>,
    /// The position of the next message in `records`, and the number of messages left.
    record_position: usize,
    records_left: u16,
    /// The offset of the next message.
    offset: u64,
    /// The first offset to return. Earlier messages are skipped.
    from: u64,
    /// The CPU cost of skipping messages since the caller last reset this, in the steps of
    /// [`crate::budget`]. Decompression is not included.
    pub(crate) cost_steps: u64,
}

impl StreamMessages {
    /// Iterates over the messages of `entry` from the offset `from` on. `end` is the offset after
    /// the entry's last message.
    pub fn new(stream: &Name, entry: &Arc<Message>, from: u64, end: u64) -> Self {
        let batch = BatchMetadata::from_message(entry);
        Self {
            stream: stream.clone(),
            single_message: batch.is_none().then(|| Arc::clone(entry)),
            entries: batch.map_or_default(|_| contiguous_body(entry)),
            compressed: None,
            records: None,
            record_position: 0,
            records_left: 0,
            offset: end.saturating_sub(batch.map_or(1, |batch| batch.messages)),
            from,
            cost_steps: 0,
        }
    }

    /// Whether the next message is in the same compressed batch as the previous one.
    #[doc(hidden)]
    pub fn is_within_compressed_batch(&self) -> bool {
        self.records_left > 0 && self.compressed.is_some()
    }

    /// Gets the sub-entry batch with the next message from the shard's decompression cache, so that
    /// `next` need not decompress it. Returns false if it is not decompressed yet.
    #[inline]
    pub(crate) fn prepare_decompressed_batch(
        &mut self,
        stream: QueueId,
        cache: &mut DecompressionCache,
        budget: &mut CpuBudget,
    ) -> bool {
        let has_next_entry = self.advance_to_next_entry().is_some();
        if has_next_entry
            && self.records.is_none()
            && let Some((batch, handle)) = &mut self.compressed
        {
            self.records = cache.get(stream, batch, handle, budget);
            return self.records.is_some();
        }
        true
    }

    /// Lets the decompression cache evict the current sub-entry batch, until the next
    /// [`StreamMessages::prepare_decompressed_batch`].
    pub(crate) fn release_decompressed_batch(&mut self) {
        if let Some((_, handle)) = &mut self.compressed {
            handle.allow_eviction();
            self.records = None;
        }
    }

    /// Moves to the entry with the next message. `None` if there is none.
    fn advance_to_next_entry(&mut self) -> Option<()> {
        while self.records_left == 0 {
            let entry = StreamEntry::read(&mut Reader::new(&self.entries)).ok()?;
            if self.offset + u64::from(entry.messages) <= self.from {
                self.offset += u64::from(entry.messages);
                self.cost_steps += SKIP_STEPS;
            } else {
                self.records_left = entry.messages;
                self.record_position = 0;
                (self.records, self.compressed) = match entry.sub_batch {
                    None => (Some(self.entries.slice_ref(entry.bytes)), None),
                    Some((NO_COMPRESSION, _)) => (Some(self.entries.slice_ref(entry.data)), None),
                    Some((compression, uncompressed_bytes)) => {
                        let batch = CompressedBatch {
                            offset: self.offset,
                            compression,
                            uncompressed_bytes,
                            data: self.entries.slice_ref(entry.data),
                        };
                        (None, Some((batch, CachedBatchHandle::default())))
                    }
                };
            }
            let length = entry.bytes.len();
            self.entries.advance(length);
        }
        Some(())
    }
}

impl Iterator for StreamMessages {
    type Item = (u64, Option<Arc<Message>>);

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(message) = self.single_message.take() {
            return Some((self.offset, Some(message)));
        }
        loop {
            self.advance_to_next_entry()?;
            let records = self.records.get_or_insert_with(|| match &self.compressed {
                Some((batch, _)) => batch.decompress(),
                None => Bytes::new(),
            });
            let rest = records.get(self.record_position..).unwrap_or_default();
            let record = Reader::new(rest).long_string().ok();
            self.record_position += record.map_or(0, |record| size_of::<u32>() + record.len());

            // If a record cannot be decoded, the rest of its batch is skipped.
            let count = if record.is_some() {
                1
            } else {
                self.records_left
            };
            self.offset += u64::from(count);
            self.records_left -= count;
            let offset = self.offset - 1;
            if offset >= self.from {
                let key = self.stream.as_bytes();
                let record = record.map(|record| records.slice_ref(record));
                let message = record.map(|record| menzil_amqp1_codec::from_stream(&record, key));
                return Some((offset, message.map(Arc::new)));
            }
            self.cost_steps += SKIP_STEPS;
        }
    }
}

/// The header of a copied message whose filter value is unknown. Such a message passes every
/// filter.
pub(super) const UNKNOWN_FILTER_HEADER: &[u8] = b"x-stream-filter-unknown";

/// What a stream protocol batch records about the filter values of its messages.
#[derive(Clone, Debug)]
pub enum BatchFilter {
    /// All messages have this value.
    Common(Bytes),
    /// The messages have different filter values, and the batch does not record which message has
    /// which.
    Mixed,
}

impl BatchFilter {
    /// Returns `None` if the entry is not a batch, or has no filter value.
    pub fn from_entry(entry: &Message) -> Option<Self> {
        let batch = BatchMetadata::from_message(entry)?;
        let mut values = batch.filter_values();
        let value = values.next()?;
        if batch.has_unfiltered || values.next().is_some() {
            return Some(Self::Mixed);
        }
        Some(Self::Common(Bytes::copy_from_slice(value)))
    }

    /// Returns a message of the batch with the header by which a stream filters single messages.
    pub fn add_filter_header(&self, message: &Message) -> Message {
        let properties = match self {
            Self::Common(value) => {
                properties_with_header(message, b"x-stream-filter-value", Value::LongString(value))
            }
            Self::Mixed => {
                properties_with_header(message, UNKNOWN_FILTER_HEADER, Value::Bool(true))
            }
        };
        Message::copied(
            message.exchange(),
            message.routing_key(),
            &properties,
            &contiguous_body(message),
        )
    }
}

/// Returns the message's encoded properties with the `x-stream-offset` header set.
pub(crate) fn properties_with_offset(message: &Message, offset: u64) -> Vec<u8> {
    properties_with_header(
        message,
        b"x-stream-offset",
        Value::I64(offset.cast_signed()),
    )
}

#[inline]
fn properties_with_header<'a>(message: &'a Message, header: &'a [u8], value: Value<'a>) -> Vec<u8> {
    let properties = Properties::of_stored(message.properties());
    let other_headers = properties
        .header_fields()
        .filter(|(name, _)| *name != header);
    let mut headers = Vec::with_capacity(message.properties().len() + ADDED_HEADER_BYTES);
    for (name, value) in other_headers.chain([(header, value)]) {
        headers.put_short_string(name);
        write_value(&mut headers, value);
    }
    Properties {
        headers: Some(&headers),
        ..properties
    }
    .replacing(message.properties())
}

//! Chunks: consecutive stream entries that are delivered to a subscription in one frame. They are
//! assembled when reading, so their size does not depend on how the stream was written.
//!
//! A stream stores either a single message of another protocol or a *batch* of stream protocol
//! messages as one [`LoadedEntry`]. On the wire, a batch consists of several protocol entries.
//! `Message::chunks` is unrelated to these chunks: it returns the parts of a large body.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use menzil_model::Message;
use menzil_model::wire::{Reader, Writer as _};

use super::batch::{BatchMetadata, StreamEntry, contiguous_body};
use crate::api::DELIVERY_OVERHEAD_BYTES;

/// The size from which a batch is sent without being copied. For a smaller batch, the copy costs
/// less than a separate part in a vectored write.
const SENT_IN_PLACE_BYTES_MIN: u64 = 4 << 10;

/// The size from which a batch's checksum is cached. Combining a known checksum with the checksum
/// of the chunk then costs less than reading the batch again.
const CACHED_CHECKSUM_BYTES_MIN: usize = 16 << 10;

/// The content of one `Deliver` frame.
#[derive(Clone, Debug)]
pub struct Chunk {
    /// The number of the receiving subscription.
    pub subscription: u8,
    /// When the chunk's first message was appended, in milliseconds since 1970.
    pub time_ms: u64,
    /// The first offset of the stream's newest entry, and the journal index at which that entry is
    /// committed.
    pub last_entry: (u64, u64),
    /// The bytes that the chunk counts against its connection's flow-control credit.
    pub credit_bytes: u64,
    pub(crate) entries: Vec<LoadedEntry>,
    /// The first offset of the first entry.
    pub(crate) first_offset: u64,
    /// The first offset that the subscriber wants, which may be inside the first entry.
    pub(crate) requested_offset: u64,
}

/// The message of a stream entry, in memory. Its clones share the bytes and their checksum.
#[derive(Clone, Debug)]
pub(crate) struct LoadedEntry {
    pub(crate) message: Arc<Message>,
    /// The checksum of a large batch's inline body, once it has been sent to a subscription.
    checksum: Option<Arc<OnceLock<u32>>>,
}

impl LoadedEntry {
    pub(crate) fn new(message: &Arc<Message>) -> Self {
        let is_large = message.inline_body().len() >= CACHED_CHECKSUM_BYTES_MIN;
        Self {
            message: Arc::clone(message),
            checksum: (is_large && message.chunks().is_empty()).then(Arc::default),
        }
    }

    /// Whether the stored bytes are sent as they are, without a copy.
    fn is_sent_in_place(&self) -> bool {
        self.message.body_bytes() >= SENT_IN_PLACE_BYTES_MIN
            && BatchMetadata::from_message(&self.message).is_some()
    }
}

/// The first offset and the counts of the messages that [`Chunk::write`] has encoded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChunkContent {
    /// The offset of the first message.
    pub first_offset: u64,
    /// The number of stream protocol entries; a sub-entry batch counts as one.
    pub entries: u64,
    /// The number of messages, including those inside sub-entry batches.
    pub messages: u64,
}

impl Chunk {
    /// Appends the entries in the protocol's encoding. Messages of other protocols are converted.
    pub fn write(&self, out: &mut Vec<u8>) -> ChunkContent {
        self.for_each_part(|part, _| out.put(&part))
    }

    /// Passes the bytes that [`Chunk::write`] would write to `visit`, in order and without copying
    /// large batches. The second argument of `visit`, if present, caches that part's checksum for
    /// all subscriptions.
    #[doc(hidden)]
    pub fn for_each_part(
        &self,
        mut visit: impl FnMut(Bytes, Option<&OnceLock<u32>>),
    ) -> ChunkContent {
        let mut content = ChunkContent {
            first_offset: self.first_offset,
            ..ChunkContent::default()
        };
        let mut rest = self.entries.as_slice();
        // If the subscriber starts inside the first batch, omit the messages before its offset.
        if let [first, others @ ..] = rest
            && self.first_offset < self.requested_offset
            && let Some(batch) = BatchMetadata::from_message(&first.message)
        {
            content.entries = batch.entries;
            content.messages = batch.messages;
            rest = others;
            let body = contiguous_body(&first.message);
            let remaining_body = self.skip_entries_before_offset(&body, &mut content);
            visit(body.slice_ref(remaining_body), None);
        }
        while let Some((first, others)) = rest.split_first() {
            if first.is_sent_in_place() {
                content.add_stored_entry(BatchMetadata::from_message(&first.message));
                for part in first.message.body_parts() {
                    visit(part, first.checksum.as_deref());
                }
                rest = others;
            } else {
                // Copy everything up to the next large batch into one buffer.
                let count = rest.iter().position(LoadedEntry::is_sent_in_place);
                let (copied, others) = rest.split_at(count.unwrap_or(rest.len()));
                visit(copy_entries(copied, &mut content).into(), None);
                rest = others;
            }
        }
        content
    }

    /// Returns the body of a batch without the protocol entries before the requested offset, and
    /// adjusts `content` to match. A sub-entry batch is not split, and the last entry is always
    /// kept.
    fn skip_entries_before_offset<'a>(
        &self,
        body: &'a [u8],
        content: &mut ChunkContent,
    ) -> &'a [u8] {
        let mut reader = Reader::new(body);
        let mut remaining_body = body;
        while let Ok(entry) = StreamEntry::read(&mut reader) {
            let next_offset = content.first_offset + u64::from(entry.messages);
            let is_last_entry = content.entries <= 1;
            if next_offset > self.requested_offset || is_last_entry {
                break;
            }
            remaining_body = reader.rest();
            content.first_offset = next_offset;
            content.messages -= u64::from(entry.messages);
            content.entries -= 1;
        }
        remaining_body
    }
}

impl ChunkContent {
    /// Counts a stored batch, or else one message of another protocol.
    fn add_stored_entry(&mut self, batch: Option<BatchMetadata<'_>>) {
        self.entries += batch.map_or(1, |batch| batch.entries);
        self.messages += batch.map_or(1, |batch| batch.messages);
    }
}

/// Encodes small batches and messages of other protocols into one buffer.
fn copy_entries(entries: &[LoadedEntry], content: &mut ChunkContent) -> Vec<u8> {
    // The estimate allows for growth in the conversion to AMQP 1.0. It only sizes the buffer.
    let estimate = |entry: &LoadedEntry| entry.message.total_bytes() + 2 * DELIVERY_OVERHEAD_BYTES;
    let bytes: u64 = entries.iter().map(estimate).sum();
    let mut out = Vec::with_capacity(usize::try_from(bytes).unwrap_or_default());
    for LoadedEntry { message, .. } in entries {
        let batch = BatchMetadata::from_message(message);
        content.add_stored_entry(batch);
        if batch.is_some() {
            out.put(message.inline_body());
            message.chunks().iter().for_each(|part| out.put(part));
        } else {
            write_as_amqp1_entry(message, &mut out);
        }
    }
    out
}

/// Appends a message of another protocol as an entry: a 32-bit size, which is filled in last, and
/// the message in the AMQP 1.0 encoding.
fn write_as_amqp1_entry(message: &Message, out: &mut Vec<u8>) {
    let start = out.len();
    out.put_u32(0);
    menzil_amqp1_codec::from_basic(message, out);
    let message_start = start + size_of::<u32>();
    let size = u32::try_from(out.len() - message_start).unwrap_or(u32::MAX);
    if let Some(size_field) = out.get_mut(start..message_start) {
        size_field.copy_from_slice(&size.to_be_bytes());
    }
}

//! Stream defragmentation. The *tail* of each stream, a [`DefragmentationBuffer`], is its newest
//! small entries, kept in memory until they can be rewritten as one journal record, which is faster
//! to read.
//!
//! For a stream entry, `sequence` is the offset after its last message, and `expires_at` holds the
//! time at which it was appended.
//!
//! Invariant: the entries of a tail are consecutive, and no disk read has been requested for any of
//! them. So no read is in progress when their old records are released.

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_model::{Message, QueueId};

use super::BatchBuilder;
use crate::queue::QueueItem;

/// The largest stream message that is defragmented (rewritten together with its neighbours). A
/// larger one is cheap enough to read on its own.
const MESSAGE_BYTES_MAX: u64 = 1 << 10;

/// A stream's newest entries are rewritten as one journal record once there are this many.
const REWRITE_ENTRIES: usize = 64;
/// The entries are also rewritten once they take this much memory.
const REWRITE_BYTES: u64 = 24 << 10;

/// A tail that reaches this length without being rewritten is discarded.
const TAIL_ENTRIES_MAX: usize = 2 * REWRITE_ENTRIES;

/// The memory limit for the entries that await defragmentation, over all streams of a shard.
const TOTAL_BYTES_MAX: u64 = 8 << 20;

/// Stream entries are defragmented if they are on average at least this many journal records apart.
const FRAGMENTED_DISTANCE_MIN: u64 = 4;

/// Stream entries that arrive at this rate or less are defragmented, because each has its own
/// journal commit and padding.
const SLOW_ENTRIES_PER_MS_MAX: u64 = 8;

/// Only batches appended within this many milliseconds are merged, so a seek by time can start at
/// most that much too early.
const MERGE_SPAN_MS: u64 = 1000;

/// The newest small entries of each stream, buffered to be rewritten as one journal record. A
/// replication follower has none.
#[derive(Debug, Default)]
pub(crate) struct DefragmentationBuffers {
    by_stream: BTreeMap<QueueId, DefragmentationBuffer>,
    bytes: u64,
}

/// The tail of one stream.
#[derive(Debug, Default)]
pub(crate) struct DefragmentationBuffer {
    /// The first offset of the first entry.
    pub(crate) start_offset: u64,
    pub(crate) entries: Vec<(QueueItem, Arc<Message>)>,
    bytes: u64,
}

impl DefragmentationBuffers {
    /// Buffers a stream entry, whose first offset is `start`, for defragmentation. An entry without
    /// a message in memory discards the stream's buffered entries.
    pub(crate) fn add(
        &mut self,
        id: QueueId,
        start: u64,
        item: QueueItem,
        message: Option<&Arc<Message>>,
    ) {
        let is_small =
            item.extent.total_bytes <= MESSAGE_BYTES_MAX && item.extent.chunks.count == 0;
        // A stream has a buffer only after the first call of `take_entries_to_defragment`.
        let Some(tail) = self.by_stream.get(&id) else {
            return;
        };
        let message = if is_small { message } else { None };
        let continues_tail = message.is_some() && tail.end_offset() == start;
        if !continues_tail || tail.entries.len() >= TAIL_ENTRIES_MAX {
            self.take_tail(id);
        }
        if let Some(message) = message
            && let Some(tail) = self.by_stream.get_mut(&id)
        {
            if tail.entries.is_empty() {
                tail.start_offset = start;
            }
            tail.entries.push((item, Arc::clone(message)));
            tail.bytes += item.message_memory_bytes();
            self.bytes += item.message_memory_bytes();
        }
        if self.bytes > TOTAL_BYTES_MAX {
            self.evict_buffer_of_next_stream(id);
        }
    }

    /// Drops the defragmentation buffer of the next stream after `id`, wrapping around, so that
    /// idle streams cannot keep the memory.
    fn evict_buffer_of_next_stream(&mut self, id: QueueId) {
        let mut following = self.by_stream.range(id..).skip(1).chain(&self.by_stream);
        if let Some(other) = following.next().map(|(other, _)| *other) {
            self.remove(other);
        }
    }

    /// Returns a stream's newest entries for rewriting, once enough are buffered and if they are
    /// scattered over the journal. Starts buffering for a new stream.
    pub(crate) fn take_entries_to_defragment(
        &mut self,
        id: QueueId,
    ) -> Option<DefragmentationBuffer> {
        let tail = self.by_stream.entry(id).or_default();
        if tail.entries.len() < REWRITE_ENTRIES && tail.bytes < REWRITE_BYTES {
            return None;
        }
        self.take_tail(id)
            .filter(DefragmentationBuffer::is_fragmented_in_journal)
    }

    /// Drops the stream's buffered entries if they overlap a disk read of the entries up to the
    /// sequence `last`.
    pub(crate) fn discard_if_read_overlaps(&mut self, id: QueueId, last: u64) {
        if self
            .by_stream
            .get(&id)
            .is_some_and(|tail| last > tail.start_offset)
        {
            self.take_tail(id);
        }
    }

    pub(crate) fn remove(&mut self, id: QueueId) {
        self.take_tail(id);
        self.by_stream.remove(&id);
    }

    /// Empties a stream's buffer and returns its content. Buffering continues for that stream.
    fn take_tail(&mut self, id: QueueId) -> Option<DefragmentationBuffer> {
        let tail = std::mem::take(self.by_stream.get_mut(&id)?);
        self.bytes -= tail.bytes;
        Some(tail)
    }
}

impl DefragmentationBuffer {
    /// Returns the offset after the last buffered message.
    pub(crate) fn end_offset(&self) -> u64 {
        self.entries.last().map_or(0, |(item, _)| item.sequence.0)
    }

    /// Returns the buffered entries, with adjacent batches merged up to `bytes_max`. A merged batch
    /// has the timestamp of its last part.
    pub(crate) fn merged_entries(&self, bytes_max: usize) -> Vec<(QueueItem, Arc<Message>)> {
        let mut merged = Vec::new();
        let mut rest = self.entries.as_slice();
        while let Some((first, _)) = rest.first() {
            let appended_at_max = first.expires_at.map(|at| at.saturating_add(MERGE_SPAN_MS));
            let mut batch = BatchBuilder::default();
            let mut bytes = 0;
            let mut part_count = 0;
            for (item, message) in rest {
                bytes += message.inline_body().len();
                let fits = item.expires_at <= appended_at_max && bytes <= bytes_max;
                let was_added = fits && batch.add_stored_batch(message).is_some();
                if !was_added {
                    break;
                }
                part_count += 1;
            }

            let (parts, after) = rest.split_at(part_count.max(1));
            match parts {
                // Two or more parts become one batch. A single entry is kept as it is.
                [_, .., (last, _)] => merged.push((*last, batch.build(bytes_max))),
                single => merged.extend_from_slice(single),
            }
            rest = after;
        }
        merged
    }

    /// Whether the entries are far apart in the journal, or arrived so slowly that they were
    /// probably committed separately.
    fn is_fragmented_in_journal(&self) -> bool {
        let (Some((first, _)), Some((last, _))) = (self.entries.first(), self.entries.last())
        else {
            return false;
        };
        let appended_at = |item: &QueueItem| item.expires_at.unwrap_or_default();
        let count = self.entries.len() as u64;
        let span_records = last.origin.index.saturating_sub(first.origin.index);
        let span_ms = appended_at(last).saturating_sub(appended_at(first));
        span_records >= FRAGMENTED_DISTANCE_MIN * count
            || span_ms * SLOW_ENTRIES_PER_MS_MAX >= count
    }
}

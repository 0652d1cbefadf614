//! Reads the ready messages that an operator has selected in a queue or stream, in order.
//!
//! Invariant: a selection contains no message that arrived after it began, so work on it ends even
//! if it adds messages to the same queue. If `ready_ranges` is set, it also contains no message
//! that was delivered to a consumer at that time.
//!
//! A *batch* is the group of consecutive messages that one read returns. An entry's *arrival
//! number* counts the entries that the queue has received. Its *sequence* combines that number with
//! its priority, and is its position in the queue.

use std::sync::Arc;

use menzil_core::{PeekedEntry, StartOffset};
use menzil_model::fact::Range;
use menzil_model::{Message, Name, Sequence};

use crate::inspection::moment::QueueVersion;
use crate::inspection::peek::{Cursor, PeekedItem, stream_messages};

/// The most messages and bytes of a stream that are read at once. Messages that were compressed
/// together are read to their end, even beyond these limits.
const STREAM_BATCH_MESSAGES_MAX: u64 = 256;
const STREAM_BATCH_BYTES_MAX: u64 = 4 << 20;

/// The memory of a selected message beside its bytes, approximately.
const MESSAGE_OVERHEAD_BYTES: u64 = 250;

/// Decides whether a message is selected. The arguments are the message, its properties with the
/// delivery count added if it has such a count, and the size of its body.
pub type Predicate = dyn Fn(&Message, Option<&[u8]>, u64) -> bool + Send + Sync;

/// Selected messages, and how far they have been read.
#[derive(Clone)]
pub struct Selection {
    pub name: Name,
    pub is_stream: bool,
    /// The read position. In a stream, [`Cursor::after`] is the next offset.
    pub cursor: Cursor,
    /// The arrival number, or the offset, of the first message that is too new.
    pub end: u64,
    pub start_version: QueueVersion,
    /// If set, restricts the selection to these ascending ranges of entries, which were ready when
    /// it began.
    pub ready_ranges: Option<Arc<[Range]>>,
    /// Whether an entry stays selected when it is delivered, or begins to wait for a retry.
    pub includes_delivered: bool,
    /// Whether the contents of messages are needed. If not, empty placeholders may be returned.
    pub needs_messages: bool,
    /// If set, restricts the selection to these entries, which are in ascending order.
    pub ids: Option<Arc<[Sequence]>>,
    pub predicate: Arc<Predicate>,
}

/// Consecutive messages of a selection's queue.
#[derive(Default)]
pub struct ScanBatch {
    pub selected: Vec<SelectedMessage>,
    /// Messages that were examined, whether selected or not.
    pub scanned: u64,
    /// Messages that have expired, are no longer ready or cannot be read.
    pub skipped: u64,
    /// The ID or offset of the first message that is still there but cannot be read.
    pub first_unreadable: Option<u64>,
    /// Whether a message was skipped because of a restart or a change of leader.
    pub has_unverified: bool,
    /// The range of a stream's offsets that were removed before they could be read.
    pub removed_offsets: Option<std::ops::Range<u64>>,
    /// The cursor's `after` for the next batch; `None` at the end.
    pub next_position: Option<Sequence>,
}

/// A message that is selected.
pub struct SelectedMessage {
    /// The read position that follows this message. In a queue it is the entry's sequence.
    pub position: Sequence,
    pub message: Arc<Message>,
    pub is_durable: bool,
    /// The batch's counts up to and including this message.
    pub scanned: u64,
    pub skipped: u64,
}

impl Selection {
    /// Whether the queue still exists.
    pub fn queue_exists(&self) -> bool {
        let Cursor { shard, queue, .. } = &self.cursor;
        shard.inspect(|shard| shard.next_arrival(*queue).is_some())
    }

    /// Reads the batch at the cursor. Returns `None` if the queue was deleted. It blocks.
    pub fn read_batch(&self) -> Option<ScanBatch> {
        let batch = if self.is_stream {
            self.read_stream()?
        } else if let Some(ids) = &self.ids {
            self.read_next_id(ids)
        } else {
            self.read_queue()
        };
        // The check follows the read, because a stream is read by its name, which may now belong to
        // another stream.
        self.queue_exists().then_some(batch)
    }

    fn read_queue(&self) -> ScanBatch {
        let mut batch = ScanBatch::default();
        for peeked in self.next_entries() {
            let entry = &peeked.entry;
            if self.is_past_ready_ranges(entry) {
                batch.next_position = None;
                break;
            }
            if entry.arrival() >= self.end {
                // This entry is too new, and so is the rest of its priority. The scan continues
                // with the lower priorities, which may still have older entries.
                batch.next_position = entry
                    .has_priority()
                    .then(|| entry.last_sequence_of_priority());
                break;
            }
            // `behind` is the number of entries that follow this one.
            batch.next_position = (entry.behind > 0).then(|| entry.sequence());
            if self.was_ready(entry) {
                self.examine(Some(peeked), &mut batch);
            }
        }
        batch
    }

    fn next_entries(&self) -> Vec<PeekedItem> {
        let mut cursor = self.cursor.clone();
        if let Some(range) = self.ready_ranges.as_ref().and_then(|ranges| ranges.first()) {
            cursor.after = cursor.after.max(Sequence(range.first.0.saturating_sub(1)));
        }
        let entries = self.entries_at(&cursor);
        if self.needs_messages {
            cursor.read(entries)
        } else {
            cursor.with_placeholders(entries)
        }
    }

    fn entries_at(&self, cursor: &Cursor) -> Vec<PeekedEntry> {
        if self.includes_delivered {
            cursor.next_entries_of_all_states()
        } else {
            cursor.next_entries()
        }
    }

    fn is_past_ready_ranges(&self, entry: &PeekedEntry) -> bool {
        self.ready_ranges.as_ref().is_some_and(|ranges| {
            ranges
                .last()
                .is_none_or(|range| range.last < entry.sequence())
        })
    }

    fn read_next_id(&self, ids: &[Sequence]) -> ScanBatch {
        let mut batch = ScanBatch::default();
        let index = ids.partition_point(|id| *id <= self.cursor.after);
        if let Some(&id) = ids.get(index) {
            let was_ready_at_start =
                |entry: &PeekedEntry| entry.arrival() < self.end && self.was_ready(entry);
            let found = self.find(id);
            self.examine(
                found.filter(|peeked| was_ready_at_start(&peeked.entry)),
                &mut batch,
            );
            batch.next_position = (index + 1 < ids.len()).then_some(id);
        }
        batch
    }

    fn find(&self, sequence: Sequence) -> Option<PeekedItem> {
        let mut cursor = self.cursor.clone();
        if self.needs_messages {
            return cursor.find(sequence);
        }
        cursor.after = Sequence(sequence.0.checked_sub(1)?);
        cursor
            .with_placeholders(cursor.entries(1))
            .pop()
            .filter(|peeked| peeked.entry.sequence() == sequence)
    }

    fn was_ready(&self, entry: &PeekedEntry) -> bool {
        self.ready_ranges.as_ref().is_none_or(|ranges| {
            let index = ranges.partition_point(|range| range.last < entry.sequence());
            ranges
                .get(index)
                .is_some_and(|range| range.first <= entry.sequence())
        })
    }

    /// Counts an entry, and adds it to the batch if it is selected. `None` stands for an entry that
    /// was not found.
    fn examine(&self, peeked: Option<PeekedItem>, batch: &mut ScanBatch) {
        batch.scanned += 1;
        let Some(PeekedItem { entry, message }) = peeked else {
            batch.skipped += 1;
            return;
        };
        // After a restart or a change of leader, the sequence may belong to another message.
        if !self
            .start_version
            .can_verify_entry(&self.cursor.shard, &entry)
        {
            batch.has_unverified = true;
            batch.skipped += 1;
            return;
        }

        let Some(message) = message else {
            batch.skipped += 1;
            if batch.first_unreadable.is_none() && self.is_still_queued(&entry) {
                batch.first_unreadable = Some(self.cursor.message_id(&entry));
            }
            return;
        };

        let properties_with_counts = entry.counted_properties(&message);
        if (self.predicate)(
            &message,
            properties_with_counts.as_deref(),
            entry.body_bytes(),
        ) {
            // Only an entry that a consumer has returned can have annotations, and such an entry
            // has properties with a delivery count.
            let message = if properties_with_counts.is_some() && self.needs_messages {
                self.annotated(&entry, message)
            } else {
                message
            };
            batch.select(entry.sequence(), message, entry.is_durable());
        }
    }

    fn annotated(&self, entry: &PeekedEntry, message: Arc<Message>) -> Arc<Message> {
        let Cursor { shard, queue, .. } = &self.cursor;
        let annotated =
            shard.inspect(|shard| shard.annotated_message(*queue, entry.sequence(), &message));
        annotated.map_or(message, Arc::new)
    }

    /// Whether the entry is still in the queue and has not expired. This distinguishes an
    /// unreadable message from one that was consumed meanwhile.
    fn is_still_queued(&self, entry: &PeekedEntry) -> bool {
        let mut cursor = self.cursor.clone();
        let sequence = entry.sequence();
        if entry.has_expired(cursor.shard.now_ms(&cursor.node)) {
            return false;
        }
        cursor.after = Sequence(sequence.0.saturating_sub(1));
        let found = self.entries_at(&cursor);
        found
            .first()
            .is_some_and(|first| first.sequence() == sequence)
    }

    fn is_still_retained(&self, offset: u64) -> bool {
        let queue = self
            .cursor
            .shard
            .inspect(|shard| shard.view_queue(self.name.as_bytes()));
        queue
            .and_then(|queue| queue.stream)
            .is_some_and(|stream| stream.first_offset <= offset)
    }

    fn read_stream(&self) -> Option<ScanBatch> {
        let Cursor { node, shard, .. } = &self.cursor;
        let mut next_offset = self.cursor.after.0;
        let start = StartOffset::Offset(next_offset);
        let (_, messages) = stream_messages(
            node,
            shard,
            self.name.clone(),
            start,
            STREAM_BATCH_MESSAGES_MAX,
        )?;
        let mut batch = ScanBatch::default();
        let mut bytes = 0;
        for item in messages.take_while(|item| item.offset < self.end) {
            let position = Sequence(item.offset + 1);
            let is_verified = || {
                self.start_version
                    .can_verify_stream_time(node, shard, item.time_ms)
            };
            match item.message {
                Some(message) if is_verified() => {
                    self.skip_if_removed(next_offset..item.offset, &mut batch);
                    batch.scanned += 1;
                    let message = match &item.filter {
                        Some(filter) => Arc::new(filter.add_filter_header(&message)),
                        None => message,
                    };
                    bytes += message.total_bytes();
                    // A stream's message has no delivery counts.
                    if (self.predicate)(&message, None, message.body_bytes()) {
                        let is_durable = true;
                        batch.select(position, message, is_durable);
                    }
                }
                Some(_) | None if self.is_still_retained(item.offset) => {
                    batch.first_unreadable.get_or_insert(item.offset);
                    batch.skip(position.0.saturating_sub(next_offset));
                }
                Some(_) | None => self.skip_if_removed(next_offset..position.0, &mut batch),
            }

            next_offset = position.0;
            let is_full =
                batch.scanned >= STREAM_BATCH_MESSAGES_MAX || bytes >= STREAM_BATCH_BYTES_MAX;
            if is_full && !item.is_within_batch {
                batch.next_position = (position.0 < self.end).then_some(position);
                return Some(batch);
            }
        }
        self.skip_if_removed(next_offset..self.end, &mut batch);
        Some(batch)
    }

    /// Counts offsets that a read has skipped, if retention or a truncation has removed them.
    fn skip_if_removed(&self, offsets: std::ops::Range<u64>, batch: &mut ScanBatch) {
        if offsets.is_empty() || self.is_still_retained(offsets.start) {
            return;
        }
        batch.skip(offsets.end - offsets.start);
        match &mut batch.removed_offsets {
            Some(removed) => removed.end = offsets.end,
            None => batch.removed_offsets = Some(offsets),
        }
    }
}

impl ScanBatch {
    /// The memory that the selected messages take.
    pub fn memory_bytes(&self) -> u64 {
        self.selected
            .iter()
            .map(|selected| selected.message.total_bytes() + MESSAGE_OVERHEAD_BYTES)
            .sum()
    }

    fn skip(&mut self, count: u64) {
        self.scanned += count;
        self.skipped += count;
    }

    fn select(&mut self, position: Sequence, message: Arc<Message>, is_durable: bool) {
        self.selected.push(SelectedMessage {
            position,
            message,
            is_durable,
            scanned: self.scanned,
            skipped: self.skipped,
        });
    }
}

//! Streams in a shard: applying journal facts, seeking, retention and truncation.
//!
//! A stream is a queue whose *entries* each hold one message or a batch. An entry's sequence is the
//! offset after its last message. A *fact* is the content of a journal record. *Defragmentation*
//! rewrites a stream's newest small entries, its *tail*, as one journal record that is faster to
//! read. That record begins with the fact `Regrouped`, which removes the old entries from an offset
//! on.

mod commit;
mod consume;
mod declare;
mod deliver;
mod identity;
mod invariants;
mod offsets;
mod publish;
mod read_ahead;
mod request;
mod story;
mod subscribe;
mod view;

use std::sync::Arc;

use menzil_model::fact::{Entry, Extent, Published, Range, Ranges, RemovalReason, StreamChange};
use menzil_model::{Fact, Message, QueueId, Sequence};

use super::Shard;
use crate::api::{Context, Effects, Log};
use crate::queue::{Queue, QueueItem, RemovedEntryCounter};
use crate::shard::ShardSettings;
use crate::shard::queues::Queues;
use crate::stream::{StartOffset, Stream, Streams};
use crate::topology::Topology;

pub use request::StreamOutcome;

/// The most entries that one call drops from a stream that exceeds its size limit.
const DROP_BATCH_MAX: usize = 4096;

impl Shard {
    /// Looks up a stream by name.
    pub fn stream_id(&self, name: &[u8]) -> Option<QueueId> {
        self.queues.stream_id(&self.topology, name)
    }

    /// Whether the queue exists and is a stream.
    #[doc(hidden)]
    pub fn is_stream(&self, id: QueueId) -> bool {
        self.queues.stream(id).is_some()
    }

    /// Bytes of the stream entries that are kept for readers that have yet to reach them.
    #[doc(hidden)]
    pub fn shared_stream_bytes(&self) -> u64 {
        self.streams.shared_entries.bytes()
    }

    /// Writes a stream's newest entries again as one journal record, if they are so scattered that
    /// a reader would need a disk read for each. Returns the index of that record, or `None` if
    /// nothing was written.
    fn defragment_stream_entries(&mut self, cx: &mut Context<'_>, id: QueueId) -> Option<u64> {
        let tail = self
            .streams
            .defragmentation_buffers
            .take_entries_to_defragment(id)?;
        let (queue, stream) = self.queues.stream(id)?;
        let bytes = tail
            .entries
            .iter()
            .map(|(item, _)| item.message_memory_bytes())
            .sum();
        let is_current_tail = tail.start_offset >= stream.first_offset
            && tail.end_offset() == queue.stream_end_offset();
        if !is_current_tail || !cx.log.may_grow(bytes) || !cx.log.has_room_for_record(bytes) {
            return None;
        }

        let change = StreamChange::Regrouped {
            from: tail.start_offset,
        };
        let entries = tail.merged_entries(self.settings.chunk_bytes);
        let mut facts = Vec::with_capacity(1 + entries.len());
        facts.push(Fact::Stream { queue: id, change });
        for (item, message) in entries {
            facts.push(build_rewrite_fact(id, &item, message));
        }
        let write_to_journal = true;
        Some(self.journal_and_apply(cx, Fact::Group(facts), write_to_journal))
    }

    /// Delivers to a stream's readers and schedules retention, after the stream has changed.
    pub(crate) fn process_stream(&mut self, cx: &mut Context<'_>, id: QueueId) {
        self.deliver_to_stream_readers(cx, id);
        self.defragment_stream_entries(cx, id);
        if self.queues.exceeds_stream_size_limit(id) && !self.queues.grown_queues.contains(&id) {
            // The size limit is enforced later for the queues in this list.
            self.queues.grown_queues.push(id);
        }
        self.queues.reset_queue_timer(id);
        self.clients.start_ack_timers();
    }

    /// Drops a batch of a stream's oldest entries if it exceeds its size limit. Returns whether it
    /// still does.
    pub(crate) fn enforce_stream_size_limit(&mut self, log: &mut dyn Log, id: QueueId) -> bool {
        if let Some(queue) = self.queues.by_id.get(&id)
            && let Some(last) = last_entry_to_drop_for_size(queue, DROP_BATCH_MAX)
        {
            let fact = build_truncation_fact(id, last, RemovalReason::Overflow);
            let write_to_journal = true;
            self.journal_without_fsync(log, fact, write_to_journal);
        }
        self.queues.exceeds_stream_size_limit(id)
    }

    /// Drops the entries of a stream that are older than its age limit.
    pub(crate) fn enforce_stream_age_limit(&mut self, cx: &mut Context<'_>, id: QueueId) {
        let last = self.queues.by_id.get(&id).and_then(|queue| {
            let expired_through = cx.now.checked_sub(queue.settings.stream?.age_max?)?;
            queue.index.last_entry_before_time(expired_through + 1)
        });
        if let Some(last) = last {
            let fact = build_truncation_fact(id, last, RemovalReason::Expired);
            let write_to_journal = true;
            self.journal_without_fsync(cx.log, fact, write_to_journal);
        }
    }

    /// Removes the messages before an offset, and returns how many. Returns `None` if the stream
    /// does not exist.
    pub fn truncate_stream(
        &mut self,
        now: u64,
        (name, before): (&[u8], u64),
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Option<u64> {
        let id = self.queues.stream_id(&self.topology, name)?;
        let (queue, stream) = self.queues.stream(id)?;
        let before = before.min(queue.stream_end_offset());
        let count = before.saturating_sub(stream.first_offset);
        if count > 0 {
            let mut cx = Context { now, log, effects };
            let fact = build_truncation_fact(id, Sequence(before), RemovalReason::Purged);
            let write_to_journal = true;
            self.journal_and_apply(&mut cx, fact, write_to_journal);
            if let Some(readers) = self.streams.readers.get_mut(&id) {
                for reader in readers.values_mut() {
                    reader.skip_to_offset(before);
                }
            }
            self.queues.schedule_queue(id);
            self.process_pending_work(&mut cx);
        }
        Some(count)
    }
}

impl Streams {
    /// Appends an entry to a stream. Its message stays in memory only for the readers that are near
    /// the end of the stream. `is_only_target` says that no other queue received the message, which
    /// is required for defragmentation.
    pub(crate) fn apply_stream_append(
        &mut self,
        queues: &mut Queues,
        settings: &ShardSettings,
        id: QueueId,
        item: QueueItem,
        message: Option<&Arc<Message>>,
        is_only_target: bool,
    ) {
        let Some(queue) = queues.by_id.get_mut(&id) else {
            return;
        };
        let start = queue.stream_end_offset();
        if item.sequence.0 <= start {
            // The entry is not new: it was rewritten to defragment the stream in the journal.
            return queue.index.insert(item, None, 0);
        }
        if let Some(stream) = queue.role.stream_mut() {
            stream.last_entry_offset = start.min(item.sequence.0.saturating_sub(1));
            stream.last_change_index = stream.last_change_index.max(item.origin.index);
        }
        queue.advance_sequence_past(item.sequence);
        queue.counters.entered += item.sequence.0.saturating_sub(start);
        // The index keeps only the entry's location, so it gets no message and no memory allowance.
        queue.index.insert(item, None, 0);
        let unshared_message = if is_only_target { message } else { None };
        self.defragmentation_buffers
            .add(id, start, item, unshared_message);
        if let Some(message) = message {
            self.offer_appended_entry(queues, settings, id, start, &item, message);
        }
    }
}

impl Queues {
    pub(crate) fn apply_stream_change(&mut self, index: u64, id: QueueId, change: StreamChange) {
        let Some(queue) = self.by_id.get_mut(&id) else {
            return;
        };
        if let StreamChange::Regrouped { from } = change {
            if from >= queue.stream_end_offset() {
                // There is nothing to remove, and the fact only records where the stream ends.
                // `from` is beyond the current end if the records of the last messages were
                // damaged.
                queue.advance_sequence_past(Sequence(from));
            } else {
                let range = Range {
                    first: Sequence(from.saturating_add(1)),
                    last: Sequence(u64::MAX),
                };
                let mut removed = RemovedEntryCounter {
                    count: 0,
                    releases: &mut self.pending_releases,
                };
                queue.index.remove_sequence_ranges(&[range], &mut removed);
            }
        }
        if let Some(stream) = queue.role.stream_mut() {
            stream.apply_change(index, change);
        }
    }

    pub(crate) fn stream_id(&self, topology: &Topology, name: &[u8]) -> Option<QueueId> {
        topology.queue(name).filter(|id| self.stream(*id).is_some())
    }

    fn stream(&self, id: QueueId) -> Option<(&Queue, &Stream)> {
        let queue = self.by_id.get(&id)?;
        Some((queue, queue.role.stream()?))
    }

    fn stream_state(&self, id: QueueId) -> Option<&Stream> {
        self.by_id.get(&id)?.role.stream()
    }

    fn exceeds_stream_size_limit(&self, id: QueueId) -> bool {
        self.by_id
            .get(&id)
            .is_some_and(|queue| last_entry_to_drop_for_size(queue, 1).is_some())
    }

    /// Returns the offset at which a reader starts.
    fn resolve_start_offset(
        &self,
        settings: &ShardSettings,
        id: QueueId,
        start: StartOffset,
    ) -> u64 {
        let Some((queue, stream)) = self.stream(id) else {
            return 0;
        };
        let offset = match start {
            StartOffset::First => 0,
            StartOffset::Last => stream.last_entry_offset,
            StartOffset::Next => queue.stream_end_offset(),
            StartOffset::Offset(offset) => offset,
            StartOffset::Time(time_ms) => {
                // Convert the client's wall-clock time to the shard's clock, which may be ahead of
                // it.
                let time_ms = time_ms.saturating_add(settings.clock_lead_ms);
                queue
                    .index
                    .last_entry_before_time(time_ms)
                    .map_or(0, |sequence| sequence.0)
            }
        };
        offset.max(stream.first_offset)
    }
}

/// Returns the journal fact that stores an existing entry again.
fn build_rewrite_fact(queue: QueueId, item: &QueueItem, message: Arc<Message>) -> Fact {
    let entry = Entry {
        queue,
        sequence: item.sequence,
        expires_at: item.expires_at,
        durable: true,
    };
    Fact::Published(Published {
        extent: Extent {
            body_bytes: message.body_bytes(),
            total_bytes: message.total_bytes(),
            ..item.extent
        },
        message: Some(message),
        entries: [entry].into_iter().collect(),
        keys: None,
    })
}

/// Returns the journal fact that removes the messages before the offset `end`.
fn build_truncation_fact(queue: QueueId, end: Sequence, why: RemovalReason) -> Fact {
    let ranges = Ranges::from_slice(&[Range {
        first: Sequence(0),
        last: end,
    }]);
    Fact::Settled { queue, ranges, why }
}

/// Returns the sequence of the last entry to drop, among the oldest `count`, to bring a stream
/// within its size limit. The newest entry always stays.
fn last_entry_to_drop_for_size(queue: &Queue, count: usize) -> Option<Sequence> {
    let bytes_max = queue.settings.stream?.bytes_max?;
    let mut bytes = queue.index.ready_total_bytes();
    if bytes <= bytes_max {
        return None;
    }

    let mut last = None;
    for item in queue.index.ready_items().take(count) {
        let is_newest = item.sequence.0 >= queue.stream_end_offset();
        if bytes <= bytes_max || is_newest {
            break;
        }
        bytes -= item.extent.total_bytes;
        last = Some(item.sequence);
    }
    last
}

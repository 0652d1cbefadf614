//! Delivery to the *readers* of a stream, which are AMQP consumers and stream protocol
//! subscriptions. Each reader has its own cursor, so it never waits for another reader. Readers
//! share the shard's CPU budget in round-robin order, and one that uses up the budget goes to the
//! end of that order. An *entry* of a stream holds one message or a batch of messages.
//!
//! Invariant: a delivery waits for the commit of its entry, so no reader sees an offset that a
//! crash could give to another message.

mod consumer;
mod subscription;

use std::collections::BTreeMap;

use menzil_model::{Name, QueueId};

use super::Shard;
use crate::api::Context;
use crate::budget::CpuBudget;
use crate::delivery::ConsumerId;
use crate::shard::clients::Clients;
use crate::shard::monitoring::Monitoring;
use crate::shard::queues::Queues;
use crate::shard::{DiscardReason, ShardSettings};
use crate::stream::{Cursor, Reader, ReaderProtocol, ReaderRoundRobin, StreamFilter, Streams};

/// The CPU cost of checking a reader or an entry without delivering, in steps of [`crate::budget`].
const VISIT_STEPS: u64 = 32;

/// The CPU cost of taking an entry that another reader has loaded, and of adding it to a chunk, in
/// steps of [`crate::budget`].
const SHARED_ENTRY_STEPS: u64 = 64;

/// Why delivery to a reader stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StopReason {
    /// The reader can accept more, but its next entry is not in memory.
    NotInMemory,
    /// The reader has no credit or prefetch capacity left.
    NoCredit,
    /// The shard's CPU budget is used up; delivery continues in a later call.
    BudgetExhausted,
}

/// A snapshot of the stream's state, used while its readers are served.
struct StreamSnapshot {
    id: QueueId,
    name: Name,
    /// The first retained offset.
    first_offset: u64,
    /// The offset that the next appended message gets.
    end_offset: u64,
    /// A journal index that every delivery waits for, in addition to that of its own entry.
    commit_index_min: u64,
    /// The first offset of the newest entry, and the journal index of the stream's last change.
    last_entry: (u64, u64),
}

/// The parts of a shard that delivery to the readers of a stream uses.
struct StreamDispatcher<'a> {
    streams: &'a mut Streams,
    queues: &'a mut Queues,
    clients: &'a mut Clients,
    budget: &'a mut CpuBudget,
    monitoring: &'a mut Monitoring,
    settings: &'a ShardSettings,
    has_other_readers: bool,
}

impl Shard {
    /// Delivers the entries that are in memory, and requests those that the readers need next.
    pub(super) fn deliver_to_stream_readers(&mut self, cx: &mut Context<'_>, id: QueueId) {
        // The readers and their order are taken out temporarily, because serving them borrows the
        // whole shard.
        let Some(mut readers) = self.streams.readers.get_mut(&id).map(std::mem::take) else {
            return;
        };
        let mut round_robin = self
            .streams
            .round_robins
            .get_mut(&id)
            .map_or_default(std::mem::take);
        let mut finished_consumers = Vec::new();
        for consumer in round_robin.changed_consumers.drain(..) {
            if let Some(reader) = readers.get_mut(&consumer)
                && self.store_acknowledged_offset(cx.log, id, reader)
            {
                finished_consumers.push(consumer);
            }
        }

        if self.budget.is_exhausted() {
            self.streams.pending_streams.insert(id);
        } else if let Some(snapshot) = self.queues.stream_snapshot(id) {
            self.deliver_to_waiting_readers(cx, &snapshot, &mut round_robin, &mut readers);
        }
        self.streams.round_robins.insert(id, round_robin);
        self.streams.readers.insert(id, readers);
        for consumer in finished_consumers {
            self.streams.remove_reader(id, consumer);
        }
    }

    fn stream_dispatcher(&mut self, has_other_readers: bool) -> StreamDispatcher<'_> {
        StreamDispatcher {
            streams: &mut self.streams,
            queues: &mut self.queues,
            clients: &mut self.clients,
            budget: &mut self.budget,
            monitoring: &mut self.monitoring,
            settings: &self.settings,
            has_other_readers,
        }
    }

    /// Serves each waiting reader once, as long as the shard's CPU budget lasts.
    fn deliver_to_waiting_readers(
        &mut self,
        cx: &mut Context<'_>,
        snapshot: &StreamSnapshot,
        round_robin: &mut ReaderRoundRobin,
        readers: &mut BTreeMap<ConsumerId, Reader>,
    ) {
        if round_robin.end_offset != snapshot.end_offset {
            // The stream has new entries, so every reader is waiting again.
            round_robin.end_offset = snapshot.end_offset;
            for (consumer, reader) in readers.iter_mut() {
                round_robin.enqueue_reader(*consumer, reader);
            }
        }

        self.streams
            .decompression_cache
            .resume_decompression(&mut self.budget);
        let mut idle_visits = 0;
        let has_other_readers = readers.len() > 1;
        for _ in 0..round_robin.waiting.len() {
            let Some(consumer) = round_robin.waiting.pop_front() else {
                break;
            };
            let Some(reader) = readers.get_mut(&consumer) else {
                continue;
            };
            reader.is_scheduled = false;
            if reader.is_active() {
                let delivered_before = reader.delivered;
                let mut dispatcher = self.stream_dispatcher(has_other_readers);
                dispatcher.deliver_to_reader(cx, snapshot, reader);
                if reader.delivered == delivered_before {
                    idle_visits += 1;
                }
                self.store_acknowledged_offset(cx.log, snapshot.id, reader);
                if reader.cursor.next_offset < snapshot.end_offset {
                    round_robin.enqueue_reader(consumer, reader);
                }
            }
            if self.budget.is_exhausted() {
                self.streams.pending_streams.insert(snapshot.id);
                break;
            }
        }

        if round_robin.waiting.is_empty() {
            // Every reader is at the end of the stream.
            self.streams.shared_entries.release_stream(snapshot.id);
        }
        // The CPU time for readers that got nothing is charged after the loop. Otherwise many
        // readers without credit would use up the budget in every call.
        self.budget.spend(idle_visits * VISIT_STEPS);
        if self.budget.is_exhausted() {
            self.streams.last_busy_stream = Some(snapshot.id);
        }
    }
}

impl StreamDispatcher<'_> {
    fn deliver_to_reader(
        &mut self,
        cx: &mut Context<'_>,
        snapshot: &StreamSnapshot,
        reader: &mut Reader,
    ) {
        while self.deliver_and_read_ahead(cx, snapshot, reader) {
            if self.budget.is_exhausted() {
                self.streams.pending_streams.insert(snapshot.id);
                break;
            }
        }
        reader.cursor.shrink();
    }

    /// Delivers the entries in a reader's cursor, and then refills the cursor. Returns true if the
    /// reader ran out of entries and more may now be in memory.
    fn deliver_and_read_ahead(
        &mut self,
        cx: &mut Context<'_>,
        snapshot: &StreamSnapshot,
        reader: &mut Reader,
    ) -> bool {
        let stop = match reader.protocol {
            ReaderProtocol::Consumer {
                consumer: Some(consumer_ref),
                ..
            } => self.deliver_to_amqp_consumer(cx, snapshot, reader, consumer_ref),
            ReaderProtocol::Consumer { consumer: None, .. } => StopReason::NoCredit,
            ReaderProtocol::Subscription(_) => self.deliver_to_subscription(cx, snapshot, reader),
        };
        if stop == StopReason::BudgetExhausted {
            self.streams.pending_streams.insert(snapshot.id);
        } else if stop == StopReason::NoCredit && reader.cursor.next_offset >= snapshot.end_offset {
            // Delivery to this reader pauses here, and `peek` frees the entries that it consumed.
            reader.cursor.peek(snapshot.first_offset);
        }

        self.record_missed_messages(snapshot.id, &mut reader.cursor);

        let idle_bytes_max = self.streams.idle_reader_buffer_bytes_max();
        if stop == StopReason::NoCredit && reader.cursor.read_ahead_bytes() > idle_bytes_max {
            reader.drop_read_ahead(snapshot.end_offset);
        }
        // A reader that has just been served will soon want more, so its next entries are read
        // ahead.
        let may_read_ahead = reader.delivered > 0 && reader.cursor.read_ahead_bytes() > 0;
        if stop != StopReason::NotInMemory && !may_read_ahead {
            return false;
        }

        let shared_count = self.streams.read_ahead(
            self.queues,
            self.settings,
            cx,
            snapshot.id,
            self.has_other_readers,
            &mut reader.cursor,
        );
        self.budget.spend(shared_count * SHARED_ENTRY_STEPS);
        stop == StopReason::NotInMemory && shared_count > 0
    }

    /// Counts the messages that retention removed before the cursor reached them.
    fn record_missed_messages(&mut self, stream: QueueId, cursor: &mut Cursor) {
        let missed = std::mem::take(&mut cursor.missed_count);
        if missed > 0 {
            self.monitoring.record_discard(
                self.queues,
                stream,
                DiscardReason::StreamRetention,
                missed,
            );
        }
    }
}

impl Queues {
    fn stream_snapshot(&self, id: QueueId) -> Option<StreamSnapshot> {
        let (queue, stream) = self.stream(id)?;
        Some(StreamSnapshot {
            id,
            name: queue.definition.name.clone(),
            first_offset: stream.first_offset,
            end_offset: queue.stream_end_offset(),
            commit_index_min: stream.last_copy_index,
            last_entry: (stream.last_entry_offset, stream.last_change_index),
        })
    }

    /// Counts `count` messages of a stream as delivered with automatic acknowledgement.
    fn count_auto_acked_deliveries(&mut self, id: QueueId, count: u64) {
        if let Some(queue) = self.by_id.get_mut(&id) {
            queue.counters.delivered += count;
            queue.counters.acknowledged += count;
            queue.delivery_counters.no_ack += count;
        }
        self.counters.delivered += count;
        self.counters.acknowledged += count;
        self.counters.manners.no_ack += count;
    }
}

/// Moves the cursor to the next entry that the filter matches, among the entries in memory.
fn skip_filtered_out_entries(
    cursor: &mut Cursor,
    filter: Option<&StreamFilter>,
    first_offset: u64,
    budget: &mut CpuBudget,
) {
    while let Some(filter) = filter
        && let Some(entry) = cursor
            .peek(first_offset)
            .filter(|entry| !filter.matches(&entry.loaded.message))
    {
        let message = &entry.loaded.message;
        let filtered_bytes = message.notes().len() + message.properties().len();
        budget.spend(VISIT_STEPS + filtered_bytes as u64);
        cursor.next_offset = entry.end_offset;
    }
}

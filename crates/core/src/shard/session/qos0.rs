//! Memory limits for clients that read slowly or not at all.
//!
//! The QoS 0 messages that wait in one session or shared subscription are its *backlog*, and all
//! backlogs share one memory limit. When they exceed it, the longest backlogs lose their oldest
//! messages. A *stalled* backlog, from which nothing is being delivered, loses messages before an
//! *active* one. A small, new backlog is *exempt* and loses none. Time is measured in *batches*,
//! each of which is the commands executed under one hold of the shard's lock.
//!
//! A *QoS 0 group* is a shared subscription whose members receive messages only with QoS 0. Its
//! transient messages count as QoS 0 messages.

use std::collections::BTreeMap;

use menzil_model::fact::{Ranges, RemovalReason};
use menzil_model::{Fact, QueueId, Sequence};

use crate::Log;
use crate::mqtt::{DeliveryFlags, SharedSubscriptionGroup};
use crate::queue::{Queue, QueueItem, sequence_range_ignoring_flags};
use crate::shard::Shard;
use crate::shard::clients::Clients;
use crate::shard::queues::Queues;

/// Memory that a queued message takes in addition to its own bytes, approximately.
pub(super) const ENTRY_OVERHEAD_BYTES: u64 = 256;

/// The most bytes of QoS 0 messages that one enforcement of the limit drops, in addition to the
/// bytes queued since the previous enforcement.
const TRIM_BYTES_MAX: u64 = 4 << 20;

/// A queue of QoS 0 messages counts as stalled if it grows in this many batches of commands without
/// delivering anything.
const STALLED_AFTER_BATCHES: u64 = 3;

/// A queue whose QoS 0 backlog is new and at most this large loses no messages to the memory limit
/// until it counts as stalled. All such backlogs together hold only the messages of a few batches
/// of commands, however many sessions share them.
const NEW_BACKLOG_BYTES_MAX: u64 = 512 << 10;

/// The queued QoS 0 messages of a shard.
#[derive(Debug, Default)]
pub(crate) struct Qos0Backlogs {
    by_queue: BTreeMap<QueueId, Qos0Backlog>,
    /// The total size of the QoS 0 backlogs of all queues.
    bytes: u64,
    pub(super) bytes_max: Option<u64>,
    /// Bytes of QoS 0 messages queued since messages were last dropped to enforce the limit.
    added_bytes: u64,
    /// The number of batches of commands that queued a QoS 0 message; the clock for detecting
    /// stalls.
    batch: u64,
    /// Whether the current batch has queued a QoS 0 message.
    has_queued_in_batch: bool,
    /// Bytes of QoS 0 messages in small, new backlogs, which were not dropped when the memory limit
    /// was last enforced. They do not count against it until another QoS 0 message is queued.
    exempt_bytes: u64,
    /// True while messages are dropped for the QoS 0 memory limit, so that the discard is reported
    /// with that reason.
    pub(crate) is_dropping: bool,
}

#[derive(Debug)]
struct Qos0Backlog {
    /// The size of the queued QoS 0 messages. An upper bound, because expiry and the queue's own
    /// limits remove entries without updating it.
    bytes: u64,
    /// Entries up to and including this sequence are not counted in the size of the QoS 0 backlog.
    starts_after: Sequence,
    /// The last [`delivery_progress_count`] of the queue.
    progress: u64,
    /// The number of the batch of commands in which `progress` last changed.
    progress_batch: u64,
    /// The number of the batch of commands in which the backlog was last empty.
    start_batch: u64,
}

/// The entries that are selected to be dropped from one backlog.
struct DropSelection {
    ranges: Ranges,
    bytes: u64,
    /// Whether any of the entries is durable.
    durable: bool,
}

impl Qos0Backlog {
    /// Selects the oldest droppable entries until they amount to `wanted_bytes`, and moves the
    /// start of the backlog past them.
    fn select_oldest(
        &mut self,
        queue: &Queue,
        wanted_bytes: u64,
        is_qos0_group: bool,
    ) -> DropSelection {
        let mut ranges = Ranges::new();
        let mut bytes = 0;
        let mut durable = false;
        for item in queue.index.ready_items_after(self.starts_after) {
            self.starts_after = item.sequence;
            if !is_droppable_qos0(&item, is_qos0_group) {
                continue;
            }
            let range = sequence_range_ignoring_flags(item.sequence);
            match ranges.last_mut() {
                Some(previous) if previous.last.0 + 1 == range.first.0 => {
                    previous.last = range.last;
                }
                Some(_) | None => ranges.push(range),
            }
            durable |= item.durable;
            bytes += entry_memory_bytes(&item);
            if bytes >= wanted_bytes {
                break;
            }
        }
        DropSelection {
            ranges,
            bytes,
            durable,
        }
    }

    fn record_delivery_progress(&mut self, queue: &Queue, batch: u64) {
        let progress = delivery_progress_count(queue);
        if self.progress != progress {
            self.progress = progress;
            self.progress_batch = batch;
        }
    }
}

impl Qos0Backlogs {
    /// Adds a queued QoS 0 message of `total_bytes` to its queue's backlog size.
    pub(super) fn add(&mut self, queue: &Queue, sequence: Sequence, total_bytes: u64) {
        // The low bits of a sequence hold delivery flags. `starts_after` is just below this entry,
        // whatever its flags are.
        let first = sequence_range_ignoring_flags(sequence).first;
        let starts_after = Sequence(first.0.saturating_sub(1));
        let empty = Qos0Backlog {
            bytes: 0,
            starts_after,
            progress: delivery_progress_count(queue),
            progress_batch: self.batch,
            start_batch: self.batch,
        };
        let backlog = self.by_queue.entry(queue.definition.id).or_insert(empty);
        backlog.record_delivery_progress(queue, self.batch);
        self.has_queued_in_batch = true;
        if backlog.bytes == 0 {
            backlog.starts_after = starts_after;
            backlog.start_batch = self.batch;
        }
        let bytes = total_bytes + ENTRY_OVERHEAD_BYTES;
        backlog.bytes += bytes;
        self.bytes += bytes;
        self.added_bytes += bytes;
    }

    /// Subtracts a QoS 0 entry that left its queue from the queue's backlog size.
    pub(super) fn remove(&mut self, queue: QueueId, item: &QueueItem) {
        if let Some(backlog) = self.by_queue.get_mut(&queue)
            && item.sequence > backlog.starts_after
        {
            let bytes = entry_memory_bytes(item).min(backlog.bytes);
            backlog.bytes -= bytes;
            self.bytes -= bytes;
        }
    }

    /// Whether one more message stays within the memory limit. A single message always does.
    pub(super) fn has_capacity_for(&self, total_bytes: u64) -> bool {
        self.bytes == 0
            || self
                .bytes_max
                .is_none_or(|max| self.bytes + total_bytes + ENTRY_OVERHEAD_BYTES <= max)
    }

    /// Removes the backlog of a deleted queue.
    pub(super) fn remove_queue(&mut self, queue: QueueId) {
        if let Some(backlog) = self.by_queue.remove(&queue) {
            self.bytes -= backlog.bytes;
        }
    }
}

impl Shard {
    /// An upper bound on the memory that queued QoS 0 messages take.
    pub fn qos0_bytes(&self) -> u64 {
        self.sessions.qos0.bytes
    }

    /// Sets the limit for [`Shard::qos0_bytes`], which [`Shard::finish`] enforces.
    pub fn set_qos0_bytes_max(&mut self, bytes_max: u64) {
        self.sessions.qos0.bytes_max = Some(bytes_max);
    }

    /// Drops QoS 0 messages if they exceed their limit.
    #[inline]
    pub(crate) fn enforce_qos0_memory_limit(&mut self, log: &mut dyn Log) {
        let backlogs = &mut self.sessions.qos0;
        if backlogs.has_queued_in_batch {
            backlogs.has_queued_in_batch = false;
            backlogs.batch += 1;
            backlogs.exempt_bytes = 0;
        }
        let bytes = backlogs.bytes.saturating_sub(backlogs.exempt_bytes);
        if let Some(bytes_max) = backlogs.bytes_max.filter(|max| bytes > *max) {
            self.trim_qos0_backlogs(log, bytes_max);
        }
    }

    #[cold]
    fn trim_qos0_backlogs(&mut self, log: &mut dyn Log, bytes_max: u64) {
        let backlogs = &mut self.sessions.qos0;
        let mut active = Vec::new();
        let mut stalled = Vec::new();
        let batch = backlogs.batch;
        let mut exempt_bytes = 0;

        // Correct the size of each backlog, and classify it as exempt, stalled or active.
        backlogs.by_queue.retain(|id, backlog| {
            let Some(queue) = self.queues.by_id.get(id) else {
                return false;
            };
            let queued_bytes =
                queue.ready_size_for_limit() + queue.index.ready_count() * ENTRY_OVERHEAD_BYTES;
            backlog.bytes = backlog.bytes.min(queued_bytes);
            backlog.record_delivery_progress(queue, batch);
            let is_stalled = batch - backlog.progress_batch >= STALLED_AFTER_BATCHES;
            let is_new = batch - backlog.start_batch < STALLED_AFTER_BATCHES;
            if is_new && !is_stalled && backlog.bytes <= NEW_BACKLOG_BYTES_MAX {
                exempt_bytes += backlog.bytes;
            } else if backlog.bytes > 0 {
                if is_stalled {
                    stalled.push((backlog.bytes, *id));
                } else {
                    active.push((backlog.bytes, *id));
                }
            }
            // An empty backlog is kept while it is stalled, so that it does not count as new when
            // it grows again.
            is_stalled || backlog.bytes > 0
        });
        let sum = |sizes: &[(u64, QueueId)]| sizes.iter().map(|(bytes, _)| bytes).sum::<u64>();
        let stalled_bytes = sum(&stalled);
        let bytes = sum(&active) + stalled_bytes;
        backlogs.bytes = bytes + exempt_bytes;
        backlogs.exempt_bytes = exempt_bytes;
        let dropped_max = std::mem::take(&mut backlogs.added_bytes) + TRIM_BYTES_MAX;

        // Aim below the limit, so that the next message does not trigger dropping again.
        let target_bytes = bytes_max - (bytes_max / 16).min(TRIM_BYTES_MAX);
        let allowed_bytes = target_bytes.max(bytes.saturating_sub(dropped_max));
        // Reserve up to a quarter of the QoS 0 memory for stalled clients, so that a client that
        // only pauses does not lose everything to one that reads slowly.
        let reserved = stalled_bytes.min(allowed_bytes / 4);
        let unused = self.trim_backlogs_to_fair_share(log, active, allowed_bytes - reserved);
        self.trim_backlogs_to_fair_share(log, stalled, reserved + unused);
    }

    /// Shortens QoS 0 backlogs to fit in `allowed_bytes`. `sizes` has the size and queue of each.
    /// From the shortest backlog up, each keeps at most an equal share of what remains. Returns the
    /// bytes left unused.
    fn trim_backlogs_to_fair_share(
        &mut self,
        log: &mut dyn Log,
        mut sizes: Vec<(u64, QueueId)>,
        mut allowed_bytes: u64,
    ) -> u64 {
        sizes.sort_unstable();
        let mut remaining = sizes.len() as u64;
        for (bytes, id) in sizes {
            let bytes_to_keep = bytes.min(allowed_bytes / remaining);
            allowed_bytes -= bytes_to_keep;
            remaining -= 1;
            if bytes_to_keep < bytes {
                self.drop_oldest_qos0(log, id, bytes - bytes_to_keep);
            }
        }
        allowed_bytes
    }

    fn drop_oldest_qos0(&mut self, log: &mut dyn Log, id: QueueId, wanted_bytes: u64) {
        let is_qos0_group = self
            .sessions
            .shared_subscription_of(&self.queues, id)
            .is_some_and(SharedSubscriptionGroup::is_connected_and_all_qos0);
        let backlogs = &mut self.sessions.qos0;
        let Some(queue) = self.queues.by_id.get(&id) else {
            return;
        };
        let Some(backlog) = backlogs.by_queue.get_mut(&id) else {
            return;
        };

        let DropSelection {
            ranges,
            bytes,
            durable,
        } = backlog.select_oldest(queue, wanted_bytes, is_qos0_group);

        // If there were too few entries, the whole backlog is gone, whatever its estimated size.
        let freed = if bytes < wanted_bytes {
            backlog.bytes
        } else {
            bytes.min(backlog.bytes)
        };
        backlog.bytes -= freed;
        backlogs.bytes -= freed;
        if ranges.is_empty() {
            return;
        }

        let fact = Fact::Settled {
            queue: id,
            ranges,
            why: RemovalReason::Overflow,
        };
        self.sessions.qos0.is_dropping = true;
        self.journal_without_fsync(log, fact, durable);
        self.sessions.qos0.is_dropping = false;
        if self.queues.can_deliver_head(&self.clients, id) {
            // The queue may have a new first entry, so another attempt to deliver is scheduled.
            self.dead_letter_state.defer_queue_work(id);
        }
    }
}

impl Queues {
    /// Whether the queue may be able to deliver now. False only for a session whose client is
    /// offline or has no delivery credit.
    fn can_deliver_head(&self, clients: &Clients, id: QueueId) -> bool {
        let session = self.by_id.get(&id).and_then(|queue| queue.role.session());
        session.is_none_or(|session| {
            session
                .connection
                .is_some_and(|client| clients.session_has_credit(&client))
        })
    }
}

/// Whether the QoS 0 memory limit may drop the entry, because it can only be delivered with QoS 0.
/// Retained messages are exempt: they are on disk, and are queued a few at a time.
pub(super) fn is_droppable_qos0(item: &QueueItem, is_qos0_group: bool) -> bool {
    let flags = DeliveryFlags::from_sequence(item.sequence);
    let is_retained = flags.retain && item.is_journaled();
    let is_qos0 = flags.qos == 0 || (is_qos0_group && !item.durable);
    is_qos0 && !is_retained
}

/// A number that changes whenever a session or shared subscription delivers a message.
fn delivery_progress_count(queue: &Queue) -> u64 {
    queue.counters.delivered + queue.counters.acknowledged
}

fn entry_memory_bytes(item: &QueueItem) -> u64 {
    item.extent.total_bytes + ENTRY_OVERHEAD_BYTES
}

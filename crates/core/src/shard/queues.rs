//! All queues of a shard, with the memory of their messages and the work that is pending on them.
//!
//! `fetch` moves messages between disk and memory, `length_limit` trims queues after a requeue, and
//! `age` records when entries arrive.
//!
//! An *entry* is a message's place in a queue. An exchange can *retain* messages in an internal
//! queue, and a *replay* copies those messages to the queue of a new binding.

pub(crate) mod age;
pub(crate) mod fetch;
pub(crate) mod length_limit;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use menzil_model::fact::Entry;
use menzil_model::{Message, QueueId, Sequence};

use self::length_limit::OverLimitQueues;
use super::ShardSettings;
use super::timers::ExpiryBatch;
use crate::delivery::{Delivery, SettleBatch};
use crate::memory::{IndexMemoryBudget, MessagePool, SlotIndex};
use crate::queue::{JournalReferencesToRelease, MessageMemory, Queue, QueueItem, QueueTable};
use crate::statistics::Counters;

/// A queue's id with its slot in the [`QueueTable`], which makes a lookup cheaper.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueRef {
    pub(crate) id: QueueId,
    pub(crate) slot: SlotIndex,
}

impl Delivery {
    /// Returns a reference to the queue that the delivery came from.
    #[inline]
    pub(crate) fn queue_ref(&self) -> QueueRef {
        QueueRef {
            id: self.queue,
            slot: self.queue_slot,
        }
    }
}

impl QueueTable {
    /// Returns a reference to the queue, if it exists.
    #[inline]
    pub(crate) fn ref_of(&self, id: QueueId) -> Option<QueueRef> {
        let slot = self.slot_of(&id)?;
        Some(QueueRef { id, slot })
    }

    #[inline]
    pub(crate) fn get_by_ref(&self, queue: QueueRef) -> Option<&Queue> {
        self.get_by_slot(queue.slot, queue.id)
    }

    #[inline]
    pub(crate) fn get_by_ref_mut(&mut self, queue: QueueRef) -> Option<&mut Queue> {
        self.get_by_slot_mut(queue.slot, queue.id)
    }
}

/// The queues of a shard, and the state that they share.
#[derive(Debug)]
pub(crate) struct Queues {
    pub(crate) by_id: QueueTable,
    /// The accounting of the memory that queued messages use.
    pub(crate) content_memory: MessageMemory,
    /// The references to journal records that removed entries held, until the journal is told to
    /// release them.
    pub(crate) pending_releases: JournalReferencesToRelease,
    /// The memory limit that the encoded entries of all queues share.
    pub(crate) page_budget: Arc<IndexMemoryBudget>,
    /// Message allocations that are kept for reuse.
    pub(crate) message_pool: MessagePool,
    /// Acknowledgements and similar changes that are applied but not yet written to the journal.
    pub(crate) settle_batch: SettleBatch,
    /// Queues to process because their entries, consumers or deadlines changed in this call.
    pub(crate) scheduled_queues: VecDeque<(QueueId, SlotIndex)>,
    /// The queues that have grown, and whose limits the next `Shard::finish` enforces. Each is a
    /// stream, or an exchange's internal queue of retained or delayed messages.
    pub(crate) grown_queues: Vec<QueueId>,
    /// Messages that exchanges newly retained while a replay to a new binding was in progress.
    pub(crate) newly_retained: Vec<NewlyRetainedMessage>,
    /// The next deadline of each queue that has one, in order of time.
    pub(crate) timers: BTreeSet<(u64, QueueId)>,
    pub(crate) over_limit: OverLimitQueues,
    /// The queues that have had many waiting retries, or a refused dead letter, since they were last measured.
    pub(crate) retrying: BTreeSet<QueueId>,
    /// How many expired messages may wait in a queue that has no limit of its own, or `u64::MAX`.
    pub(crate) expired_count_max: u64,
    pub(crate) expiry_batch: ExpiryBatch,
    /// The unacknowledged deliveries at which a queue's consumers are suspended, or `u64::MAX`.
    pub(crate) suspension_count: u64,
    /// The shared subscriptions with `max-unacked` that have removed an entry before its delivery was
    /// acknowledged, by the member's session and its entry.
    pub(crate) removed_deliveries: BTreeMap<(QueueId, Sequence), QueueId>,
    pub(crate) counters: Counters,
    /// Whether the shard is the leader of its cluster replicas; see `Shard::set_replicated`.
    pub(crate) is_replicated: bool,
    /// Whether quorum queues order their messages by priority.
    pub(crate) has_quorum_priorities: bool,
    /// The feature level of the cluster, which limits the arguments of new objects.
    pub(crate) feature_level: u32,
    /// Whether a message has been queued that is not in the journal, so that the next leader would
    /// lack it. The value is exact only if the shard is replicated.
    pub(crate) has_transient_messages: bool,
    /// Whether the current publish was resent after a change of leader. Unless the message is
    /// stored, the previous leader may already have delivered it.
    pub(crate) is_resent_publish: bool,
    /// See `Shard::set_commits_stalled`.
    pub(crate) have_commits_stalled: bool,
    /// The arrival time that new entries get, in seconds since 1970, or 0 if it is unknown.
    pub(crate) arrival_second: u32,
}

impl Queues {
    pub(crate) fn new(settings: &ShardSettings) -> Self {
        let content_memory = MessageMemory::new(settings.content_bytes_max);
        let page_budget =
            IndexMemoryBudget::new(settings.scratch.clone(), settings.index_bytes_max);
        Self {
            by_id: QueueTable::new(settings.index_page_entries, Arc::clone(&page_budget)),
            content_memory,
            pending_releases: JournalReferencesToRelease::default(),
            page_budget,
            message_pool: MessagePool::default(),
            settle_batch: SettleBatch::default(),
            scheduled_queues: VecDeque::new(),
            grown_queues: Vec::new(),
            newly_retained: Vec::new(),
            timers: BTreeSet::new(),
            retrying: BTreeSet::new(),
            expired_count_max: u64::MAX,
            expiry_batch: ExpiryBatch::new(),
            suspension_count: u64::MAX,
            over_limit: OverLimitQueues::default(),
            removed_deliveries: BTreeMap::new(),
            counters: Counters::default(),
            is_replicated: false,
            has_quorum_priorities: true,
            feature_level: crate::feature_level::UNRESTRICTED,
            has_transient_messages: false,
            is_resent_publish: false,
            have_commits_stalled: false,
            arrival_second: 0,
        }
    }

    /// Schedules a queue for processing at the end of the current call into the shard.
    pub(super) fn schedule_queue(&mut self, queue: QueueId) {
        if let Some(slot) = self.by_id.slot_of(&queue) {
            self.schedule_queue_at_slot(queue, slot);
        }
    }

    /// Schedules a queue if it has a delivery control, whose state has changed.
    pub(super) fn schedule_if_controlled(&mut self, id: QueueId) {
        if self.by_id.get(&id).is_some_and(Queue::has_controls) {
            self.schedule_queue(id);
        }
    }

    /// Schedules the queue that is about to get this entry, unless it is a session that stays dormant.
    pub(super) fn schedule_queue_of_new_entry(&mut self, now: u64, entry: &Entry) {
        let Some(slot) = self.by_id.slot_of(&entry.queue) else {
            return;
        };
        let session = self.by_id.offline_dormant(slot, entry.queue);
        if !session.is_some_and(|session| session.stays_dormant_with(entry, now)) {
            self.schedule_queue_at_slot(entry.queue, slot);
        }
    }

    /// Like `Queues::schedule_queue`, for a queue whose slot is known.
    pub(super) fn schedule_queue_at_slot(&mut self, queue: QueueId, slot: SlotIndex) {
        // Only an immediate repetition is skipped. Processing a queue twice is harmless.
        if self.scheduled_queues.back() != Some(&(queue, slot)) {
            self.scheduled_queues.push_back((queue, slot));
        }
    }
}

/// A message that an exchange retained while a replay from that exchange was in progress.
#[derive(Debug)]
pub(crate) struct NewlyRetainedMessage {
    /// The exchange's internal queue of retained messages.
    pub(crate) store: QueueId,
    pub(crate) item: QueueItem,
    pub(crate) message: Arc<Message>,
}

//! Enforces length limits after a requeue. The oldest entries are dropped, a bounded number per
//! call, before the queue delivers again. Expired entries are removed first, so they do not count
//! against the limit. New publishes are checked when they are enqueued.
//!
//! A *call* is one call into the shard, whose work is limited so that it does not hold the shard's
//! lock for long. Unfinished queues continue in the next call, through a list that is shared with
//! dead-lettering (`defer_queue_work`).

use std::collections::BTreeMap;

use menzil_model::fact::RemovalReason;
use menzil_model::{Fact, QueueId};

use super::QueueRef;
use crate::api::Context;
use crate::memory::SlotIndex;
use crate::queue::{PendingDeadLetters, Queue};
use crate::shard::declare::policy::DROPS_PER_CALL_MAX;
use crate::shard::publish::PendingEntries;
use crate::shard::{Queues, Shard};

/// The maximum number of deliveries requeued in one call.
pub(crate) const REQUEUES_PER_CALL: usize = 2048;

/// The state of a queue whose limit is being enforced after a requeue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LengthLimitState {
    /// Deliveries are suspended: the queue is over its limit, or requeueing is still in progress.
    Suspended,
    /// The queue is within its limit again. Waiting `basic.get` requests resume when it is next
    /// processed.
    Trimmed,
}

/// Queues that are over their length limit, or were earlier in the current call into the shard.
#[derive(Debug, Default)]
pub(crate) struct OverLimitQueues {
    queues: BTreeMap<QueueId, LengthLimitState>,
    /// How many more entries the current call into the shard may drop for length limits.
    drops_left: usize,
    /// How many more deliveries the current call into the shard may requeue.
    requeues_left: usize,
}

impl OverLimitQueues {
    /// Resets the number of drops and requeues allowed, for a new call into the shard.
    pub(crate) fn reset_work_budget(&mut self) {
        self.drops_left = DROPS_PER_CALL_MAX;
        self.requeues_left = REQUEUES_PER_CALL;
    }

    /// Counts one requeue against the limit for this call into the shard. Returns false if the
    /// limit is reached.
    pub(crate) fn try_spend_requeue_budget(&mut self) -> bool {
        if self.requeues_left == 0 {
            return false;
        }
        self.requeues_left -= 1;
        true
    }

    /// Suspends the queue's deliveries until [`Shard::trim_to_length_limit`] completes.
    pub(crate) fn suspend_deliveries(&mut self, id: QueueId) {
        self.queues.insert(id, LengthLimitState::Suspended);
    }

    /// Returns the queues whose deliveries are, or just were, suspended by a length limit.
    pub(crate) fn suspended_queues(&self) -> Vec<QueueId> {
        self.queues.keys().copied().collect()
    }

    pub(crate) fn is_suspended(&self, id: QueueId) -> bool {
        !self.queues.is_empty() && self.queues.get(&id) == Some(&LengthLimitState::Suspended)
    }

    /// Whether the queue's deliveries are suspended, or have not yet resumed after its excess
    /// entries were removed.
    #[inline]
    pub(crate) fn has_not_resumed_deliveries(&self, id: QueueId) -> bool {
        !self.queues.is_empty() && self.queues.contains_key(&id)
    }

    /// Stops tracking a queue that was deleted or has resumed.
    pub(crate) fn forget_queue(&mut self, id: QueueId) {
        self.queues.remove(&id);
    }
}

impl Shard {
    /// Continues requeueing, then removes a batch of excess entries from the head of the queue.
    /// Returns false if work remains for later.
    pub(crate) fn trim_to_length_limit(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        slot: SlotIndex,
    ) -> bool {
        if !self.queues.over_limit.is_suspended(id) {
            return true;
        }
        if !self
            .queues
            .continue_deferred_requeues(&mut self.monitoring, id, slot)
        {
            self.dead_letter_state.defer_queue_work(id);
            return false;
        }

        self.expire_due_entries(cx, id);
        let Some(queue) = self.queues.by_id.get_by_slot(slot, id) else {
            return true;
        };
        if queue.has_dead_letter_exchange() {
            self.queues.dead_letter_excess_entries(id, slot);
        } else {
            let before = queue.index.ready_count();
            self.drop_overflow(cx, id, self.queues.over_limit.drops_left);
            let queue = self.queues.by_id.get_by_slot(slot, id);
            let after = queue.map_or(0, |queue| queue.index.ready_count());
            let dropped = usize::try_from(before - after).unwrap_or(usize::MAX);
            self.queues.over_limit.drops_left =
                self.queues.over_limit.drops_left.saturating_sub(dropped);
        }

        let queue = self.queues.by_id.get_by_slot(slot, id);
        let is_done = queue.is_none_or(|queue| !queue.needs_trim_to_length_limit());
        // A queue that dead-letters needs no deferral here, because moving its dead letters
        // schedules it again.
        if is_done {
            self.queues
                .over_limit
                .queues
                .insert(id, LengthLimitState::Trimmed);
        } else if !self.queues.has_dead_letter_exchange(QueueRef { id, slot }) {
            self.dead_letter_state.defer_queue_work(id);
        }
        is_done
    }

    /// Makes the next call of [`Shard::expire`] begin to drop what exceeds the queue's limit.
    pub(crate) fn trim_later(&mut self, id: QueueId) {
        if self.queues.by_id.inspect(id, Queue::has_excess_to_drop) == Some(true) {
            self.queues.over_limit.suspend_deliveries(id);
            self.dead_letter_state.defer_queue_work(id);
        }
    }

    /// Drops up to `drops_max` entries that exceed the queue's limit.
    pub(crate) fn drop_overflow(&mut self, cx: &mut Context<'_>, queue: QueueId, drops_max: usize) {
        if let Some((ranges, durable)) = self.queues.find_overflow_entries(
            &self.clients,
            queue,
            &PendingEntries::default(),
            drops_max,
        ) {
            let fact = Fact::Settled {
                queue,
                ranges,
                why: RemovalReason::Overflow,
            };
            self.journal_and_apply(cx, fact, durable);
        }
    }
}

impl Queues {
    /// Suspends the queue's deliveries if requeued entries have pushed it over its limit.
    pub(crate) fn suspend_if_over_limit(&mut self, id: QueueId, slot: SlotIndex) {
        let queue = self.by_id.get_by_slot(slot, id);
        if queue.is_some_and(Queue::has_excess_to_drop) {
            self.over_limit.suspend_deliveries(id);
        }
    }
}

impl Queue {
    /// Whether this is a `drop-head` queue that is over its limit even if nothing is added.
    #[inline]
    fn has_excess_to_drop(&self) -> bool {
        self.drops_head_on_overflow() && self.would_exceed_length_limit(0, 0)
    }

    /// Whether the queue is over its limit and can be trimmed. Trimming is impossible while the
    /// queue has its maximum of pending dead letters and a full target queue refuses them.
    fn needs_trim_to_length_limit(&self) -> bool {
        if !self.has_excess_to_drop() {
            return false;
        }
        let is_blocked = self.has_dead_letter_exchange()
            && self
                .pending_dead_letters
                .as_deref()
                .is_some_and(PendingDeadLetters::is_blocked_by_full_targets);
        !is_blocked
    }
}

//! Enforces length limits after a requeue. The oldest entries are dropped, a bounded number per
//! call, before the queue delivers again. Expired entries are removed first, so they do not count
//! against the limit. New publishes are checked when they are enqueued.

use std::collections::BTreeMap;

use menzil_model::fact::Why;
use menzil_model::{Fact, QueueId};

use super::Shard;
use super::policy::DROPPED_AT_ONCE;
use super::publish::Pending;
use crate::api::Context;
use crate::memory::Place;
use crate::queue::{Dying, Queue};

/// The maximum number of deliveries requeued in one call.
const RETURNED_AT_ONCE: usize = 2048;

/// The state of a queue whose limit is being enforced after a requeue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Over {
    /// Deliveries are suspended: the queue is over its limit, or requeueing is still in progress.
    Limit,
    /// The queue is within its limit again. Parked gets resume when it is next processed.
    NoMore,
}

/// Queues that are over their limit, or were earlier in this call.
#[derive(Debug, Default)]
pub(super) struct OverLimit {
    queues: BTreeMap<QueueId, Over>,
    /// The entries that this call may still drop.
    drops: usize,
    /// The deliveries that this call may still requeue.
    returns: usize,
}

impl OverLimit {
    /// Resets the budgets for a new call into the shard.
    pub(super) fn allow(&mut self) {
        self.drops = DROPPED_AT_ONCE;
        self.returns = RETURNED_AT_ONCE;
    }

    /// Charges one requeue to the budget. Returns false if the budget is used up.
    pub(super) fn take_return(&mut self) -> bool {
        let left = self.returns.checked_sub(1);
        self.returns = left.unwrap_or_default();
        left.is_some()
    }

    /// Suspends the queue's deliveries until [`Shard::trim`] completes.
    pub(super) fn suspend(&mut self, id: QueueId) {
        self.queues.insert(id, Over::Limit);
    }

    /// Returns the queues that are suspended, or were earlier in this call.
    pub(super) fn suspended(&self) -> Vec<QueueId> {
        self.queues.keys().copied().collect()
    }

    /// Whether the queue's deliveries are suspended.
    pub(super) fn has(&self, id: QueueId) -> bool {
        !self.queues.is_empty() && self.queues.get(&id) == Some(&Over::Limit)
    }

    /// Whether the queue is suspended, or was trimmed for an incoming message and not yet resumed.
    pub(super) fn knows(&self, id: QueueId) -> bool {
        !self.queues.is_empty() && self.queues.contains_key(&id)
    }

    /// Stops tracking a queue that was deleted or has resumed.
    pub(super) fn forget(&mut self, id: QueueId) {
        self.queues.remove(&id);
    }
}

impl Shard {
    /// Suspends the queue's deliveries if requeued entries have pushed it over its limit.
    pub(super) fn note_over(&mut self, id: QueueId, place: Place) {
        let queue = self.queues.at(place, id);
        if queue.is_some_and(|queue| queue.sheds() && queue.is_over(0, 0)) {
            self.over.suspend(id);
        }
    }

    /// Continues requeueing, then removes a batch of excess entries from the head of the queue.
    /// Returns false if work remains for later.
    pub(super) fn trim(&mut self, cx: &mut Context<'_>, id: QueueId, place: Place) -> bool {
        if !self.over.has(id) {
            return true;
        }
        if !self.return_slice(id, place) {
            self.resume_next_turn(id);
            return false;
        }
        self.expire_now(cx, id);
        let Some(queue) = self.queues.at(place, id) else {
            return true;
        };
        if queue.dead_letters() {
            self.shed(id, place);
        } else {
            let before = queue.index.ready_count();
            self.drop_over(cx, id, self.over.drops);
            let queue = self.queues.at(place, id);
            let left = queue.map_or(0, |queue| queue.index.ready_count());
            let dropped = usize::try_from(before - left).unwrap_or(usize::MAX);
            self.over.drops = self.over.drops.saturating_sub(dropped);
        }
        let queue = self.queues.at(place, id);
        let is_done = queue.is_none_or(|queue| !queue.is_to_be_trimmed());
        if is_done {
            self.over.queues.insert(id, Over::NoMore);
        } else if !self.dead_letters((id, place)) {
            self.resume_next_turn(id);
        }
        is_done
    }

    /// Drops up to `at_once` entries that exceed the queue's limit.
    pub(super) fn drop_over(&mut self, cx: &mut Context<'_>, queue: QueueId, at_once: usize) {
        if let Some((ranges, durable)) = self.overflow(queue, &Pending::default(), at_once) {
            let fact = Fact::Settled {
                queue,
                ranges,
                why: Why::Overflow,
            };
            self.record(cx, fact, durable);
        }
    }
}

impl Queue {
    /// Whether the queue is over its limit and can be trimmed. It cannot be while its pending dead
    /// letters are at their limit and blocked by a queue that refuses them.
    fn is_to_be_trimmed(&self) -> bool {
        let waits = |queue: &Self| {
            let dying = queue.dying.as_deref();
            dying.is_some_and(Dying::is_stuck)
        };
        self.sheds() && self.is_over(0, 0) && !(self.dead_letters() && waits(self))
    }
}

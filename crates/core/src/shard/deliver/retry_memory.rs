//! Keeps the messages that consumers have returned, and that now wait, from using up the node's space.
//!
//! *Waiting retries* are the entries that wait for a retry delay or for a dead-letter target. They are not
//! paged, so a worker that returns every message would move a whole backlog into memory. Each checkpoint lists
//! them too. While memory or disk space is short, a queue with too many of them is limited to about the
//! number that it has. It then delivers or expires a message only for each one that stops waiting.
//!
//! Invariant: `Queues::retrying` includes every queue that has such a limit.

use menzil_model::QueueId;

use crate::api::{Context, Effects, Log};
use crate::queue::Queue;
use crate::shard::queues::length_limit::REQUEUES_PER_CALL;
use crate::shard::{Queues, Shard};

/// A queue with fewer waiting retries is neither measured nor limited.
pub(crate) const RETRY_COUNT_MIN: u64 = 100;

impl Shard {
    /// Returns the number of waiting retries of each queue that has had many.
    #[doc(hidden)]
    pub fn count_waiting_retries(&self) -> impl Iterator<Item = u64> {
        let queues = &self.queues;
        queues
            .retrying
            .iter()
            .map(|id| queues.by_id.get(id).map_or(0, waiting_count))
    }

    /// Limits the queues with more than `count_max` waiting retries, and removes the limits of all others.
    #[doc(hidden)]
    pub fn limit_retries(
        &mut self,
        now: u64,
        count_max: u64,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        for id in std::mem::take(&mut self.queues.retrying) {
            let Some(queue) = self.queues.by_id.get_mut(&id) else {
                continue;
            };
            let count = waiting_count(queue);
            let was_limited = queue.retry_count_max().is_some();
            let is_limited = count > count_max.max(RETRY_COUNT_MIN);
            if is_limited != was_limited {
                let limit = count + held_count(queue);
                queue.set_retry_count_max(is_limited.then_some(limit));
                // A cached route records whether its queues allow the fast path.
                self.topology.invalidate_routes();
            }
            let limit = queue.retry_count_max();
            if let Some(dead_letters) = &mut queue.pending_dead_letters {
                dead_letters.set_count_max(limit);
            }
            if was_limited {
                // Dead letters that have left may have made room.
                self.queues.schedule_queue(id);
            }
            if count >= RETRY_COUNT_MIN {
                self.queues.retrying.insert(id);
            }
        }
        self.process_pending_work(&mut Context { now, log, effects });
    }
}

impl Queues {
    /// Has a recovered queue measured, so that a restart does not let its waiting retries grow again.
    pub(crate) fn watch_retries(&mut self, id: QueueId) {
        if self.by_id.get(&id).map_or(0, waiting_count) >= RETRY_COUNT_MIN {
            self.retrying.insert(id);
        }
    }
}

fn waiting_count(queue: &Queue) -> u64 {
    queue.index.delayed_count() + queue.pending_dead_letter_count()
}

/// Returns how many unacknowledged deliveries may still get their delay. That covers workers with a usual
/// prefetch limit.
fn held_count(queue: &Queue) -> u64 {
    let unsettled_count = queue.index.unsettled_count();
    unsettled_count
        .saturating_sub(queue.pending_dead_letter_count())
        .min(REQUEUES_PER_CALL as u64)
}

//! Keeps the messages that consumers have returned, and that now wait, from using up the node's memory.
//!
//! *Waiting retries* are the entries that wait for a retry delay or for a dead-letter target. They are not
//! paged, so a worker that returns every message would move a whole backlog into memory. While memory is
//! short, a queue with too many of them gets a [`RetryLimit`] at about the number that it has. It then
//! delivers or expires a message only for each one that stops waiting.
//!
//! Invariant: `Queues::retrying` includes every queue that has such a limit.

use menzil_model::QueueId;

use crate::api::{Context, Effects, Log};
use crate::queue::Queue;
use crate::queue::retry_limit::RetryLimit;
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

    /// Calls [`Shard::set_retry_limits`], and then delivers what the limits allow.
    #[doc(hidden)]
    pub fn limit_retries(
        &mut self,
        now: u64,
        count_max: u64,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        self.set_retry_limits(now, count_max);
        self.process_pending_work(&mut Context { now, log, effects });
    }

    /// Limits the queues with more than `count_max` waiting retries, and removes the limits of all others.
    #[doc(hidden)]
    pub fn set_retry_limits(&mut self, now: u64, count_max: u64) {
        for id in std::mem::take(&mut self.queues.retrying) {
            let Some(queue) = self.queues.by_id.get_mut(&id) else {
                continue;
            };
            let count = waiting_count(queue);
            let previous = queue.retry_limit();
            let limit = (count > count_max.max(RETRY_COUNT_MIN)).then(|| match previous {
                Some(limit) => limit.reviewed(count, now),
                None => RetryLimit::new(count, held_count(queue), now),
            });
            queue.set_retry_limit(limit);
            if limit.is_some() != previous.is_some() {
                // A cached route records whether its queues allow the fast path.
                self.topology.invalidate_routes();
            }
            if previous.is_some() {
                // There may be room again.
                self.queues.schedule_queue(id);
            }
            if count >= RETRY_COUNT_MIN {
                self.queues.retrying.insert(id);
            }
        }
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

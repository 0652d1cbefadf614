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

/// A queue with fewer waiting retries keeps delivering.
pub(super) const RETRY_COUNT_MIN: u64 = 100;
/// Messages can expire in thousands of queues at once, so a shortage leaves each room for only this many.
const EXPIRED_COUNT_MIN: u64 = 16;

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
        let expired_max = count_max.max(EXPIRED_COUNT_MIN);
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
            if let Some(dead_letters) = &mut queue.pending_dead_letters {
                dead_letters.set_count_max(limit.map_or(expired_max, |limit| limit.count_max));
            }
            if limit.is_some() != previous.is_some() {
                // A cached route records whether its queues allow the fast path.
                self.topology.invalidate_routes();
            }
            if previous.is_some() {
                // There may be room again.
                self.queues.schedule_queue(id);
            }
            self.queues.watch_retries(id);
        }
        // The node removes limits only from a shard that has such queues.
        self.queues.expired_count_max = if self.queues.retrying.is_empty() {
            u64::MAX
        } else {
            expired_max
        };
    }
}

impl Queues {
    /// Has a queue measured if it has many waiting retries or any dead letters.
    pub(crate) fn watch_retries(&mut self, id: QueueId) {
        let is_watched = |queue: &Queue| {
            queue.pending_dead_letter_count() > 0 || waiting_count(queue) >= RETRY_COUNT_MIN
        };
        if self.by_id.get(&id).is_some_and(is_watched) {
            self.retrying.insert(id);
        }
    }

    /// Forgets a deleted queue. The node removes limits only from a shard that has watched queues.
    pub(crate) fn stop_watching_retries(&mut self, id: QueueId) {
        if self.retrying.remove(&id) && self.retrying.is_empty() {
            self.expired_count_max = u64::MAX;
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

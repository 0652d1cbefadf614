//! Keeps the messages that wait for a delayed retry from using up the node's memory.
//!
//! Such entries are not paged, so a worker that returns every message would move a whole backlog into
//! memory. While memory is short, a queue with too many of them delivers only messages that it has
//! delivered before.
//!
//! Invariant: `Queues::retrying` includes every queue that withholds its new messages.

use crate::api::{Context, Effects, Log};
use crate::shard::Shard;

/// A queue with fewer waiting retries is neither measured nor limited.
pub(super) const RETRY_COUNT_MIN: u64 = 100;

impl Shard {
    /// Returns the number of waiting retries of each queue that has had many.
    #[doc(hidden)]
    pub fn count_waiting_retries(&self) -> impl Iterator<Item = u64> {
        let queues = &self.queues;
        queues.retrying.iter().map(|id| {
            let queue = queues.by_id.get(id);
            queue.map_or(0, |queue| queue.index.delayed_count())
        })
    }

    /// Makes the queues with more than `count_max` waiting retries withhold their new messages, and
    /// lets all others deliver them.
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
            let count = queue.index.delayed_count();
            if queue.set_withholds_new(count > count_max.max(RETRY_COUNT_MIN)) {
                // A cached route records whether its queues allow the fast path.
                self.topology.invalidate_routes();
                self.queues.schedule_queue(id);
            }
            if count >= RETRY_COUNT_MIN {
                self.queues.retrying.insert(id);
            }
        }
        self.process_pending_work(&mut Context { now, log, effects });
    }
}

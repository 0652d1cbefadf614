//! Lets a queue that deletes itself first move the dead letters that it has accepted.
//!
//! A consumer can reject a message and disconnect before that message has been read from disk. An exclusive or
//! auto-delete queue then remains until each such dead letter has been tried once. It discards those that must
//! wait longer, because its name would otherwise stay in use.

use menzil_model::QueueId;

use crate::api::Context;
use crate::shard::replication::resume::PENDING_OWNER;
use crate::shard::{DiscardReason, Shard};

impl Shard {
    /// Returns true if the queue is deleted later, by [`Self::finish_deferred_deletion`].
    pub(crate) fn try_defer_deletion(&mut self, id: QueueId) -> bool {
        let Some(queue) = self.queues.by_id.get_mut(&id) else {
            return false;
        };
        let Some(pending_letters) = queue.pending_dead_letters.as_deref() else {
            return false;
        };
        let end_number = pending_letters.end_number();
        if !pending_letters.can_try_any_before(end_number)
            || !queue.consumers.has_no_consumers()
            || queue.role.shared_subscription_filter().is_some()
        {
            return false;
        }
        if queue.definition.exclusive {
            queue.owner.get_or_insert(PENDING_OWNER);
        }
        self.dead_letter_state.ending_queues.insert(id, end_number);
        self.queues.schedule_queue(id);
        true
    }

    /// Deletes the queue if its deletion was deferred and its dead letters have been tried. A new consumer
    /// keeps an auto-delete queue.
    #[inline]
    pub(crate) fn finish_deferred_deletion(&mut self, cx: &mut Context<'_>, id: QueueId) {
        let Some(&end_number) = self.dead_letter_state.ending_queues.get(&id) else {
            return;
        };
        let Some(queue) = self.queues.by_id.get(&id) else {
            return;
        };
        let pending_letters = queue.pending_dead_letters.as_deref();
        if !queue.consumers.has_no_consumers() {
            self.dead_letter_state.ending_queues.remove(&id);
        } else if !pending_letters.is_some_and(|letters| letters.can_try_any_before(end_number)) {
            self.delete_queue_now(cx, id);
        }
    }

    /// Reports the dead letters that are deleted with their queue.
    pub(crate) fn discard_dead_letters(&mut self, id: QueueId) {
        self.dead_letter_state.ending_queues.remove(&id);
        let queue = self.queues.by_id.get(&id);
        let count = queue.map_or(0, |queue| queue.pending_dead_letter_count());
        if count > 0 {
            self.queues.counters.dead_letters_dropped += count;
            self.monitoring.record_discard(
                &self.queues,
                id,
                DiscardReason::DeadLetterDeleted,
                count,
            );
        }
    }
}

//! The work that queues do at the end of a command: delivering, expiring and dead-lettering.
//!
//! A command *schedules* the queues that it affects, and they are processed here before the call
//! into the shard returns. An *entry* is a message's place in a queue.

use menzil_model::QueueId;

use super::Shard;
use crate::api::Context;
use crate::memory::SlotIndex;

impl Shard {
    /// Processes the scheduled queues: delivers, expires and dead-letters until no work is due.
    #[inline]
    pub(super) fn process_pending_work(&mut self, cx: &mut Context<'_>) {
        self.queues.over_limit.reset_work_budget();
        self.dead_letter_state.reset_work_budget();
        // Usually there is no work: a message delivered on the fast path schedules no queue.
        let has_work = !self.queues.scheduled_queues.is_empty()
            || !self.queues.newly_retained.is_empty()
            || self.sessions.has_pending_disconnects()
            || self.dead_letter_state.has_pending_work();
        if has_work {
            self.replay_matcher().match_newly_retained_messages(cx);
            self.process_scheduled_queues(cx);
        }
    }

    /// Processes queues until none is scheduled. Disconnecting a session or dead-lettering a
    /// refused publish can schedule further queues, hence the outer loop.
    pub(super) fn process_scheduled_queues(&mut self, cx: &mut Context<'_>) {
        loop {
            while let Some((id, slot)) = self.queues.scheduled_queues.pop_front() {
                self.process_queue(cx, id, slot);
                if self.links.has_waiting_links() {
                    self.notify_waiting_links(cx, id);
                }
            }
            self.disconnect_sessions_over_limit(cx);
            let has_dead_lettered = self.dead_letter_refused_publish(cx);
            if !has_dead_lettered && self.queues.scheduled_queues.is_empty() {
                return;
            }
        }
    }

    /// Does a queue's pending work: enforces its limits, delivers, and expires entries.
    fn process_queue(&mut self, cx: &mut Context<'_>, id: QueueId, slot: SlotIndex) {
        self.queues.end_retry_delays(cx.now, id, slot);
        // A queue that is over its length limit delivers again once it has been trimmed.
        if self.queues.over_limit.has_not_resumed_deliveries(id)
            && self.trim_to_length_limit(cx, id, slot)
        {
            self.queues.over_limit.forget_queue(id);
            self.resume_blocked_basic_gets(cx, id);
        }

        // The queue may deliver to AMQP consumers, to the members of an MQTT shared subscription,
        // or to an MQTT session.
        self.dispatch(cx, id, slot);
        self.dispatch_shared_subscription(cx, id, slot);
        self.dispatch_session(cx, id, slot);
        let Some(queue) = self.queues.by_id.get_by_slot_mut(slot, id) else {
            // The queue was deleted. If it was a stream, its clients must be notified.
            return self
                .streams
                .notify_stream_deleted(self.topology_index, cx, id);
        };
        if queue.role.is_stream() {
            return self.process_stream(cx, id);
        }

        // A queue with message groups keeps entries that are being read from disk among its
        // requeued entries, so those must not be compactly encoded.
        if queue.message_groups.is_none() {
            queue.index.compact_requeued_entries();
        }
        queue.trim_arrival_times();
        queue.update_consumer_lag(cx.now);
        // Retention limits are enforced at the end of the batch of commands.
        if queue.role.is_delay_or_retention_queue() && self.queues.grown_queues.last() != Some(&id)
        {
            self.queues.grown_queues.push(id);
        }

        if queue.needs_timer() || queue.has_dead_letter_exchange() {
            self.expire_and_dead_letter(cx, id, slot);
        }
        self.queues.update_message_memory_usage(id, slot);
        if self.dead_letter_state.has_blocked_source_queues()
            && !self.holds_back_forwarded(id)
            && !self.quota_holds_back_copies(id)
        {
            self.dead_letter_state
                .wake_blocked_source_queues(&mut self.queues, id);
        }
        self.clients.start_ack_timers();
    }

    /// Expires the queue's due entries, moves its dead letters and sets its next timer.
    #[inline]
    fn expire_and_dead_letter(&mut self, cx: &mut Context<'_>, id: QueueId, slot: SlotIndex) {
        let has_expired_entries = self.expire_due_entries(cx, id);
        if has_expired_entries {
            self.dispatch(cx, id, slot);
            self.dispatch_shared_subscription(cx, id, slot);
            self.dispatch_session(cx, id, slot);
            if let Some(queue) = self.queues.by_id.get_by_slot_mut(slot, id) {
                queue.update_consumer_lag(cx.now);
            }
        }

        let has_moved = self.move_dead_letters(cx, id, slot);
        self.queues.journal_blocked_dead_letters(id, slot);
        self.finish_deferred_deletion(cx, id);
        if has_moved {
            self.resume_blocked_basic_gets(cx, id);
            self.queues.schedule_queue_at_slot(id, slot);
        }
        self.queues.reset_queue_timer(id);
    }
}

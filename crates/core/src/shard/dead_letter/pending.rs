//! Queue entries that wait to be dead-lettered: marking, journaling, postponing and dropping them.
//!
//! An *entry* is a message's place in a queue. An entry is *marked* by adding it to its queue's
//! pending dead letters, where it stays until its message moves to the target queues. A marked
//! entry counts as unacknowledged, so no consumer gets it. The mark is normally only in memory. It
//! is journaled if the move has to wait or the broker stops, so that the entry is not delivered
//! again after a restart.

use menzil_model::fact::{Range, RemovalReason};
use menzil_model::{QueueId, Sequence};

use super::DeadLetterRoute;
use crate::api::Context;
use crate::delivery::sequences_to_ranges;
use crate::headers::DeadLetterReason;
use crate::memory::SlotIndex;
use crate::queue::{DeadLetterAttempt, DiskReadLimits, PendingDeadLetters};
use crate::shard::monitoring::Monitoring;
use crate::shard::queues::QueueRef;
use crate::shard::{DiscardReason, Queues};

/// The delay in milliseconds before a refused dead letter is retried. The retry happens earlier if
/// the refusing queue gets room.
pub(super) const RETRY_DELAY_MS: u64 = 1000;

impl Queues {
    /// Marks an unacknowledged entry for dead-lettering, and schedules its queue.
    pub(crate) fn mark_for_dead_letter(
        &mut self,
        queue_ref: QueueRef,
        sequence: Sequence,
        reason: DeadLetterReason,
    ) {
        let Some(queue) = self.by_id.get_by_ref_mut(queue_ref) else {
            return;
        };
        queue
            .pending_dead_letters
            .get_or_insert_default()
            .push(sequence, reason);
        // The entry no longer blocks the later messages of its message group.
        queue.settle_in_message_group(sequence);
        self.schedule_queue_at_slot(queue_ref.id, queue_ref.slot);
    }

    /// Marks ready entries for dead-lettering. The caller respects the limit on pending dead
    /// letters.
    pub(crate) fn mark_ready_entries_as_dead(
        &mut self,
        id: QueueId,
        mut sequences: Vec<Sequence>,
        reason: DeadLetterReason,
    ) {
        let Some(queue) = self.by_id.get_mut(&id) else {
            return;
        };
        sequences.sort_unstable();
        let pending_letters = queue.pending_dead_letters.get_or_insert_default();
        if pending_letters.len() == 0 {
            pending_letters.set_count_max(self.expired_count_max);
        }
        pending_letters.lowered_untried_max = Some(self.expiry_batch.count_max);
        for sequence in &sequences {
            pending_letters.push(*sequence, reason);
        }

        let ranges = sequences_to_ranges(sequences);
        queue.index.take_for_dead_letter(&ranges);
        if let Some(groups) = &mut queue.message_groups {
            groups.remove_entries_in_ranges(&ranges);
        }
    }

    /// Applies the journal record that marks entries as waiting to be dead-lettered.
    pub(crate) fn apply_pending_dead_letters(
        &mut self,
        id: QueueId,
        why: RemovalReason,
        ranges: &[Range],
    ) {
        let Some(queue) = self.by_id.get_mut(&id) else {
            return;
        };
        let Some(reason) = DeadLetterReason::from_removal_reason(why) else {
            return;
        };

        let sequences = queue.index.take_for_dead_letter(ranges);
        if let Some(groups) = &mut queue.message_groups {
            groups.remove_entries_in_ranges(ranges);
        }
        let pending_letters = queue.pending_dead_letters.get_or_insert_default();
        for sequence in sequences {
            pending_letters.push_already_journaled(sequence, reason);
        }
    }

    /// Records in the journal, once per entry, which dead letters could not be moved immediately.
    pub(crate) fn journal_blocked_dead_letters(&mut self, id: QueueId, slot: SlotIndex) {
        let queue = self.by_id.get_by_slot_mut(slot, id);
        if let Some(queue) = queue
            && let Some(pending_letters) = queue.pending_dead_letters.as_deref_mut()
        {
            for (sequence, reason) in pending_letters.take_unjournaled_if_refused() {
                if queue.index.is_unacked_and_durable(sequence) {
                    self.settle_batch
                        .add_dead_letter(id, sequence, reason.to_removal_reason());
                }
            }
        }
    }

    /// Records all pending dead letters before a clean shutdown, so that they are not redelivered.
    pub(crate) fn journal_all_dead_letters(&mut self) {
        let mut ids = self.by_id.non_dormant_ids();
        ids.sort_unstable();
        for id in ids {
            if let Some(queue) = self.by_id.get_mut(&id)
                && queue.definition.durable
                && let Some(pending_letters) = queue.pending_dead_letters.as_deref_mut()
            {
                for (sequence, reason) in pending_letters.take_entries_to_journal() {
                    if queue.index.is_unacked_and_durable(sequence) {
                        self.settle_batch
                            .add_dead_letter(id, sequence, reason.to_removal_reason());
                    }
                }
            }
        }
    }

    /// Marks entries at the head of a queue for dead-lettering while the queue exceeds its length
    /// limit. Returns true if any were marked, so that the head has changed.
    pub(crate) fn dead_letter_excess_entries(&mut self, id: QueueId, slot: SlotIndex) -> bool {
        let Some(queue) = self.by_id.get_by_slot(slot, id) else {
            return false;
        };
        let marks_max = queue.remaining_dead_letter_slots();
        let can_dead_letter_head =
            marks_max > 0 && queue.has_dead_letter_exchange() && queue.drops_head_on_overflow();
        if !can_dead_letter_head || !queue.is_over_length_limit() {
            return false;
        }

        let mut count = queue.index.ready_count();
        let mut bytes = queue.ready_size_for_limit();
        let mut excess = Vec::new();
        for item in queue.index.ready_items().take(marks_max) {
            if !queue.settings.exceeds_length_limit(count, bytes) {
                break;
            }
            excess.push(item.sequence);
            count -= 1;
            bytes -= queue.entry_size_for_limit(&item);
        }
        let has_excess = !excess.is_empty();
        self.mark_ready_entries_as_dead(id, excess, DeadLetterReason::MaxLength);
        has_excess
    }

    /// Prepares a queue's dead letters for attempts with this generation of the topology.
    pub(super) fn begin_dead_letter_attempts(
        &mut self,
        now: u64,
        id: QueueId,
        slot: SlotIndex,
        generation: u64,
    ) {
        let Some(queue) = self.by_id.get_by_slot_mut(slot, id) else {
            return;
        };
        let Some(pending_letters) = queue.pending_dead_letters.as_deref_mut() else {
            return;
        };
        pending_letters.record_disk_read_completed();
        pending_letters.begin_attempts(generation);
        // With a fixed routing key, the first one that waits for a route usually stands for all.
        let settings = queue.settings.dead_letters.as_deref();
        if settings.is_some_and(|settings| settings.routing_key.is_none()) {
            pending_letters.retry_all_if_due(generation, now);
        }
    }

    pub(super) fn remove_pending_dead_letter(
        &mut self,
        id: QueueId,
        slot: SlotIndex,
        attempt: DeadLetterAttempt,
    ) {
        if let Some(pending_letters) = self.pending_dead_letters_mut(id, slot) {
            pending_letters.remove(attempt);
        }
    }

    pub(super) fn pending_dead_letters_mut(
        &mut self,
        id: QueueId,
        slot: SlotIndex,
    ) -> Option<&mut PendingDeadLetters> {
        self.by_id
            .get_by_slot_mut(slot, id)?
            .pending_dead_letters
            .as_deref_mut()
    }

    /// Postpones a refused dead letter; the entry stays in its queue until the retry.
    pub(super) fn postpone_dead_letter(
        &mut self,
        cx: &Context<'_>,
        id: QueueId,
        slot: SlotIndex,
        attempt: DeadLetterAttempt,
        full_targets: &[QueueId],
    ) {
        let Some(queue) = self.by_id.get_by_slot_mut(slot, id) else {
            return;
        };
        let Some(pending_letters) = queue.pending_dead_letters.as_deref_mut() else {
            return;
        };
        self.retrying.insert(id);
        if pending_letters.is_missing_from_journal(attempt)
            && queue.index.is_unacked_and_durable(attempt.sequence)
        {
            self.settle_batch.add_dead_letter(
                id,
                attempt.sequence,
                attempt.reason.to_removal_reason(),
            );
        }

        // The messages of postponed entries are evicted from memory, and are read again for the
        // retry.
        for sequence in
            pending_letters.postpone_attempt(attempt, full_targets, cx.now + RETRY_DELAY_MS)
        {
            queue.index.evict_dead_letter_message(sequence);
        }
    }

    /// Requests a disk read of the messages that wait to be dead-lettered.
    pub(super) fn fetch_pending_dead_letters(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        slot: SlotIndex,
        attempt: DeadLetterAttempt,
    ) {
        let limits = DiskReadLimits {
            // Thousands of queues can read at once, as after a start.
            messages: self.expiry_batch.count_max,
            bytes: self.content_memory.disk_read_batch_bytes(),
            end_sequence: Sequence(u64::MAX),
        };
        let Some(queue) = self.by_id.get_by_slot_mut(slot, id) else {
            return;
        };
        let Some(pending_letters) = queue.pending_dead_letters.as_deref() else {
            return;
        };

        let requests = queue.index.plan_dead_letter_disk_reads(
            pending_letters
                .entries_to_read_from_disk(attempt)
                .into_iter(),
            limits,
        );
        self.request_disk_read(cx, id, requests);
    }

    /// Counts and reports a dead letter that has no queue to go to.
    pub(super) fn count_dropped_dead_letter(
        &mut self,
        monitoring: &mut Monitoring,
        source: QueueId,
        route: &DeadLetterRoute,
    ) {
        self.counters.dead_letters_dropped += 1;
        let reason = match route {
            DeadLetterRoute::Cycle => DiscardReason::DeadLetterCycle,
            DeadLetterRoute::Unroutable { .. } | DeadLetterRoute::Queues { .. } => {
                DiscardReason::DeadLetterUnroutable
            }
        };
        monitoring.record_discard(self, source, reason, 1);
    }
}

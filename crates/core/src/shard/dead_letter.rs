//! Dead-lettering: moving messages from a queue to its dead-letter exchange.
//!
//! Each move is one record, so the dead letter enters its target queues and the entry leaves its
//! source queue atomically. Entries wait in [`PendingDeadLetters`], unacknowledged but held by no
//! consumer, until their message is in memory. Both the number of waiting entries and the moves per
//! call are limited. If a move pushes another queue over its limit, a later move handles that, so
//! there is no recursion.
//!
//! An *entry* is a message's place in a queue. *Admission* is the check of which target queues
//! accept a message, and a *viewer* is a subscription of the HTTP API that gets copies of messages.

mod deletion;
mod delivery;
mod pending;
mod state;

use std::sync::Arc;

use menzil_model::fact::{Chunks, Ranges};
use menzil_model::{Fact, Message, Properties, QueueId, Sequence};
use smallvec::SmallVec;

use super::operator::reroute::republished_properties;
use super::publish::route::{Router, has_atomic_routing};
use super::publish::{AdmissionResult, PendingEntries, SourceChanges};
use super::{DiscardReason, Shard};
use crate::api::Context;
use crate::delivery::RoutedPublish;
use crate::headers::{
    DeadLetterEvent, DeadLetterMetadata, DeadLetterReason, death, is_dead_letter_cycle,
    message_delay_ms,
};
use crate::memory::SlotIndex;
use crate::queue::{
    DeadLetterAttempt, DeadLetterLoadState, DeadLetterSettings, Overflow, Queue, is_first_round,
    single_range,
};
use crate::topology::Targets;
use pending::RETRY_DELAY_MS;
use state::RefusedPublish;

pub(crate) use state::DeadLetterState;

/// The result of routing a dead letter.
enum DeadLetterRoute {
    /// The target queues. With `atomic`, all or none of them get the message.
    Queues {
        publish: RoutedPublish,
        atomic: bool,
    },
    /// The exchange does not exist, or no binding matches. `viewer_copy` is the dead letter, if a
    /// viewer gets a copy when it is dropped.
    Unroutable { viewer_copy: Option<Arc<Message>> },
    /// Every target queue would form a dead-letter cycle.
    Cycle,
}

/// The result of moving a dead letter.
enum DeadLetterResult {
    /// The entry has left its queue: its message was either enqueued in the targets or dropped.
    Done,
    /// The entry waits for room in these queues or, if the list is empty, for a route.
    Refused(Vec<QueueId>),
    /// The entry waits for disk space, and later dead letters for these queues wait behind it.
    DiskFull(Vec<QueueId>),
    /// Earlier entries must be tried again first.
    Preceded,
}

/// The conditions under which a dead letter waits in its source queue instead of being dropped.
struct WaitRules {
    /// Whether the dead letter waits if it has no route.
    waits_for_route: bool,
    /// Whether the dead letter waits if a target queue is full.
    waits_for_capacity: bool,
    /// Whether the dead letter waits if a blocked target queue has grown too much.
    waits_for_block: bool,
    /// Whether it does so only as a last resort, because its queue can delete itself.
    is_temporary: bool,
}

impl WaitRules {
    fn new(queue: &Queue, attempt: DeadLetterAttempt) -> Self {
        let settings = queue.settings.dead_letters.as_deref();
        let is_at_least_once = settings.is_some_and(|settings| settings.at_least_once);
        let rejects_publishes = queue.settings.overflow == Overflow::RejectPublish;
        let retries_refusals = is_at_least_once || rejects_publishes;
        // An entry that a length limit drops may wait only for a block, which also stops the queue's
        // publishers. It must not get behind those that wait for room.
        let may_wait = attempt.reason != DeadLetterReason::MaxLength;
        // Without the wait, the dead letter would have left before its policy was removed.
        let has_lost_exchange = settings.is_none()
            && queue
                .pending_dead_letters
                .as_ref()
                .is_some_and(|pending| !pending.is_missing_from_journal(attempt));
        Self {
            waits_for_block: may_wait || !retries_refusals,
            is_temporary: is_temporary(queue),
            waits_for_route: (may_wait && is_at_least_once) || has_lost_exchange,
            waits_for_capacity: may_wait && retries_refusals,
        }
    }

    /// Whether the dead letter waits behind earlier ones for the same targets.
    fn keeps_order(&self) -> bool {
        self.waits_for_capacity || self.waits_for_block
    }

    /// Returns the refusal if the dead letter must wait after this admission.
    fn refusal_for(
        &self,
        admission: &AdmissionResult,
        targets: &[QueueId],
    ) -> Option<DeadLetterResult> {
        if admission.is_disk_full {
            // The message stays queued until the move can be journaled.
            let ordered_targets = if self.keeps_order() { targets } else { &[] };
            return Some(DeadLetterResult::DiskFull(ordered_targets.to_vec()));
        }
        let must_wait = self.waits_for_capacity && !admission.refused_by.is_empty();
        must_wait.then(|| DeadLetterResult::Refused(admission.refused_by.clone()))
    }
}

/// Whether a queue can delete itself, and would take its waiting dead letters with it.
pub(super) fn is_temporary(queue: &Queue) -> bool {
    queue.definition.auto_delete || queue.definition.exclusive || !queue.definition.durable
}

/// Builds the fact that removes a dead letter's entry from its source queue.
fn removal_fact(source: QueueId, attempt: DeadLetterAttempt) -> Fact {
    Fact::Settled {
        queue: source,
        ranges: Ranges::from_slice(&[single_range(attempt.sequence)]),
        why: attempt.reason.to_removal_reason(),
    }
}

impl Shard {
    /// Moves the queue's pending dead letters to their target queues, as far as possible now.
    /// Returns true if the queue must be processed again.
    pub(crate) fn move_dead_letters(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        slot: SlotIndex,
    ) -> bool {
        let mut has_progressed = self.queues.dead_letter_excess_entries(id, slot);
        self.queues
            .begin_dead_letter_attempts(cx.now, id, slot, self.topology.generation());
        loop {
            let Some(queue) = self.queues.by_id.get_by_slot_mut(slot, id) else {
                return false;
            };
            // Free the list of pending dead letters once it is empty.
            queue
                .pending_dead_letters
                .take_if(|pending_letters| pending_letters.len() == 0);
            let Some(pending_letters) = queue.pending_dead_letters.as_deref_mut() else {
                return has_progressed;
            };
            let Some(attempt) = pending_letters.next_attempt(cx.now) else {
                return has_progressed;
            };

            if !self.dead_letter_state.has_work_budget()
                || self.dead_letter_state.must_wait_for_journal(cx)
            {
                self.dead_letter_state.defer_queue_work(id);
                return false;
            }
            match queue.index.dead_letter_load_state(attempt.sequence) {
                DeadLetterLoadState::Removed => pending_letters.remove(attempt),
                load_state @ (DeadLetterLoadState::Loading | DeadLetterLoadState::OnDisk) => {
                    let can_continue =
                        pending_letters.record_disk_read_started(attempt, cx.now + RETRY_DELAY_MS);
                    if matches!(load_state, DeadLetterLoadState::OnDisk) {
                        self.queues
                            .fetch_pending_dead_letters(cx, id, slot, attempt);
                    }
                    if !can_continue {
                        return has_progressed;
                    }
                }
                DeadLetterLoadState::InMemory(message) => {
                    if cx.log.is_behind() {
                        self.dead_letter_state.charge_slowed_rate(cx.now, &message);
                    }
                    self.dead_letter_state.charge_work_budget(&message);
                    self.move_or_postpone_dead_letter(cx, id, slot, attempt, &message);
                    has_progressed = true;
                }
            }
        }
    }

    fn move_or_postpone_dead_letter(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        slot: SlotIndex,
        attempt: DeadLetterAttempt,
        message: &Message,
    ) {
        match self.dead_letter_entry(cx, id, slot, attempt, message) {
            DeadLetterResult::Done => {
                self.queues.remove_pending_dead_letter(id, slot, attempt);
            }
            DeadLetterResult::Refused(full_targets) => {
                self.queues
                    .postpone_dead_letter(cx, id, slot, attempt, &full_targets);
                self.wait_for_capacity_in_targets(id, &full_targets, message);
            }
            DeadLetterResult::Preceded => {}
            DeadLetterResult::DiskFull(targets) => {
                self.queues
                    .postpone_dead_letter(cx, id, slot, attempt, &targets);
            }
        }
    }

    /// Makes `source` retry a refused dead letter as soon as one of the targets has room for it.
    fn wait_for_capacity_in_targets(
        &mut self,
        source: QueueId,
        targets: &[QueueId],
        message: &Message,
    ) {
        for &target in targets {
            let queue = self.queues.by_id.get(&target);
            let bytes = queue.map_or(0, |queue| queue.message_size_for_limit(message));
            self.dead_letter_state
                .wait_for_target_capacity(target, source, bytes);
        }
    }

    /// Routes the message of one pending entry to the dead-letter exchange and, unless it must
    /// wait, removes the entry in the same record.
    fn dead_letter_entry(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        slot: SlotIndex,
        attempt: DeadLetterAttempt,
        message: &Message,
    ) -> DeadLetterResult {
        let sequence = attempt.sequence;
        let reason = attempt.reason;
        let Some(queue) = self.queues.by_id.get_by_slot(slot, id) else {
            return DeadLetterResult::Done;
        };
        let annotated = super::deliver::requeue::with_annotations(queue, sequence, message);
        let message = annotated.as_ref().unwrap_or(message);
        let is_durable = queue.index.is_unacked_and_durable(sequence);

        let chunks = self.body_chunks_of_dead_letter(queue, sequence);
        let mut rules = WaitRules::new(queue, attempt);
        rules.waits_for_block &= !self.passes_blocks_before_deletion(id);
        let settled = removal_fact(id, attempt);

        let route = self.with_router(|router, targets| {
            router.route_dead_letter(cx, id, reason, message, is_durable, targets)
        });
        let DeadLetterRoute::Queues { publish, atomic } = route else {
            if rules.waits_for_route {
                return DeadLetterResult::Refused(Vec::new());
            }
            self.drop_dead_letter(cx.now, id, &route);
            self.journal_without_fsync(cx.log, settled, is_durable);
            return DeadLetterResult::Done;
        };

        // Every retry loop includes a rejection, because other cycles are dropped.
        let is_rejected = reason == DeadLetterReason::Rejected;
        let begins_loop = is_rejected && is_first_round(message, &publish.message);

        // To preserve order, a dead letter waits behind earlier ones that the same targets have
        // refused.
        let recipients: SmallVec<[QueueId; 4]> = publish.recipients().collect();
        if let Some(pending_letters) = self.queues.pending_dead_letters_mut(id, slot)
            && rules.keeps_order()
        {
            let routes_to = |target: &QueueId| self.topology.generation_of_routes_to(*target);
            let routes_generation = recipients.iter().map(routes_to).max();
            if pending_letters.may_overtake(attempt, routes_generation.unwrap_or_default()) {
                pending_letters.retry_all(self.topology.generation());
                return DeadLetterResult::Preceded;
            }
            let blocking = pending_letters.blocking_target_queues(attempt, &recipients);
            // A worker may give up only after several rounds, so a limited loop drains only if those go first.
            let goes_first =
                is_rejected && !begins_loop && pending_letters.loop_limit.has_applied();
            if !blocking.is_empty() && !goes_first {
                return DeadLetterResult::Refused(blocking);
            }
        }
        if rules.waits_for_block && self.monitoring.has_blocks() {
            let blocked = self.blocked_targets(id, reason, &publish, rules.is_temporary);
            if let Some(&target) = blocked.first() {
                self.record_waiting_dead_letter(id, target);
                return DeadLetterResult::Refused(blocked);
            }
        }
        if rules.waits_for_block
            && begins_loop
            && let Some(loop_bytes) = self.measure_outgrowing_loop(id, &publish.targets)
            && let Some(queue) = self.queues.by_id.get_by_slot_mut(slot, id)
            && let Some(pending_letters) = queue.pending_dead_letters.as_deref_mut()
            && !pending_letters
                .loop_limit
                .try_pass(loop_bytes, queue.counters.acknowledged, cx.now)
        {
            return DeadLetterResult::DiskFull(publish.targets.clone());
        }

        let mut pending = PendingEntries::default();
        pending.chunks = chunks;
        let admission = self.admit_dead_letter(cx, &publish, atomic, &mut pending);
        if let Some(refusal) = rules.refusal_for(&admission, &publish.targets) {
            return refusal;
        }
        self.handle_target_refusals(id, &admission, &publish, None);
        let removal = SourceChanges {
            facts: vec![settled],
            is_durable,
        };
        self.enqueue_dead_letter(cx, id, publish.message, admission, &pending, removal);
        DeadLetterResult::Done
    }

    /// Returns the targets for which a dead letter of `source` must wait because of a block.
    fn blocked_targets(
        &self,
        source: QueueId,
        reason: DeadLetterReason,
        publish: &RoutedPublish,
        is_temporary: bool,
    ) -> Vec<QueueId> {
        let bytes = publish.message.total_bytes();
        let is_copied = publish.targets.len() > 1;
        let holds_back = |target| match reason {
            DeadLetterReason::MaxLength => self.holds_back_overflow(source, target),
            DeadLetterReason::Expired
            | DeadLetterReason::Rejected
            | DeadLetterReason::DeliveryLimit => self.holds_back_forwarded(target),
        };
        let mut blocked = publish.targets.clone();
        blocked.retain(|&target| {
            if is_temporary {
                target != source && holds_back(target) && self.has_highest_excess(target, bytes)
            } else {
                target != source
                    && (holds_back(target) || (is_copied && self.quota_holds_back_copies(target)))
            }
        });
        if reason != DeadLetterReason::MaxLength {
            let subscribers = publish.recipients().skip(publish.targets.len());
            blocked.extend(subscribers.filter(|id| self.has_highest_excess(*id, bytes)));
        }
        blocked
    }

    /// Returns the journal's chunks of a large body. The dead letter refers to them, so that the
    /// body is not copied.
    fn body_chunks_of_dead_letter(&self, queue: &Queue, sequence: Sequence) -> Chunks {
        queue
            .index
            .unacked_item(sequence)
            .filter(|item| item.is_on_disk())
            .map_or_default(|item| self.queues.reusable_body_chunks(item))
    }

    /// Counts a dead letter that has no target queue as discarded, and sends a copy to its viewers.
    fn drop_dead_letter(&mut self, now: u64, source: QueueId, route: &DeadLetterRoute) {
        self.queues
            .count_dropped_dead_letter(&mut self.monitoring, source, route);
        if let DeadLetterRoute::Unroutable {
            viewer_copy: Some(message),
        } = route
        {
            self.copy_message_to_viewers(now, message);
        }
    }

    /// Makes room in the target queues of a dead letter or delayed message: delivers entries that
    /// were enqueued or requeued in this call, and removes those that have expired or exceed the
    /// limit.
    pub(crate) fn make_room_in_target_queues(&mut self, cx: &mut Context<'_>, targets: &[QueueId]) {
        for id in targets {
            let Some(slot) = self.queues.by_id.slot_of(id) else {
                continue;
            };
            let queue = self.queues.by_id.get_by_slot(slot, *id);
            let may_be_full = queue
                .is_some_and(|queue| queue.has_length_limit() && queue.index.ready_count() > 0);
            if may_be_full {
                // A queue that is over its length limit delivers nothing until it is trimmed.
                if self.queues.over_limit.is_suspended(*id) {
                    self.trim_to_length_limit(cx, *id, slot);
                    // Any resulting dead letters are moved when the queue is next processed.
                    self.queues.schedule_queue_at_slot(*id, slot);
                }
                self.dispatch(cx, *id, slot);
                self.expire_due_entries(cx, *id);
                if self.queues.dead_letter_excess_entries(*id, slot) {
                    self.queues.schedule_queue_at_slot(*id, slot);
                }
            }
        }
    }

    /// Dead-letters one publish that a full queue has refused. Returns false if no such publish
    /// waits, or if this call into the shard has reached its work limit.
    pub(crate) fn dead_letter_refused_publish(&mut self, cx: &mut Context<'_>) -> bool {
        if !self.dead_letter_state.has_work_budget() {
            return false;
        }
        let Some(refused) = self.dead_letter_state.refused.pop_front() else {
            return false;
        };
        self.dead_letter_state.refused_bytes -= refused.message.total_bytes();
        self.dead_letter_state.charge_work_budget(&refused.message);
        let index = self.write_refused_dead_letter(cx, &refused);
        self.dead_letter_state.complete_dead_letter_copy(
            cx,
            &mut self.queues,
            refused.nack_id,
            index,
        );
        true
    }

    /// Writes the dead-letter copy of a refused publish. Returns its record's index, or 0 if it has
    /// none.
    fn write_refused_dead_letter(&mut self, cx: &mut Context<'_>, refused: &RefusedPublish) -> u64 {
        let id = refused.queue;
        let route = self.with_router(|router, targets| {
            router.route_dead_letter(
                cx,
                id,
                DeadLetterReason::MaxLength,
                &refused.message,
                refused.was_durable,
                targets,
            )
        });
        let DeadLetterRoute::Queues { publish, atomic } = route else {
            self.drop_dead_letter(cx.now, id, &route);
            return 0;
        };

        let mut pending = PendingEntries::default();
        let admission = self.admit_dead_letter(cx, &publish, atomic, &mut pending);
        self.handle_target_refusals(id, &admission, &publish, refused.nack_id);

        if let Some(recorder) = self.monitoring.recorder_mut() {
            recorder.begin_refused_dead_letter(&self.queues, id, &refused.message);
        }
        let index = self.enqueue_dead_letter(
            cx,
            id,
            publish.message,
            admission,
            &pending,
            SourceChanges::default(),
        );
        if let Some(recorder) = self.monitoring.recorder_mut() {
            recorder.end_publish(None);
        }
        index
    }

    fn admit_dead_letter(
        &mut self,
        cx: &mut Context<'_>,
        publish: &RoutedPublish,
        atomic: bool,
        pending: &mut PendingEntries,
    ) -> AdmissionResult {
        self.make_room_in_target_queues(cx, &publish.targets);
        self.admission_checker()
            .check_admission(cx, publish, atomic, pending)
    }

    /// Counts a dead letter as discarded if a target queue refused it. The refusing queue may
    /// dead-letter the message again. `nack_id` identifies the publisher's nack, if any, that is
    /// deferred until those further dead letters are written.
    fn handle_target_refusals(
        &mut self,
        source: QueueId,
        admission: &AdmissionResult,
        publish: &RoutedPublish,
        nack_id: Option<u64>,
    ) {
        if !admission.refused_by.is_empty() {
            self.queues.counters.dead_letters_refused += 1;
            self.monitoring.record_discard(
                &self.queues,
                source,
                DiscardReason::DeadLetterRefused,
                1,
            );
        }
        self.dead_letter_state.schedule_refused_republish(
            &mut self.queues,
            &mut self.monitoring,
            admission,
            publish,
            nack_id,
        );
    }

    /// Enqueues a dead letter in the queues that accepted it, atomically with `source_changes`.
    /// Returns the journal index to wait for.
    fn enqueue_dead_letter(
        &mut self,
        cx: &mut Context<'_>,
        source: QueueId,
        dead_letter: Arc<Message>,
        admission: AdmissionResult,
        pending: &PendingEntries,
        source_changes: SourceChanges,
    ) -> u64 {
        if !admission.entries.is_empty() {
            self.queues.counters.dead_lettered += 1;
            if let Some(queue) = self.queues.by_id.get_mut(&source) {
                queue.counters.dead_lettered += 1;
            }
        }
        self.monitoring.count_forwarded_growth(
            &self.queues,
            source,
            &admission.entries,
            &dead_letter,
        );
        self.enqueue_message(cx, dead_letter, admission, pending, source_changes)
    }
}

impl Router<'_> {
    /// Returns the dead letter that a message would become if it expired in queue `id` now, or
    /// `None` if it would have no route.
    pub(crate) fn route_on_expiry(
        &self,
        cx: &Context<'_>,
        id: QueueId,
        message: &Message,
        is_durable: bool,
        targets: &mut Targets,
    ) -> Option<RoutedPublish> {
        match self.route_dead_letter(
            cx,
            id,
            DeadLetterReason::Expired,
            message,
            is_durable,
            targets,
        ) {
            DeadLetterRoute::Queues { publish, .. } => Some(publish),
            DeadLetterRoute::Unroutable { .. } | DeadLetterRoute::Cycle => None,
        }
    }

    /// Builds a dead letter of queue `id` and routes it.
    fn route_dead_letter(
        &self,
        cx: &Context<'_>,
        id: QueueId,
        reason: DeadLetterReason,
        message: &Message,
        was_durable: bool,
        targets: &mut Targets,
    ) -> DeadLetterRoute {
        let Some(queue) = self.queues.by_id.get(&id) else {
            return DeadLetterRoute::Unroutable { viewer_copy: None };
        };
        let Some(settings) = queue.settings.dead_letters.as_deref() else {
            return DeadLetterRoute::Unroutable { viewer_copy: None };
        };
        let Some(definition) = self.topology.exchange(settings.exchange.as_bytes()) else {
            return DeadLetterRoute::Unroutable { viewer_copy: None };
        };

        let dead_letter = self.build_dead_letter(cx, queue, settings, reason, message);
        let properties = republished_properties(dead_letter.properties(), was_durable);
        let delay = message_delay_ms(&properties).unwrap_or_default();
        let mut publish = self.route_republished_message(
            definition.id,
            &dead_letter,
            &properties,
            delay,
            targets,
        );
        if publish.has_no_recipients() {
            let viewer_copy = publish.has_viewers.then_some(publish.message);
            return DeadLetterRoute::Unroutable { viewer_copy };
        }

        // A cycle is allowed if a consumer's rejection is part of it, as in RabbitMQ.
        if reason != DeadLetterReason::Rejected {
            // A message that has lost its dead-letter history could cycle forever.
            if DeadLetterMetadata::from_message(message).is_x_death_omitted() {
                return DeadLetterRoute::Cycle;
            }
            self.remove_cyclic_targets(&mut publish, &dead_letter, &properties);
            if publish.has_no_recipients() {
                return DeadLetterRoute::Cycle;
            }
        }

        // The internal queues in which exchanges retain messages are added last: an unroutable dead
        // letter may be retried, and must not be retained on each attempt.
        publish.targets.extend_from_slice(targets.stores());
        let atomic = has_atomic_routing(&definition.arguments);
        DeadLetterRoute::Queues { publish, atomic }
    }

    fn build_dead_letter(
        &self,
        cx: &Context<'_>,
        queue: &Queue,
        settings: &DeadLetterSettings,
        reason: DeadLetterReason,
        message: &Message,
    ) -> Arc<Message> {
        let event = DeadLetterEvent {
            queue: &queue.definition.name,
            reason,
            now: self.settings.to_wall_clock(cx.now),
            exchange: &settings.exchange,
            routing_key: settings.routing_key.as_ref(),
            trusts_client_headers: self.settings.dead_letter_counts_client_headers,
        };
        Arc::new(death::build_dead_letter(message, &event))
    }

    /// Removes the target queues in which the dead letter would complete a cycle.
    fn remove_cyclic_targets(
        &self,
        publish: &mut RoutedPublish,
        dead_letter: &Message,
        properties: &Properties<'_>,
    ) {
        let metadata = DeadLetterMetadata::from_message(dead_letter);
        let avoids_cycle = |id: &QueueId| {
            let name = self
                .queues
                .by_id
                .get(id)
                .map(|queue| &queue.definition.name);
            // Internal queues are exempt from the cycle check.
            id.is_store()
                || id.is_backlog()
                || name.is_some_and(|name| !is_dead_letter_cycle(properties, metadata, name))
        };
        publish.targets.retain(avoids_cycle);
        publish.shared_queues.retain(|(id, _)| avoids_cycle(id));
    }
}

//! Dead-lettering: moving messages from a queue to its dead-letter exchange.
//!
//! Each move is one record, so the dead letter enters its target queues and the entry leaves its
//! source queue atomically. Entries wait in [`PendingDeadLetters`], unacknowledged but held by no consumer,
//! until their message is in memory. Both the number of waiting entries and the moves per call are
//! limited. If a move pushes another queue over its limit, a later move handles that, so there is
//! no recursion.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use menzil_model::fact::{Range, Ranges, Why};
use menzil_model::{Fact, Message, QueueId, Sequence, Set};

use super::publish::{Admission, PendingEntries};
use super::reroute::republished_properties;
use super::route::{Router, is_atomic};
use super::watch::MonitoringState;
use super::{Clients, DiscardReason, Queues, Shard};
use crate::api::{ChannelKey, Context};
use crate::delivery::{HeldPublish, sequences_to_ranges};
use crate::headers::{DeadLetterEvent, DeadLetterMetadata, DeadLetterReason, death, delay_of};
use crate::memory::SlotIndex;
use crate::queue::{
    DeadLetterAttempt, DeadLetterContent, DeadLetterSettings, Overflow, PendingDeadLetters,
    ReadLimits,
};
use crate::topology::Targets;

/// The maximum number of dead letters moved in one call into the shard.
const DEAD_LETTERS_PER_CALL: u32 = 256;

/// The maximum number of message bytes dead-lettered in one call into the shard.
const DEAD_LETTER_BYTES_PER_CALL: u64 = 4 << 20;

/// The maximum number of messages in one disk read.
const READ_MESSAGES_MAX: usize = 512;

/// The delay in milliseconds before a refused dead letter is retried. The retry happens earlier if
/// the refusing queue gets room.
const RETRY_DELAY_MS: u64 = 1000;

/// Limits on the refused publishes that wait to be dead-lettered. Further ones are dropped.
const REFUSED_PUBLISHES_MAX: usize = 4096;
const REFUSED_BYTES_MAX: u64 = 64 << 20;

/// The maximum number of source queues waiting to be woken when a target has room. Further source
/// queues rely on their retry timer.
const BLOCKED_SOURCES_MAX: usize = 1024;

/// Pending dead-lettering work, and how much of it the current call into the shard may still do.
#[derive(Debug, Default)]
pub(super) struct DeadLetterState {
    /// The number of messages that the current call may still dead-letter.
    moves: u32,
    bytes: u64,
    /// Queues whose remaining work continues in the next call into the shard.
    unfinished: Vec<QueueId>,
    refused: VecDeque<RefusedPublish>,
    refused_bytes: u64,
    /// Publisher nacks that are held until the dead-letter copies are written.
    held_nacks: BTreeMap<u64, HeldNack>,
    next_nack_id: u64,
    waiting: Vec<BlockedSource>,
}

/// A source queue that still holds a dead letter because a target queue refused it.
#[derive(Debug)]
struct BlockedSource {
    by: QueueId,
    source: QueueId,
    /// The bytes of room needed before a retry. Without this check, a queue that refuses its own
    /// dead letters would wake itself forever.
    weight: u64,
}

/// A refused publish that waits to be dead-lettered.
#[derive(Debug)]
struct RefusedPublish {
    by: QueueId,
    message: Arc<Message>,
    /// Whether the message was stored on disk before it was refused.
    was_durable: bool,
    nack_id: Option<u64>,
}

/// A publisher nack that waits until the refused message's dead-letter copies are written.
#[derive(Debug)]
struct HeldNack {
    channel: ChannelKey,
    /// The publish sequence number.
    sequence: u64,
    /// The highest journal index of the dead-letter copies.
    after: u64,
    /// The number of dead-letter copies not yet written.
    copies_left: usize,
}

impl DeadLetterState {
    /// Drops the held nacks of a closed channel.
    pub(super) fn drop_held_nacks(&mut self, channel: ChannelKey) {
        self.held_nacks.retain(|_, held| held.channel != channel);
    }

    /// Whether any queue or refused publish has work left for the next call into the shard.
    pub(super) fn has_pending_work(&self) -> bool {
        !self.unfinished.is_empty() || !self.refused.is_empty()
    }

    /// Whether the queue has work left for the next call.
    pub(super) fn has_unfinished_work(&self, id: QueueId) -> bool {
        self.unfinished.contains(&id)
    }

    fn has_budget(&self) -> bool {
        self.moves > 0 && self.bytes > 0
    }

    fn charge_budget(&mut self, message: &Message) {
        self.moves = self.moves.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(message.total_bytes());
    }

    /// Resets the budget for a new call into the shard.
    pub(super) fn reset_budget(&mut self) {
        self.moves = DEAD_LETTERS_PER_CALL;
        self.bytes = DEAD_LETTER_BYTES_PER_CALL;
    }

    /// Schedules the queue's remaining work for the next call.
    pub(super) fn resume_in_next_call(&mut self, id: QueueId) {
        if !self.unfinished.contains(&id) {
            self.unfinished.push(id);
        }
    }

    /// Makes `source` retry its refused messages when the queue `by` has room for `weight` bytes.
    pub(super) fn wait_for_capacity(&mut self, by: QueueId, source: QueueId, weight: u64) {
        let waiting = &mut self.waiting;
        let is_known = waiting
            .iter()
            .any(|one| (one.by, one.source) == (by, source));
        if waiting.len() < BLOCKED_SOURCES_MAX && !is_known {
            waiting.push(BlockedSource { by, source, weight });
        }
    }

    /// If the queue has room now, wakes the source queues whose messages it refused.
    pub(super) fn wake_blocked_sources(&mut self, queues: &mut Queues, id: QueueId) {
        let queue = queues.by_id.get(&id);
        let fits = |bytes| queue.is_none_or(|queue| !queue.would_exceed_limit(1, bytes));
        let woken = (self.waiting).extract_if(.., |one| one.by == id && fits(one.weight));
        let woken: Vec<QueueId> = woken.map(|one| one.source).collect();
        for source in woken {
            let Some(queue) = queues.by_id.get_mut(&source) else {
                continue;
            };
            if let Some(pending_letters) = queue.pending_dead_letters.as_deref_mut() {
                pending_letters.retry_target_now(id);
            }
            if let Some(overdue) = queue.overdue.as_deref_mut() {
                overdue.retry_target_now(id);
            }
            queues.schedule_queue(source);
        }
    }

    /// Whether any source queue waits for room in a queue that refused its messages.
    pub(super) fn has_blocked_sources(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Counts one dead-letter copy as written or dropped, and sends the nack after the last one.
    fn complete_refused_copy(
        &mut self,
        cx: &mut Context<'_>,
        queues: &mut Queues,
        nack_id: Option<u64>,
        index: u64,
    ) {
        let Some(id) = nack_id else {
            return;
        };
        let Some(held) = self.held_nacks.get_mut(&id) else {
            return;
        };
        held.after = held.after.max(index);
        held.copies_left = held.copies_left.saturating_sub(1);
        if held.copies_left == 0
            && let Some(held) = self.held_nacks.remove(&id)
        {
            queues.send_confirm(cx, held.channel, Some(held.sequence), held.after, false);
        }
    }

    /// Checks the invariants of dead-lettering; for tests.
    pub(super) fn check_invariants(&self, queues: &Queues, clients: &Clients) {
        let bytes: u64 = self
            .refused
            .iter()
            .map(|one| one.message.total_bytes())
            .sum();
        assert_eq!(
            self.refused_bytes, bytes,
            "the size of the refused publishes is wrong"
        );
        assert!(
            self.refused.len() <= REFUSED_PUBLISHES_MAX && bytes <= REFUSED_BYTES_MAX,
            "the refused publishes exceed their limit"
        );
        let mut copies: BTreeMap<u64, usize> = BTreeMap::new();
        for id in self.refused.iter().filter_map(|one| one.nack_id) {
            assert!(
                id < self.next_nack_id,
                "a copy refers to an unassigned nack"
            );
            *copies.entry(id).or_default() += 1;
        }
        for (id, held) in &self.held_nacks {
            assert_eq!(
                copies.get(id),
                Some(&held.copies_left),
                "a held nack waits for the wrong number of copies"
            );
            assert!(
                clients.channels.contains_key(&held.channel),
                "a nack is held for a closed channel"
            );
        }
        // `waiting` and `unfinished` may name deleted queues, which are skipped when they are
        // reached.
        let blocked: Set<_> = self
            .waiting
            .iter()
            .map(|one| (one.by, one.source))
            .collect();
        assert_eq!(
            blocked.len(),
            self.waiting.len(),
            "a source queue waits twice for the same queue"
        );
        assert!(
            blocked.len() <= BLOCKED_SOURCES_MAX,
            "too many source queues wait"
        );
        let unfinished: Set<_> = self.unfinished.iter().collect();
        assert_eq!(
            unfinished.len(),
            self.unfinished.len(),
            "a queue is scheduled twice for the next call"
        );
        for queue in queues.by_id.values() {
            let Some(pending_letters) = queue.pending_dead_letters.as_deref() else {
                continue;
            };
            // The entry may be gone: its journal record was damaged, or a later record settled it.
            for (sequence, _) in pending_letters.journaled_entries() {
                assert!(
                    queue.index.is_unacked(sequence) || !queue.index.has_ready_or_unacked(sequence),
                    "a pending dead letter of queue {} is ready for delivery",
                    queue.definition.name
                );
            }
        }
    }

    /// Like `schedule_refused_copies`, for a refused dead letter or delayed message.
    pub(super) fn schedule_refused_republish(
        &mut self,
        queues: &mut Queues,
        watch: &mut MonitoringState,
        admission: &Admission,
        held: &HeldPublish,
        nack_id: Option<u64>,
    ) {
        let message = (&held.message, held.persistent);
        self.schedule_refused_copies(queues, watch, &admission.dead_letters, message, nack_id);
    }

    /// Schedules a refused message for the dead-letter exchange of each queue in `by`. The held
    /// nack `nack_id`, if any, also waits for these copies.
    fn schedule_refused_copies(
        &mut self,
        queues: &mut Queues,
        watch: &mut MonitoringState,
        by: &[QueueId],
        (message, was_durable): (&Arc<Message>, bool),
        nack_id: Option<u64>,
    ) {
        for by in by {
            let bytes = self.refused_bytes + message.total_bytes();
            if self.refused.len() >= REFUSED_PUBLISHES_MAX || bytes > REFUSED_BYTES_MAX {
                queues.counters.dead_letters_dropped += 1;
                watch.record_discard(queues, *by, DiscardReason::DeadLetterBacklog, 1);
                continue;
            }
            self.refused_bytes = bytes;
            self.refused.push_back(RefusedPublish {
                by: *by,
                message: Arc::clone(message),
                was_durable,
                nack_id,
            });
            if let Some(held) = nack_id.and_then(|id| self.held_nacks.get_mut(&id)) {
                held.copies_left += 1;
            }
        }
    }

    /// Schedules dead-lettering of a publish that the queues in `by` refused. In confirm mode, the
    /// nack is sent once the journal index `after` and all copies are committed.
    pub(super) fn schedule_refused_publish(
        &mut self,
        cx: &mut Context<'_>,
        queues: &mut Queues,
        watch: &mut MonitoringState,
        (channel, sequence): (ChannelKey, Option<u64>),
        after: u64,
        (by, message): (&[QueueId], &Arc<Message>),
    ) {
        let Some(sequence) = sequence else {
            self.schedule_refused_copies(queues, watch, by, (message, false), None);
            return;
        };
        let id = self.next_nack_id;
        self.next_nack_id += 1;
        let held = HeldNack {
            channel,
            sequence,
            after,
            copies_left: 1,
        };
        self.held_nacks.insert(id, held);
        self.schedule_refused_copies(queues, watch, by, (message, false), Some(id));
        self.complete_refused_copy(cx, queues, Some(id), 0);
    }

    /// Takes the queues that the previous call left unfinished.
    pub(super) fn take_unfinished(&mut self) -> Vec<QueueId> {
        std::mem::take(&mut self.unfinished)
    }
}

/// The result of routing a dead letter.
enum DeadLetterRoute {
    /// The target queues. With `atomic`, all or none of them get the message.
    Queues { held: HeldPublish, atomic: bool },
    /// The exchange does not exist, or no binding matches.
    Unroutable,
    /// Every target queue would form a dead-letter cycle.
    Cycle,
}

/// The result of moving a dead letter.
enum DeadLetterResult {
    Done,
    /// The entry waits for room in these queues or, if the list is empty, for a route or disk
    /// space.
    Refused(Vec<QueueId>),
}

impl Shard {
    /// Moves the queue's pending dead letters to their target queues, as far as possible now.
    /// Returns true if the queue must be processed again.
    pub(super) fn move_dead_letters(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        slot: SlotIndex,
    ) -> bool {
        let mut moved = self.queues.dead_letter_overflow(id, slot);
        if let Some(pending_letters) = self.queues.pending_dead_letters_mut(id, slot) {
            pending_letters.read_completed();
        }
        loop {
            let Some(queue) = self.queues.by_id.get_by_slot_mut(slot, id) else {
                return false;
            };
            queue
                .pending_dead_letters
                .take_if(|pending_letters| pending_letters.len() == 0);
            let Some(pending_letters) = queue.pending_dead_letters.as_deref_mut() else {
                return moved;
            };
            let Some(attempt) = pending_letters.next_attempt(cx.now) else {
                return moved;
            };
            if !self.dead_letter_state.has_budget() {
                self.dead_letter_state.resume_in_next_call(id);
                return false;
            }
            match queue.index.dead_letter_content(attempt.sequence) {
                DeadLetterContent::Removed => pending_letters.remove(attempt),
                remains @ (DeadLetterContent::Loading | DeadLetterContent::OnDisk) => {
                    let continues =
                        pending_letters.record_read_started(attempt, cx.now + RETRY_DELAY_MS);
                    if matches!(remains, DeadLetterContent::OnDisk) {
                        self.queues
                            .fetch_pending_dead_letters(cx, (id, slot), attempt);
                    }
                    if !continues {
                        return moved;
                    }
                }
                DeadLetterContent::InMemory(message) => {
                    self.dead_letter_state.charge_budget(&message);
                    match self.dead_letter_entry(cx, (id, slot), attempt, &message) {
                        DeadLetterResult::Done => {
                            self.queues.remove_pending_dead_letter((id, slot), attempt);
                        }
                        DeadLetterResult::Refused(by) => {
                            self.queues
                                .postpone_dead_letter(cx, (id, slot), attempt, &by);
                            for by in by {
                                let weight = self
                                    .queues
                                    .by_id
                                    .get(&by)
                                    .map(|by| by.message_size_for_limit(&message));
                                self.dead_letter_state.wait_for_capacity(
                                    by,
                                    id,
                                    weight.unwrap_or_default(),
                                );
                            }
                        }
                    }
                    moved = true;
                }
            }
        }
    }

    /// Dead-letters one entry.
    fn dead_letter_entry(
        &mut self,
        cx: &mut Context<'_>,
        (id, slot): (QueueId, SlotIndex),
        attempt: DeadLetterAttempt,
        message: &Message,
    ) -> DeadLetterResult {
        let (sequence, reason) = (attempt.sequence, attempt.reason);
        let Some(queue) = self.queues.by_id.get_by_slot(slot, id) else {
            return DeadLetterResult::Done;
        };
        let annotated = super::requeue::with_annotations(queue, sequence, message);
        let message = annotated.as_ref().unwrap_or(message);
        let is_durable = queue.index.is_unacked_and_durable(sequence);
        // A large body is not copied: the dead letter refers to the same chunk records.
        let item = queue
            .index
            .unacked_item(sequence)
            .filter(|item| item.is_on_disk());
        let chunks = item
            .map(|item| self.queues.chunks_to_share(item))
            .unwrap_or_default();
        let letters = queue.settings.dead_letters.as_deref();
        // An entry dropped by a length limit cannot wait in its queue.
        let may_wait = reason != DeadLetterReason::MaxLength;
        let is_strict = letters.is_some_and(|letters| letters.at_least_once) && may_wait;
        let waits = may_wait && (is_strict || queue.settings.overflow == Overflow::RejectPublish);
        let range = Range {
            first: sequence,
            last: sequence,
        };
        let settled = Fact::Settled {
            queue: id,
            ranges: Ranges::from_slice(&[range]),
            why: reason.to_removal_reason(),
        };
        let (held, admission, pending) = match self.with_router(|router, targets| {
            router.route_dead_letter(cx, id, reason, (message, is_durable), targets)
        }) {
            DeadLetterRoute::Queues { held, atomic } => {
                let pending_letters = self
                    .queues
                    .pending_dead_letters_mut(id, slot)
                    .filter(|_| waits);
                let by = pending_letters.map(|pending_letters| {
                    pending_letters.blocking_targets(attempt, &held.targets)
                });
                if let Some(by) = by.filter(|by| !by.is_empty()) {
                    return DeadLetterResult::Refused(by);
                }
                let mut pending = PendingEntries::default();
                pending.chunks = chunks;
                self.make_room_in_targets(cx, &held.targets);
                let admission = self
                    .admitter()
                    .check_admission(cx, &held, atomic, &mut pending);
                (held, admission, pending)
            }
            DeadLetterRoute::Unroutable | DeadLetterRoute::Cycle if is_strict => {
                return DeadLetterResult::Refused(Vec::new());
            }
            route @ (DeadLetterRoute::Unroutable | DeadLetterRoute::Cycle) => {
                self.queues.drop_dead_letter(&mut self.watch, id, &route);
                self.record_without_sync(cx.log, settled, is_durable);
                return DeadLetterResult::Done;
            }
        };
        if admission.is_disk_full {
            // The disk is full. The entry keeps its existing record until the move can be written.
            return DeadLetterResult::Refused(Vec::new());
        }
        if !admission.refused_by.is_empty() {
            if waits {
                return DeadLetterResult::Refused(admission.refused_by.clone());
            }
            self.queues.counters.dead_letters_refused += 1;
            self.watch
                .record_discard(&self.queues, id, DiscardReason::DeadLetterRefused, 1);
        }
        self.dead_letter_state.schedule_refused_republish(
            &mut self.queues,
            &mut self.watch,
            &admission,
            &held,
            None,
        );
        let settled = (vec![settled], is_durable);
        self.enqueue_dead_letter(cx, id, held.message, admission, &pending, settled);
        DeadLetterResult::Done
    }

    /// Makes room in the target queues of a dead letter or delayed message: delivers entries that
    /// were enqueued or requeued in this call, and removes those that have expired or exceed the
    /// limit.
    pub(super) fn make_room_in_targets(&mut self, cx: &mut Context<'_>, targets: &[QueueId]) {
        for id in targets {
            let Some(slot) = self.queues.by_id.slot_of(id) else {
                continue;
            };
            let queue = self.queues.by_id.get_by_slot(slot, *id);
            let waits = queue
                .is_some_and(|queue| queue.has_length_limit() && queue.index.ready_count() > 0);
            if waits {
                if self.queues.over_limit.is_suspended(*id) {
                    self.trim_to_length_limit(cx, *id, slot);
                    // Any resulting dead letters are moved when the queue is next processed.
                    self.queues.schedule_queue_at(*id, slot);
                }
                self.dispatch(cx, *id, slot);
                self.expire_due_entries(cx, *id);
                if self.queues.dead_letter_overflow(*id, slot) {
                    self.queues.schedule_queue_at(*id, slot);
                }
            }
        }
    }

    /// Dead-letters one refused publish. Returns false if there is none or the budget is used up.
    pub(super) fn dead_letter_next_refused(&mut self, cx: &mut Context<'_>) -> bool {
        if !self.dead_letter_state.has_budget() {
            return false;
        }
        let Some(refused) = self.dead_letter_state.refused.pop_front() else {
            return false;
        };
        self.dead_letter_state.refused_bytes -= refused.message.total_bytes();
        self.dead_letter_state.charge_budget(&refused.message);
        let index = self.dead_letter_refused_copy(cx, &refused);
        self.dead_letter_state
            .complete_refused_copy(cx, &mut self.queues, refused.nack_id, index);
        true
    }

    /// Writes the dead-letter copy of a refused publish. Returns its record's index, or 0 if it has
    /// none.
    fn dead_letter_refused_copy(&mut self, cx: &mut Context<'_>, refused: &RefusedPublish) -> u64 {
        let (id, message) = (refused.by, (&*refused.message, refused.was_durable));
        let route = self.with_router(|router, targets| {
            router.route_dead_letter(cx, id, DeadLetterReason::MaxLength, message, targets)
        });
        let DeadLetterRoute::Queues { held, atomic } = route else {
            self.queues.drop_dead_letter(&mut self.watch, id, &route);
            return 0;
        };
        let mut pending = PendingEntries::default();
        self.make_room_in_targets(cx, &held.targets);
        let admission = self
            .admitter()
            .check_admission(cx, &held, atomic, &mut pending);
        if !admission.refused_by.is_empty() {
            self.queues.counters.dead_letters_refused += 1;
            self.watch
                .record_discard(&self.queues, id, DiscardReason::DeadLetterRefused, 1);
        }
        self.dead_letter_state.schedule_refused_republish(
            &mut self.queues,
            &mut self.watch,
            &admission,
            &held,
            refused.nack_id,
        );
        let nothing = (Vec::new(), false);
        self.enqueue_dead_letter(cx, id, held.message, admission, &pending, nothing)
    }

    /// Enqueues a dead letter in the queues that accepted it.
    fn enqueue_dead_letter(
        &mut self,
        cx: &mut Context<'_>,
        source: QueueId,
        dead_letter: Arc<Message>,
        admission: Admission,
        pending: &PendingEntries,
        also: (Vec<Fact>, bool),
    ) -> u64 {
        if !admission.entries.is_empty() {
            self.queues.counters.dead_lettered += 1;
            if let Some(queue) = self.queues.by_id.get_mut(&source) {
                queue.counters.dead_lettered += 1;
            }
        }
        self.enqueue_message(cx, dead_letter, admission, pending, also)
    }
}

impl Router<'_> {
    /// Builds a dead letter of queue `id` and routes it.
    fn route_dead_letter(
        &self,
        cx: &Context<'_>,
        id: QueueId,
        reason: DeadLetterReason,
        (message, was_durable): (&Message, bool),
        targets: &mut Targets,
    ) -> DeadLetterRoute {
        let Some(queue) = self.queues.by_id.get(&id) else {
            return DeadLetterRoute::Unroutable;
        };
        let Some(DeadLetterSettings {
            exchange,
            routing_key,
            ..
        }) = queue.settings.dead_letters.as_deref()
        else {
            return DeadLetterRoute::Unroutable;
        };
        let Some(definition) = self.topology.exchange(exchange.as_bytes()) else {
            return DeadLetterRoute::Unroutable;
        };
        let death = DeadLetterEvent {
            queue: &queue.definition.name,
            reason,
            now: self.settings.to_wall_clock(cx.now),
            exchange,
            routing_key: routing_key.as_ref(),
            trusts_client_headers: self.settings.dead_letter_counts_client_headers,
        };
        let dead_letter = Arc::new(death::build_dead_letter(message, &death));
        let properties = republished_properties(dead_letter.properties(), was_durable);
        let delay = delay_of(&properties).unwrap_or_default();
        let mut held =
            self.route_republished(definition.id, (&dead_letter, &properties), delay, targets);
        if held.has_no_recipients() {
            return DeadLetterRoute::Unroutable;
        }
        if reason != DeadLetterReason::Rejected {
            // A message that has lost its dead-letter history could cycle forever.
            if DeadLetterMetadata::of(message).is_history_omitted() {
                return DeadLetterRoute::Cycle;
            }
            let is_onward = |id: &QueueId| {
                let name = self
                    .queues
                    .by_id
                    .get(id)
                    .map(|queue| &queue.definition.name);
                id.is_store()
                    || id.is_backlog()
                    || name.is_some_and(|name| !death::is_dead_letter_cycle(&properties, name))
            };
            held.targets.retain(is_onward);
            held.groups.retain(|(id, _)| is_onward(id));
            if held.has_no_recipients() {
                return DeadLetterRoute::Cycle;
            }
        }
        // The hidden queues in which exchanges retain messages are added last: an unroutable dead
        // letter may be retried, and must not be retained on each attempt.
        held.targets.extend_from_slice(targets.stores());
        let atomic = is_atomic(&definition.arguments);
        DeadLetterRoute::Queues { held, atomic }
    }
}

impl Queues {
    /// Marks an unacknowledged entry for dead-lettering.
    pub(super) fn mark_for_dead_letter(
        &mut self,
        (id, slot): (QueueId, SlotIndex),
        sequence: Sequence,
        why: DeadLetterReason,
    ) {
        let Some(queue) = self.by_id.get_by_slot_mut(slot, id) else {
            return;
        };
        queue
            .pending_dead_letters
            .get_or_insert_default()
            .push(sequence, why);
        queue.record_group_settlement(sequence);
        self.schedule_queue_at(id, slot);
    }

    /// Marks ready entries for dead-lettering. The caller respects the limit on pending dead
    /// letters.
    pub(super) fn mark_ready_for_dead_letter(
        &mut self,
        id: QueueId,
        mut sequences: Vec<Sequence>,
        why: DeadLetterReason,
    ) {
        let Some(queue) = self.by_id.get_mut(&id) else {
            return;
        };
        sequences.sort_unstable();
        let pending_letters = queue.pending_dead_letters.get_or_insert_default();
        for sequence in &sequences {
            pending_letters.push(*sequence, why);
        }
        let ranges = sequences_to_ranges(sequences);
        queue.index.take_for_dead_letter(&ranges);
        if let Some(groups) = &mut queue.groups {
            groups.remove_ranges(&ranges);
        }
    }

    /// Applies the journal fact `Dying`, which marks entries for dead-lettering.
    pub(super) fn apply_pending_dead_letters(&mut self, id: QueueId, why: Why, ranges: &[Range]) {
        let (Some(queue), Some(reason)) = (
            self.by_id.get_mut(&id),
            DeadLetterReason::from_removal_reason(why),
        ) else {
            return;
        };
        let sequences = queue.index.take_for_dead_letter(ranges);
        if let Some(groups) = &mut queue.groups {
            groups.remove_ranges(ranges);
        }
        let pending_letters = queue.pending_dead_letters.get_or_insert_default();
        for sequence in sequences {
            pending_letters.push_journaled(sequence, reason);
        }
    }

    /// Records in the journal, once per entry, which dead letters could not be moved immediately.
    pub(super) fn record_waiting_dead_letters(&mut self, id: QueueId, slot: SlotIndex) {
        let queue = self.by_id.get_by_slot_mut(slot, id);
        if let Some(queue) = queue
            && let Some(pending_letters) = queue.pending_dead_letters.as_deref_mut()
        {
            for (sequence, reason) in pending_letters.take_unjournaled_if_blocked() {
                if queue.index.is_unacked_and_durable(sequence) {
                    self.settle_batch
                        .add_dead_letter(id, sequence, reason.to_removal_reason());
                }
            }
        }
    }

    /// Records all pending dead letters before a clean shutdown, so that they are not redelivered.
    pub(super) fn record_pending_dead_letters(&mut self) {
        for id in self.durable_queues() {
            if let Some(queue) = self.by_id.get_mut(&id)
                && let Some(pending_letters) = queue.pending_dead_letters.as_deref_mut()
            {
                for (sequence, reason) in pending_letters.take_unjournaled() {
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
    pub(super) fn dead_letter_overflow(&mut self, id: QueueId, slot: SlotIndex) -> bool {
        let Some(queue) = self.by_id.get_by_slot(slot, id) else {
            return false;
        };
        let room = queue.dead_letter_capacity();
        if room == 0
            || !queue.has_dead_letter_exchange()
            || !queue.drops_head_on_overflow()
            || !queue.would_exceed_limit(0, 0)
        {
            return false;
        }
        let (mut count, mut bytes) = (queue.index.ready_count(), queue.ready_size_for_limit());
        let mut gone = Vec::new();
        for item in queue.index.ready_items().take(room) {
            if !queue.settings.exceeds_limit(count, bytes) {
                break;
            }
            gone.push(item.sequence);
            count -= 1;
            bytes -= queue.entry_size_for_limit(&item);
        }
        let sheds = !gone.is_empty();
        self.mark_ready_for_dead_letter(id, gone, DeadLetterReason::MaxLength);
        sheds
    }

    fn remove_pending_dead_letter(
        &mut self,
        (id, slot): (QueueId, SlotIndex),
        attempt: DeadLetterAttempt,
    ) {
        if let Some(pending_letters) = self.pending_dead_letters_mut(id, slot) {
            pending_letters.remove(attempt);
        }
    }

    fn pending_dead_letters_mut(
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
    fn postpone_dead_letter(
        &mut self,
        cx: &Context<'_>,
        (id, slot): (QueueId, SlotIndex),
        attempt: DeadLetterAttempt,
        by: &[QueueId],
    ) {
        let Some(queue) = self.by_id.get_by_slot_mut(slot, id) else {
            return;
        };
        let Some(pending_letters) = queue.pending_dead_letters.as_deref_mut() else {
            return;
        };
        if pending_letters.is_unjournaled(attempt)
            && queue.index.is_unacked_and_durable(attempt.sequence)
        {
            (self.settle_batch).add_dead_letter(
                id,
                attempt.sequence,
                attempt.reason.to_removal_reason(),
            );
        }
        for sequence in pending_letters.postpone(attempt, by, cx.now + RETRY_DELAY_MS) {
            queue.index.evict_dead_letter_message(sequence);
        }
    }

    /// Requests a disk read of the messages that wait to be dead-lettered.
    fn fetch_pending_dead_letters(
        &mut self,
        cx: &mut Context<'_>,
        (id, slot): (QueueId, SlotIndex),
        attempt: DeadLetterAttempt,
    ) {
        let max = ReadLimits {
            messages: READ_MESSAGES_MAX,
            bytes: self.content.read_batch_bytes(),
            below: Sequence(u64::MAX),
        };
        let Some(queue) = self.by_id.get_by_slot_mut(slot, id) else {
            return;
        };
        let Some(pending_letters) = queue.pending_dead_letters.as_deref() else {
            return;
        };
        let wanted = queue
            .index
            .request_dead_letter_reads(pending_letters.entries_to_read(attempt).into_iter(), max);
        self.request_disk_read(cx, id, wanted);
    }

    /// Counts and reports a dead letter that has no queue to go to.
    fn drop_dead_letter(
        &mut self,
        watch: &mut MonitoringState,
        source: QueueId,
        route: &DeadLetterRoute,
    ) {
        self.counters.dead_letters_dropped += 1;
        let reason = match route {
            DeadLetterRoute::Cycle => DiscardReason::DeadLetterCycle,
            DeadLetterRoute::Unroutable | DeadLetterRoute::Queues { .. } => {
                DiscardReason::DeadLetterUnroutable
            }
        };
        watch.record_discard(self, source, reason, 1);
    }
}

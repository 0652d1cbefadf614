//! Routes delayed messages when they become due.
//!
//! A message is read from the journal shortly before it is due. It is then routed like a new
//! publish and removed from the exchange's delay store (an internal queue), in one record. Work per
//! call is bounded; [`Shard::deadline`] reports when more is due.
//!
//! A message that a queue refuses stays in the store as unacknowledged and is retried: see
//! [`RefusedMessageLists`]. Later messages for that queue wait behind it. Routing pauses when too
//! many refused messages wait.
//!
//! A message that only some queues accept is *partly routed*. It is put back at its position in the
//! store with a list of the remaining queues, so that no queue gets it twice or out of order. An
//! exchange with `atomic-routing` sends a message to all queues or none.
//!
//! A store reuses two mechanisms of ordinary queues. Refused messages are held and loaded like
//! pending dead letters. A store never expires, so its `unused_since` field instead holds the time
//! until which routing is paused because the disk is full.

mod route;

use std::sync::Arc;

use menzil_model::fact::{Entry, Published, Ranges, RemovalReason};
use menzil_model::{Fact, Message, QueueId, Sequence};

use self::route::DelayedMessageRoute;
use crate::api::Context;
use crate::headers::DeadLetterMetadata;
use crate::publish_rules as rules;
use crate::queue::{
    DeadLetterLoadState, DiskReadLimits, MessageLoadState, Queue, QueueItem, RefusedMessageLists,
    first_sequence_at_time, single_range, time_of_sequence,
};
use crate::shard::dead_letter::DeadLetterState;
use crate::shard::publish::{
    AdmissionResult, PendingEntries, SourceChanges, write_or_reuse_body_chunks,
};
use crate::shard::{DiscardReason, DiscardSource, Queues, Shard};

/// The most delayed messages, and their bytes, that are routed in one call into the shard.
const ROUTED_PER_CALL: usize = 512;
const ROUTED_BYTES_PER_CALL: u64 = 4 << 20;

/// How long before its due time a message is read from disk, in milliseconds.
pub(crate) const READ_AHEAD_MS: u64 = 1000;

/// The retry delay in milliseconds when the disk or a queue is full. The retry happens earlier if
/// the queue gets room.
const RETRY_DELAY_MS: u64 = 1000;

/// The maximum size of a message's notes, the internal metadata that the broker stores with it.
const NOTES_BYTES_MAX: usize = u16::MAX as usize;

/// How many more due delayed messages, and bytes, the current call into the shard may route.
struct DelayedRoutingBudget {
    messages: usize,
    bytes: u64,
}

impl DelayedRoutingBudget {
    /// Charges a message to the budget, if it fits. The first message may exceed the byte limit.
    fn try_charge_message(&mut self, message: &Message) -> bool {
        let bytes = message.total_bytes();
        let is_first = self.messages == ROUTED_PER_CALL;
        if self.messages == 0 || (bytes > self.bytes && !is_first) {
            return false;
        }
        self.messages -= 1;
        self.bytes = self.bytes.saturating_sub(bytes);
        true
    }
}

/// The result of routing a due message.
enum DelayedRoutingResult {
    /// The message was removed from the exchange's delayed messages.
    Removed,
    /// The message stays among the exchange's delayed messages until these queues accept it.
    Refused(Vec<QueueId>),
    /// The disk is full.
    DiskFull,
}

impl Queue {
    fn has_too_many_refused_messages(&self) -> bool {
        self.refused_messages
            .as_deref()
            .is_some_and(RefusedMessageLists::is_full)
    }

    /// Returns when the exchange's next delayed message must be read from disk or, once read,
    /// routed.
    pub(crate) fn next_delayed_message_due_at(&self) -> Option<u64> {
        if !self.holds_delayed_messages() || self.has_too_many_refused_messages() {
            return None;
        }

        let (head, load_state) = self.index.head_with_load_state()?;
        let due_at = time_of_sequence(head.sequence);
        let at = match load_state {
            MessageLoadState::InMemory => due_at,
            MessageLoadState::OnDisk => due_at.saturating_sub(READ_AHEAD_MS),
            MessageLoadState::Loading => return None,
        };
        Some(at.max(self.unused_since))
    }

    /// Returns when the delayed messages that target queues refused must be retried.
    pub(crate) fn delayed_message_retry_at(&self) -> Option<u64> {
        let at = self.refused_messages.as_deref()?.next_retry_at()?;
        Some(at.max(self.unused_since))
    }
}

impl Shard {
    /// Routes an exchange's delayed messages that are due, and requests a disk read of those that
    /// are due soon.
    pub(crate) fn route_due_messages(&mut self, cx: &mut Context<'_>, store_id: QueueId) {
        let mut budget = DelayedRoutingBudget {
            messages: ROUTED_PER_CALL,
            bytes: ROUTED_BYTES_PER_CALL,
        };
        let queue = self.queues.by_id.get(&store_id);
        let is_paused = queue.is_none_or(|queue| queue.unused_since > cx.now);
        if is_paused {
            return;
        }
        let is_extended = self.extends_wait_lists();
        if let Some(refused_lists) = self.queues.refused_delayed_messages_mut(store_id) {
            refused_lists.is_extended = is_extended;
        }
        let retries_are_done = self.retry_refused_delayed_messages(cx, store_id, &mut budget);
        if retries_are_done {
            self.route_newly_due_messages(cx, store_id, &mut budget);
        }
    }

    /// Retries refused messages. Returns false if retries remain that must precede newer messages.
    fn retry_refused_delayed_messages(
        &mut self,
        cx: &mut Context<'_>,
        store_id: QueueId,
        budget: &mut DelayedRoutingBudget,
    ) -> bool {
        loop {
            let Some(queue) = self.queues.by_id.get_mut(&store_id) else {
                return false;
            };
            let Some(refused_lists) = queue.refused_messages.as_deref_mut() else {
                return true;
            };
            let Some((target, sequence)) = refused_lists.next_due_retry(cx.now) else {
                if refused_lists.next_retry_at().is_none() {
                    queue.refused_messages = None;
                }
                return true;
            };

            let message = match queue.index.dead_letter_load_state(sequence) {
                DeadLetterLoadState::InMemory(message) => message,
                DeadLetterLoadState::Loading => {
                    refused_lists.record_disk_read_started(target, cx.now + RETRY_DELAY_MS);
                    continue;
                }
                DeadLetterLoadState::OnDisk => {
                    refused_lists.record_disk_read_started(target, cx.now + RETRY_DELAY_MS);
                    self.queues.fetch_refused_messages(cx, store_id, target);
                    continue;
                }
                // The delayed message was cancelled.
                DeadLetterLoadState::Removed => {
                    stop_retrying(refused_lists, sequence);
                    continue;
                }
            };
            let Some(item) = queue.index.unacked_item(sequence).copied() else {
                return false;
            };
            if !budget.try_charge_message(&message) {
                return false;
            }

            match self.route_due_message(cx, store_id, item, &message) {
                DelayedRoutingResult::Removed => {
                    if let Some(refused_lists) = self.queues.refused_delayed_messages_mut(store_id)
                    {
                        stop_retrying(refused_lists, sequence);
                    }
                }
                DelayedRoutingResult::Refused(remaining_queues) => {
                    self.queues.hold_refused_message(
                        cx,
                        &mut self.dead_letter_state,
                        store_id,
                        sequence,
                        &remaining_queues,
                    );
                    if remaining_queues.contains(&target) {
                        self.queues.postpone_refused_messages(cx, store_id, target);
                    }
                }
                DelayedRoutingResult::DiskFull => {
                    self.queues.wait_for_disk_space(cx, store_id);
                    return false;
                }
            }
        }
    }

    /// Routes the due messages at the head of the store, until one is not due or not in memory, or
    /// a limit is reached.
    fn route_newly_due_messages(
        &mut self,
        cx: &mut Context<'_>,
        store_id: QueueId,
        budget: &mut DelayedRoutingBudget,
    ) {
        while let Some((item, message)) = self.queues.load_due_head(cx, store_id) {
            if !budget.try_charge_message(&message) {
                return;
            }

            match self.route_due_message(cx, store_id, item, &message) {
                DelayedRoutingResult::Removed => {}
                DelayedRoutingResult::Refused(remaining_queues) => {
                    if !is_partly_routed(&message) {
                        self.queues.counters.delays_refused += 1;
                        let refused = true;
                        self.delays.sample_undeliverable_message(
                            &self.queues,
                            store_id,
                            item,
                            &message,
                            refused,
                        );
                    }
                    self.queues.hold_refused_message(
                        cx,
                        &mut self.dead_letter_state,
                        store_id,
                        item.sequence,
                        &remaining_queues,
                    );
                }
                DelayedRoutingResult::DiskFull => {
                    self.queues.wait_for_disk_space(cx, store_id);
                    return;
                }
            }
        }
    }

    /// Routes one due message to its queues.
    fn route_due_message(
        &mut self,
        cx: &mut Context<'_>,
        store_id: QueueId,
        item: QueueItem,
        message: &Arc<Message>,
    ) -> DelayedRoutingResult {
        let route = self.with_router(|router, targets| {
            router.route_delayed_message(store_id, item.durable, message, targets)
        });
        let Some(mut route) = route else {
            self.drop_unroutable_delayed(cx, store_id, item, message);
            return DelayedRoutingResult::Removed;
        };
        if route.publish.has_no_recipients() {
            // A message that was due before its queues were unbound still belongs to them.
            route.publish.targets = self.queues.awaited_target_queues(store_id, item.sequence);
        }
        if route.publish.has_no_recipients() && !route.publish.retain {
            self.drop_unroutable_delayed(cx, store_id, item, message);
            // Viewers (subscriptions of the HTTP API) get a copy, but do not count as recipients.
            if route.publish.has_viewers {
                self.copy_message_to_viewers(cx.now, &route.publish.message);
            }
            return DelayedRoutingResult::Removed;
        }

        let is_persistent = self.queues.is_persistent(&route.publish);
        if !rules::fits_on_disk(cx.log, is_persistent, message.total_bytes()) {
            return DelayedRoutingResult::DiskFull;
        }
        // Waiting for only some of the recipients would store the message once more.
        let targets = &route.publish.targets;
        let are_all_blocked = !targets.is_empty()
            && targets.iter().all(|id| self.holds_back_forwarded(*id))
            && route.publish.recipient_count() <= targets.len() as u64;
        let exceeds_quota =
            targets.len() > 1 && targets.iter().any(|id| self.quota_holds_back_copies(*id));
        if are_all_blocked || exceeds_quota {
            return DelayedRoutingResult::Refused(route.publish.targets);
        }
        self.enqueue_due_message(cx, store_id, item, message, route)
    }

    /// Moves a due message from the store to those of its target queues that accept it.
    fn enqueue_due_message(
        &mut self,
        cx: &mut Context<'_>,
        store_id: QueueId,
        item: QueueItem,
        message: &Message,
        mut route: DelayedMessageRoute,
    ) -> DelayedRoutingResult {
        let recipient_count = route.publish.recipient_count();
        let mut remaining_queues =
            self.queues
                .take_blocked_target_queues(store_id, item.sequence, &mut route);
        let waits_for_blocked_queues = route.atomic || route.publish.has_no_recipients();
        if !remaining_queues.is_empty() && waits_for_blocked_queues {
            return DelayedRoutingResult::Refused(remaining_queues);
        }

        let publish = &route.publish;
        let mut pending = PendingEntries::default();
        self.make_room_in_target_queues(cx, &publish.targets);
        let admission =
            self.admission_checker()
                .check_admission(cx, publish, route.atomic, &mut pending);
        remaining_queues.extend(
            self.queues
                .remaining_target_queues(&admission, route.atomic),
        );
        let notes = DeadLetterMetadata::from_message(&publish.message)
            .encode_with_pending_queues(&remaining_queues);

        // Routing to only some queues writes the message twice: once for the queues that accept it,
        // and once in the store for the retry.
        let cannot_route_partly = route.atomic
            || remaining_queues.len() as u64 == recipient_count
            || notes.len() > NOTES_BYTES_MAX
            || !cx.log.has_room(2 * message.total_bytes());
        if !remaining_queues.is_empty() && cannot_route_partly {
            return DelayedRoutingResult::Refused(remaining_queues);
        }
        if !route.is_partly_routed && admission.reaches_a_queue() {
            self.queues.counters.routed += 1;
        }

        // A message that reaches only a queue for unroutable messages is reported as unroutable.
        self.record_if_captured(cx.now, None, publish);
        pending.chunks = self.queues.reusable_body_chunks(&item);
        self.dead_letter_state.schedule_refused_republish(
            &mut self.queues,
            &mut self.monitoring,
            &admission,
            publish,
            None,
        );

        let removal = build_settlement_fact(store_id, item.sequence, RemovalReason::Acknowledged);
        let source_changes = if remaining_queues.is_empty() {
            self.queues.counters.undelayed += 1;
            SourceChanges {
                facts: vec![removal],
                is_durable: item.durable,
            }
        } else {
            if item.durable {
                self.reserve_queue_ids(cx, &remaining_queues);
            }

            let remainder = route.publish.message.as_ref().clone().with_notes(&notes);
            let (retry, durable) = self.queues.build_retry_fact(cx, store_id, item, remainder);
            SourceChanges {
                facts: vec![removal, retry],
                is_durable: item.durable || durable,
            }
        };
        self.monitoring.count_forwarded_growth(
            &self.queues,
            store_id,
            &admission.entries,
            &route.publish.message,
        );
        self.enqueue_message(
            cx,
            route.publish.message,
            admission,
            &pending,
            source_changes,
        );
        if remaining_queues.is_empty() {
            DelayedRoutingResult::Removed
        } else {
            DelayedRoutingResult::Refused(remaining_queues)
        }
    }

    /// Journals the next ids if one of these queues is transient. A stored message is about to list
    /// the queues, so their ids must not be reused after a crash.
    fn reserve_queue_ids(&mut self, cx: &mut Context<'_>, ids: &[QueueId]) {
        let mut queues = ids.iter().filter_map(|id| self.queues.by_id.get(id));
        if !queues.all(Queue::is_durable) {
            let fact = Fact::Numbering {
                exchange: self.next_exchange,
                queue: self.next_queue,
            };
            let durable = true;
            self.journal_and_apply(cx, fact, durable);
        }
    }

    /// Drops a due message that is unroutable, and counts and reports it.
    fn drop_unroutable_delayed(
        &mut self,
        cx: &mut Context<'_>,
        store_id: QueueId,
        item: QueueItem,
        message: &Message,
    ) {
        self.queues.counters.undelayed += 1;
        // A message that some queues accepted is not unroutable: its remaining queues were deleted.
        if !is_partly_routed(message) {
            self.queues.counters.unroutable_delayed += 1;
            let refused = false;
            self.delays.sample_undeliverable_message(
                &self.queues,
                store_id,
                item,
                message,
                refused,
            );
            let exchange = self.queues.exchange_of_delay_queue(store_id);
            self.monitoring.record_unroutable_delayed(
                &self.clients,
                &self.topology,
                &self.settings,
                cx.now,
                &exchange,
                message,
            );
            let source = DiscardSource::Exchange(exchange);
            self.monitoring
                .record_discard_from(source, DiscardReason::DelayedUnroutable, 1);
        }
        let settled = build_settlement_fact(store_id, item.sequence, RemovalReason::Acknowledged);
        self.journal_without_fsync(cx.log, settled, item.durable);
    }
}

impl Queues {
    /// Returns the head of the store if it is due, in memory and may be routed. Starts a disk read
    /// of the messages that are due soon.
    fn load_due_head(
        &mut self,
        cx: &mut Context<'_>,
        store_id: QueueId,
    ) -> Option<(QueueItem, Arc<Message>)> {
        let queue = self.by_id.get(&store_id)?;
        if queue.has_too_many_refused_messages() {
            return None;
        }
        let (&item, load_state) = queue.index.head_with_load_state()?;

        let due_at = time_of_sequence(item.sequence);
        match load_state {
            MessageLoadState::Loading => return None,
            MessageLoadState::OnDisk => {
                if due_at <= cx.now.saturating_add(READ_AHEAD_MS) {
                    self.fetch_next_messages(cx, store_id);
                }
                return None;
            }
            MessageLoadState::InMemory => {}
        }

        if queue.index.needs_read_ahead() {
            self.fetch_next_messages(cx, store_id);
        }
        if due_at > cx.now {
            return None;
        }
        let message = self.by_id.get(&store_id)?.index.head_message()?;
        Some((item, Arc::clone(message)))
    }

    fn refused_delayed_messages_mut(
        &mut self,
        store_id: QueueId,
    ) -> Option<&mut RefusedMessageLists> {
        self.by_id
            .get_mut(&store_id)?
            .refused_messages
            .as_deref_mut()
    }

    /// Postpones the due messages that wait for room in the queue `target`, which refused the first
    /// one again.
    fn postpone_refused_messages(&mut self, cx: &Context<'_>, store_id: QueueId, target: QueueId) {
        if let Some(queue) = self.by_id.get_mut(&store_id)
            && let Some(refused_lists) = queue.refused_messages.as_deref_mut()
        {
            for sequence in refused_lists.postpone_retry(target, cx.now + RETRY_DELAY_MS) {
                queue.index.evict_dead_letter_message(sequence);
            }
        }
    }

    /// Pauses the routing of a delay store. In such a queue, `unused_since` is the earliest time at
    /// which routing continues.
    fn wait_for_disk_space(&mut self, cx: &Context<'_>, store_id: QueueId) {
        if let Some(queue) = self.by_id.get_mut(&store_id) {
            queue.unused_since = cx.now + RETRY_DELAY_MS;
        }
    }

    /// Requests a disk read of the next due messages that wait for room in the queue `target`.
    fn fetch_refused_messages(&mut self, cx: &mut Context<'_>, store_id: QueueId, target: QueueId) {
        let limits = DiskReadLimits {
            messages: ROUTED_PER_CALL,
            bytes: self.content_memory.disk_read_batch_bytes(),
            end_sequence: Sequence(u64::MAX),
        };
        let Some(queue) = self.by_id.get_mut(&store_id) else {
            return;
        };

        let sequences = queue
            .refused_messages
            .as_deref()
            .map_or_default(|refused_lists| refused_lists.entries_to_read_from_disk(target))
            .into_iter();
        let requests = queue.index.plan_dead_letter_disk_reads(sequences, limits);
        self.request_disk_read(cx, store_id, requests);
    }

    /// Removes from the route, and returns, the target queues that have yet to accept an earlier
    /// due message.
    fn take_blocked_target_queues(
        &self,
        store_id: QueueId,
        sequence: Sequence,
        route: &mut DelayedMessageRoute,
    ) -> Vec<QueueId> {
        let queue = self.by_id.get(&store_id);
        let Some(refused_lists) = queue.and_then(|queue| queue.refused_messages.as_deref()) else {
            return Vec::new();
        };
        let targets = &mut route.publish.targets;
        if route.atomic {
            return refused_lists.blocking_target_queues(sequence, targets);
        }
        targets
            .extract_if(.., |target| {
                refused_lists.has_earlier_waiting_message(*target, sequence)
            })
            .collect()
    }

    /// Returns the queues that have refused a due message and still exist.
    fn awaited_target_queues(&self, store_id: QueueId, sequence: Sequence) -> Vec<QueueId> {
        let store = self.by_id.get(&store_id);
        let lists = store.and_then(|store| store.refused_messages.as_deref());
        let awaited = lists
            .into_iter()
            .flat_map(|lists| lists.awaited_queues(sequence));
        awaited.filter(|id| self.by_id.contains_key(id)).collect()
    }

    /// Returns the queues that must still get the message. A queue that refused it and dead-letters
    /// it is excluded, unless routing is atomic.
    fn remaining_target_queues(&self, admission: &AdmissionResult, atomic: bool) -> Vec<QueueId> {
        let refused = admission.refused_by.iter().copied();
        let is_remaining = |id: &QueueId| {
            let queue = self.by_id.get(id);
            let is_dead_lettered = admission.dead_lettered_by.contains(id)
                && queue.is_some_and(Queue::has_dead_letter_exchange);
            queue.is_some() && (atomic || !is_dead_lettered)
        };
        refused.filter(is_remaining).collect()
    }

    /// Builds the journal fact that keeps a delayed message at its position, for a retry to the
    /// queues that have not accepted it. Also returns whether the fact is durable.
    fn build_retry_fact(
        &self,
        cx: &mut Context<'_>,
        store_id: QueueId,
        item: QueueItem,
        message: Message,
    ) -> (Fact, bool) {
        let queue = self.by_id.get(&store_id);
        let durable = queue.is_some_and(Queue::is_durable);
        let references = usize::from(durable);
        let extent =
            write_or_reuse_body_chunks(cx, &message, self.reusable_body_chunks(&item), references);
        let entry = Entry {
            queue: store_id,
            sequence: item.sequence,
            expires_at: None,
            durable,
        };
        let published = Published {
            message: Some(Arc::new(message)),
            extent,
            entries: std::iter::once(entry).collect(),
            keys: None,
        };
        (Fact::Published(published), durable)
    }

    /// Moves a refused message out of the ready entries, so that it does not block later ones.
    fn hold_refused_message(
        &mut self,
        cx: &Context<'_>,
        dead_letter_state: &mut DeadLetterState,
        store_id: QueueId,
        sequence: Sequence,
        remaining_queues: &[QueueId],
    ) {
        let Some(queue) = self.by_id.get_mut(&store_id) else {
            return;
        };
        if !queue.index.is_unacked(sequence) {
            queue.index.take_for_dead_letter(&[single_range(sequence)]);
        }
        queue.index.evict_dead_letter_message(sequence);
        let refused_lists = queue.refused_messages.get_or_insert_default();
        refused_lists.set_queues_to_wait_for(sequence, remaining_queues, cx.now + RETRY_DELAY_MS);
        for target in remaining_queues {
            let bytes_needed = 0;
            dead_letter_state.wait_for_target_capacity(*target, store_id, bytes_needed);
        }
    }
}

/// Removes a refused message from the lists of all queues that it waits for.
fn stop_retrying(refused_lists: &mut RefusedMessageLists, sequence: Sequence) {
    let unused_retry_time = 0;
    refused_lists.set_queues_to_wait_for(sequence, &[], unused_retry_time);
}

/// Builds the journal fact that removes one entry from a queue for the reason `why`.
pub(crate) fn build_settlement_fact(
    queue: QueueId,
    sequence: Sequence,
    why: RemovalReason,
) -> Fact {
    Fact::Settled {
        queue,
        ranges: Ranges::from_slice(&[single_range(sequence)]),
        why,
    }
}

/// Returns the sequence of the first delayed message that is due too late to be read from disk now.
pub(crate) fn read_ahead_end_sequence(now: u64) -> Sequence {
    first_sequence_at_time(now.saturating_add(READ_AHEAD_MS + 1))
}

/// Whether some queues have accepted the delayed message, and it lists the ones that remain.
fn is_partly_routed(message: &Message) -> bool {
    DeadLetterMetadata::from_message(message)
        .pending_target_queues()
        .next()
        .is_some()
}

//! Publishing: route the message, check each queue's limits, write one record, and confirm.

use std::sync::Arc;

use bytes::Bytes;
use menzil_model::fact::{Chunks, Entries, Entry, Extent, Keys, Published, Ranges, Why};
use menzil_model::{Fact, Map, Message, QueueId, Sequence};
use smallvec::SmallVec;

use super::deduplicate::{Duplicates, PendingDeduplicationKeys, deduplication_keys_of};
use super::ingest::IngestState;
use super::policy::DROPPED_PER_CALL;
use super::session::{Sessions, with_mqtt_metadata};
use super::watch::MonitoringState;
use super::{Clients, Queues, Shard, ShardSettings};
use crate::api::{ChannelKey, Context, Output, PublishRef, Refusal};
use crate::delivery::{
    ChannelMode, ConsumerRef, HeldPublish, PendingPublishIds, PublishId, sequences_to_ranges,
};
use crate::headers::encode_bcc_metadata;
use crate::memory::SlotIndex;
use crate::publish_rules as rules;
use crate::queue::Overflow;
use crate::routing::Route;

/// Queue entries of a publish or a transaction that are accepted but not yet enqueued.
#[derive(Debug, Default)]
pub(super) struct PendingEntries {
    /// A transaction accepts several messages before enqueueing any, so `by_queue` lists all its
    /// entries, to give later ones the right sequences. For a single publish it lists only the
    /// entries for queues with a length limit.
    is_transaction: bool,
    /// The bytes of the messages that must be written to the journal.
    pub(super) durable_bytes: u64,
    by_queue: Map<QueueId, PendingQueueEntries>,
    order: SmallVec<[QueueId; 2]>,
    keys: PendingDeduplicationKeys,
    /// The existing chunk records of the message's large body, if any.
    pub(super) chunks: Chunks,
}

/// The pending entries of one queue.
#[derive(Debug, Default)]
struct PendingQueueEntries {
    /// Each entry's sequence, its size as the queue's limit counts it, and whether it is durable.
    entries: SmallVec<[(Sequence, u64, bool); 1]>,
    weight: u64,
}

impl PendingEntries {
    pub(super) fn of_transaction() -> Self {
        Self {
            is_transaction: true,
            ..Self::default()
        }
    }

    fn entries_of(&self, queue: QueueId) -> &[(Sequence, u64, bool)] {
        self.by_queue
            .get(&queue)
            .map_or(&[], |added| &added.entries)
    }

    /// Returns the number and total size of a queue's pending entries.
    pub(super) fn count_and_size_of(&self, queue: QueueId) -> (u64, u64) {
        let added = self.by_queue.get(&queue);
        added.map_or((0, 0), |added| (added.entries.len() as u64, added.weight))
    }

    pub(super) fn add(&mut self, queue: QueueId, sequence: Sequence, weight: u64, durable: bool) {
        let added = self.by_queue.entry(queue).or_default();
        if added.entries.is_empty() {
            self.order.push(queue);
        }
        added.entries.push((sequence, weight, durable));
        added.weight += weight;
    }
}

/// The result of checking one message against its target queues.
#[derive(Default)]
pub(super) struct Admission {
    /// The entries to create in the queues that accept the message.
    pub(super) entries: Entries,
    /// The message's deduplication keys in the queues that accept it.
    pub(super) keys: Option<Box<Keys>>,
    /// The queues that refused the message.
    pub(super) refused_by: Vec<QueueId>,
    /// The refusing queues that dead-letter the message.
    pub(super) dead_letters: Vec<QueueId>,
    /// Whether a refusal was caused by a full disk instead of a queue limit.
    pub(super) is_disk_full: bool,
    /// The queues in which the message is a duplicate.
    pub(super) duplicates: Duplicates,
    /// Facts written in the same journal record as the message, such as its MQTT retained state or
    /// packet identifier.
    pub(super) companions: Vec<Fact>,
    /// Whether the message should have become an MQTT retained message but there was no room.
    pub(super) is_not_retained: bool,
}

impl Admission {
    /// Whether the publisher gets a nack.
    pub(super) fn is_refused(&self) -> bool {
        !self.refused_by.is_empty() || self.is_not_retained
    }

    /// Whether the message, or a fact in `companions`, must be written to the journal.
    pub(super) fn needs_journal_record(&self) -> bool {
        self.has_durable_entry() || !self.companions.is_empty()
    }

    /// Whether any entry is durable, so that the entries can read the message from the journal.
    pub(super) fn has_durable_entry(&self) -> bool {
        rules::is_stored(&self.entries)
    }

    /// Whether the publish changes anything: it creates a queue entry or has a fact in
    /// `companions`.
    pub(super) fn is_accepted(&self) -> bool {
        !self.entries.is_empty() || !self.companions.is_empty()
    }

    /// Builds the message's `Published` fact, which will be at position `part` in its journal
    /// record, and returns it with `companions`. `chunks` are the existing records of a large body;
    /// if empty, they are written now.
    pub(super) fn into_facts(
        mut self,
        cx: &mut Context<'_>,
        message: Arc<Message>,
        chunks: Chunks,
        part: usize,
    ) -> (Fact, Vec<Fact>) {
        let readers = if self.has_durable_entry() {
            self.entries.len()
        } else {
            0
        };
        let kept = self.companions.iter_mut().find_map(|fact| {
            let Fact::Retained { kept, .. } = fact else {
                return None;
            };
            kept.as_mut()
        });
        let extent =
            write_or_share_chunks(cx, &message, chunks, readers + usize::from(kept.is_some()));
        if let Some(kept) = kept {
            kept.extent = extent;
            kept.origin.part = u32::try_from(part).unwrap_or(u32::MAX);
        }
        let published = Fact::Published(Published {
            message: Some(message),
            extent,
            entries: self.entries,
            keys: self.keys,
        });
        (published, self.companions)
    }

    /// Whether a queue other than the hidden queue of an exchange accepts the message or already
    /// has it.
    pub(super) fn reaches_a_queue(&self) -> bool {
        let mut entries = self.entries.iter();
        !self.duplicates.is_empty() || entries.any(|entry| !entry.queue.is_store())
    }
}

/// The parts of a shard that decide which recipients accept a message.
pub(super) struct Admitter<'a> {
    pub(super) queues: &'a mut Queues,
    pub(super) sessions: &'a mut Sessions,
    pub(super) watch: &'a mut MonitoringState,
    pub(super) clients: &'a Clients,
    pub(super) ingest: &'a IngestState,
    pub(super) settings: &'a ShardSettings,
}

impl Shard {
    #[inline]
    pub(super) fn admitter(&mut self) -> Admitter<'_> {
        Admitter {
            queues: &mut self.queues,
            sessions: &mut self.sessions,
            watch: &mut self.watch,
            clients: &self.clients,
            ingest: &self.ingest,
            settings: &self.settings,
        }
    }

    pub(super) fn publish(
        &mut self,
        cx: &mut Context<'_>,
        channel: (ChannelKey, SlotIndex),
        publish: &PublishRef<'_>,
    ) -> Result<(), Refusal> {
        let route = self.route_of(channel, publish)?;
        self.queues.counters.published += 1;
        if self.watch.observes_publishes() {
            self.watch
                .observe_publish(&self.queues, &self.settings, channel.0, publish, &route);
        }
        let done = self.publish_routed(cx, channel, publish, &route);
        self.clients.cache_route_in_channel(channel, route);
        done
    }

    fn publish_routed(
        &mut self,
        cx: &mut Context<'_>,
        (key, slot): (ChannelKey, SlotIndex),
        publish: &PublishRef<'_>,
        route: &Route,
    ) -> Result<(), Refusal> {
        let Some(channel) = self.clients.channels.get_by_slot_mut(slot, key) else {
            return Ok(());
        };
        // An MQTT retained message without subscribers does not count as dropped, but a mandatory
        // one is still returned.
        let is_kept = route.retains && !publish.mandatory;
        let copies = route.recipient_count().max(is_kept.into());
        channel.publishes.count_publish(copies, publish.mandatory);
        self.topology
            .count_publish(route.exchange, copies, publish.mandatory);
        let confirm = match &mut channel.mode {
            ChannelMode::Confirm { last } => {
                *last += 1;
                Some(*last)
            }
            ChannelMode::Plain | ChannelMode::Transaction(_) => None,
        };
        let transactional = matches!(channel.mode, ChannelMode::Transaction(_));
        let id = channel
            .publish_ids
            .as_deref_mut()
            .and_then(PendingPublishIds::next);
        let allows_fast_path = !transactional && id.is_none();
        if let Some(after) = id.and_then(|id| self.forwarded.find_original(id)) {
            self.queues.counters.deduplicated += 1;
            self.queues.send_confirm(cx, key, confirm, after, true);
            return Ok(());
        }
        if allows_fast_path
            && route.is_fast_path
            && self
                .dispatcher()
                .publish_fast(cx, key, publish, route, confirm)
        {
            return Ok(());
        }
        let changed;
        let kept = match route.reply_to_properties.as_deref() {
            None => publish,
            Some(properties) => {
                changed = PublishRef {
                    properties,
                    ..*publish
                };
                &changed
            }
        };
        let is_reply = !route.replies.is_empty();
        let is_answered =
            is_reply && (transactional || self.dispatcher().send_routed_replies(cx, kept, route));
        let unroutable = route.is_unroutable() && !is_answered;
        if unroutable && !is_kept {
            self.queues.counters.unroutable_dropped += u64::from(!publish.mandatory);
            self.watch.record_unroutable(
                &self.clients,
                &self.topology,
                &self.settings,
                cx.now,
                key,
                publish,
            );
        }
        if unroutable && publish.mandatory && !transactional {
            self.queues.counters.unroutable_returned += 1;
            let message = Arc::new(publish.message(self.settings.chunk_bytes));
            cx.send(key, 0, Output::Return { message });
            // A `basic.return` does not identify its publish, so a shovel or federation link needs
            // a nack to know which one to resend.
            if id.is_some() {
                self.queues.send_confirm(cx, key, confirm, 0, false);
                return Ok(());
            }
        }
        let is_held = transactional && (publish.mandatory || !unroutable);
        if route.targets.is_empty() && route.notes.is_empty() && !is_held {
            self.queues.counters.routed += u64::from(is_answered);
            if let Some(id) = id {
                self.forwarded.remember_id(id, false, 0);
            }
            self.queues.send_confirm(cx, key, confirm, 0, true);
            return Ok(());
        }
        let is_alike =
            route.is_unlimited && route.stored_properties.is_none() && route.notes.is_empty();
        if allows_fast_path
            && is_alike
            && self
                .dispatcher()
                .publish_fast(cx, key, kept, route, confirm)
        {
            return Ok(());
        }
        let message = if unroutable && route.targets.is_empty() && !route.retains {
            publish.message(self.settings.chunk_bytes)
        } else {
            build_queued_message(&self.settings, kept, route)
        };
        let message = Arc::new(message);
        let held = HeldPublish {
            message,
            persistent: route.persistent,
            ttl: route.ttl,
            priority: route.priority,
            targets: route.queues().collect(),
            sessions: route.sessions.clone(),
            groups: route.groups.clone(),
            retain: route.retains,
            replies: route.replies.clone(),
            unroutable: unroutable && publish.mandatory,
            delay: route.delay,
            is_moved: false,
        };
        self.record_if_captured(cx.now, Some(key.connection), &held);
        if transactional {
            return self.clients.hold_publish(&self.settings, key, held);
        }
        self.enqueue_and_confirm(cx, (key, confirm), held, route.atomic, id);
        Ok(())
    }

    /// Enqueues a message and confirms it. A message from a shovel or federation link (one with an
    /// `id`) enters all queues or none, because it is resent after a refusal.
    fn enqueue_and_confirm(
        &mut self,
        cx: &mut Context<'_>,
        (key, confirm): (ChannelKey, Option<u64>),
        held: HeldPublish,
        is_atomic: bool,
        id: Option<PublishId>,
    ) {
        let mut pending = PendingEntries::default();
        let mut admission =
            self.admitter()
                .check_admission(cx, &held, is_atomic || id.is_some(), &mut pending);
        if confirm.is_some() && admission.is_refused() {
            admission.withdraw_from_backlogs();
        }
        self.queues.counters.routed += u64::from(admission.reaches_a_queue());
        let nothing = (Vec::new(), false);
        if !admission.is_refused() {
            let is_written = admission.needs_journal_record();
            if let (Some(id), true) = (id, is_written) {
                admission.companions.push(id.to_fact());
            }
            let index = self.enqueue_message(cx, held.message, admission, &pending, nothing);
            if let Some(id) = id {
                self.forwarded.remember_id(id, is_written, index);
            }
            return self.queues.send_confirm(cx, key, confirm, index, true);
        }
        self.queues.counters.refused += 1;
        if id.is_some() && !admission.is_disk_full {
            for queue in &admission.refused_by {
                if let Some(queue) = self.queues.by_id.get_mut(queue) {
                    queue.counters.refused_of_links += 1;
                }
            }
        }
        self.clients
            .send_rejection_reason(cx, &self.queues, key, confirm, &admission);
        let (by, message) = (admission.dead_letters.clone(), Arc::clone(&held.message));
        let index = self.enqueue_message(cx, held.message, admission, &pending, nothing);
        self.dead_letter_state.schedule_refused_publish(
            cx,
            &mut self.queues,
            &mut self.watch,
            (key, confirm),
            index,
            (&by, &message),
        );
    }

    /// Enqueues the message in all accepting queues with one record. The record also holds the
    /// entries that length limits drop, and the facts in `also`. Returns the journal index to wait
    /// for.
    pub(super) fn enqueue_message(
        &mut self,
        cx: &mut Context<'_>,
        message: Arc<Message>,
        admission: Admission,
        pending: &PendingEntries,
        (also, is_also_durable): (Vec<Fact>, bool),
    ) -> u64 {
        self.queues.count_duplicates(&admission.duplicates);
        let after = admission.duplicates.after;
        if !admission.is_accepted() {
            let index = self.record_atomically(cx, also, is_also_durable);
            return rules::confirm_waits_for(index, after);
        }
        let entries = &admission.entries;
        for entry in entries {
            self.queues.schedule_queue(entry.queue);
        }
        self.queues.count_delayed(entries);
        let durable = admission.needs_journal_record();
        let moved =
            (!also.is_empty()).then(|| (entries.clone(), self.queues.source_commit_index(&also)));
        let dropped = self.queues.overflow_facts(&self.clients, pending);
        let (published, companions) = admission.into_facts(cx, message, pending.chunks, 0);
        if dropped.is_empty() && also.is_empty() && companions.is_empty() {
            return rules::confirm_waits_for(self.record(cx, published, durable), after);
        }
        if !durable {
            self.record(cx, published, false);
            // Deliveries from the target queue wait until the removal from the source queue is
            // committed.
            let mut last =
                combine_facts(also).map_or(0, |fact| self.record(cx, fact, is_also_durable));
            for (fact, is_durable) in dropped {
                last = self.record(cx, fact, is_durable).max(last);
            }
            self.queues.hold_until_move_committed(moved, last);
            return rules::confirm_waits_for(0, after);
        }
        let mut group = Vec::with_capacity(1 + companions.len() + also.len() + dropped.len());
        group.push(published);
        group.extend(companions);
        group.extend(also);
        group.extend(dropped.into_iter().map(|(fact, _)| fact));
        let index = self.record(cx, Fact::Group(group), true);
        self.queues.hold_until_move_committed(moved, index);
        rules::confirm_waits_for(index, after)
    }

    /// Writes the facts as one journal record and applies them. A single fact only removes entries,
    /// so no reply waits for its commit and 0 is returned.
    fn record_atomically(
        &mut self,
        cx: &mut Context<'_>,
        mut facts: Vec<Fact>,
        durable: bool,
    ) -> u64 {
        match facts.pop() {
            None => 0,
            Some(fact) if facts.is_empty() => {
                self.record_without_sync(cx.log, fact, durable);
                0
            }
            Some(last) => {
                facts.push(last);
                self.record(cx, Fact::Group(facts), durable)
            }
        }
    }
}

impl Admitter<'_> {
    /// Checks which targets accept the message. No entry is enqueued yet.
    pub(super) fn check_admission(
        &mut self,
        cx: &mut Context<'_>,
        held: &HeldPublish,
        atomic: bool,
        pending: &mut PendingEntries,
    ) -> Admission {
        let mut admission = Admission::default();
        let mut keys = SmallVec::new();
        let bytes = pending.durable_bytes + held.message.total_bytes();
        let persistent = self.queues.is_persistent(held);
        for id in &held.targets {
            if id.is_backlog() {
                self.check_backlog_admission(cx, (*id, held), (pending, bytes), &mut admission);
                continue;
            }
            let Some(queue) = self.queues.by_id.get(id) else {
                // The queue was deleted before the transaction's commit. Refuse, so that the loss
                // is not silent.
                if !id.is_store() {
                    admission.refused_by.push(*id);
                }
                continue;
            };
            // A delayed message is stored on disk regardless of its delivery mode.
            let durable = rules::is_entry_durable(queue, persistent || queue.delays());
            let key = self.queues.deduplication_key(*id, held);
            let original = key.and_then(|key| {
                self.queues
                    .find_original(cx.now, (*id, key), durable, &pending.keys)
            });
            if let Some(after) = original {
                // Checked before the limits: a duplicate was already accepted and must not be
                // refused.
                admission.duplicates.add(*id, after);
                continue;
            }
            let overflow = queue.settings.overflow;
            let is_full = overflow != Overflow::DropHead
                && self
                    .queues
                    .is_full(self.clients, *id, pending, &held.message);
            let is_disk_full = !is_full && !rules::fits_on_disk(cx.log, durable, bytes);
            if is_full || is_disk_full {
                admission.is_disk_full |= is_disk_full;
                admission.refused_by.push(*id);
                if is_full && overflow == Overflow::RejectPublishDeadLetter {
                    admission.dead_letters.push(*id);
                }
                if let Some(queue) = self.queues.by_id.get_mut(id) {
                    queue.counters.refused += 1;
                    queue.counters.refused_for_disk += u64::from(is_disk_full);
                }
                continue;
            }
            let Some(queue) = self.queues.by_id.get(id) else {
                continue;
            };
            // The TTL of a delayed message starts when it is due.
            let (at, ttl) = if queue.delays() {
                (cx.now.saturating_add(held.delay), None)
            } else {
                (cx.now, held.ttl)
            };
            let behind = pending.entries_of(*id).len() as u64;
            admission.entries.push(Entry {
                queue: *id,
                sequence: queue.sequence_for_new_message(held.priority, at, behind),
                expires_at: queue.expires_at(cx.now, ttl),
                durable,
            });
            if let Some(key) = key {
                keys.push((*id, key));
                if pending.is_transaction {
                    pending.keys.add(*id, key, durable);
                }
            }
        }
        if !admission.refused_by.is_empty() && atomic {
            admission.entries.clear();
            keys.clear();
        } else {
            self.admit_to_sessions(cx, held, pending, &mut admission);
            self.sessions.admit_retained(
                self.watch,
                &self.settings.sessions,
                cx,
                held,
                bytes,
                &mut admission,
            );
        }
        if admission.needs_journal_record() {
            pending.durable_bytes = bytes;
        }
        for entry in &admission.entries {
            if let Some(queue) = self.queues.by_id.get(&entry.queue)
                && (pending.is_transaction || queue.has_length_limit())
            {
                let weight = queue.message_size_for_limit(&held.message);
                pending.add(entry.queue, entry.sequence, weight, entry.durable);
            }
        }
        admission.keys = deduplication_keys_of(cx.now, keys);
        admission
    }
}

impl Queues {
    #[inline]
    pub(super) fn send_confirm(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        sequence: Option<u64>,
        after: u64,
        accepted: bool,
    ) {
        let Some(sequence) = sequence else { return };
        if accepted {
            self.counters.confirmed += 1;
        } else {
            self.counters.nacked += 1;
        }
        cx.effects.confirm(key, after, sequence, accepted);
    }

    /// Whether durable queues write the message to the journal.
    pub(super) fn is_persistent(&self, held: &HeldPublish) -> bool {
        let mut queues = held.targets.iter().filter_map(|id| self.by_id.get(id));
        rules::is_persistent(held.persistent, || {
            queues.any(|queue| queue.settings.persists_all_messages())
        })
    }

    /// Returns the journal index that transient entries in the source queues of `facts` wait for,
    /// since they may themselves have been moved there, for example by dead-lettering.
    fn source_commit_index(&self, facts: &[Fact]) -> u64 {
        let earlier = facts.iter().filter_map(|fact| {
            let Fact::Settled { queue, .. } = fact else {
                return None;
            };
            Some(self.by_id.get(queue)?.moved.index_for_transient_entries())
        });
        earlier.max().unwrap_or_default()
    }

    /// Makes deliveries of entries that were moved from another queue wait until the journal record
    /// of the move, at `index`, is committed. `index` is 0 if the move was not written.
    fn hold_until_move_committed(&mut self, moved: Option<(Entries, u64)>, index: u64) {
        let Some((entries, earlier)) = moved else {
            return;
        };
        for entry in entries {
            if let Some(queue) = self.by_id.get_mut(&entry.queue) {
                queue
                    .moved
                    .require_commit_of_transfer(entry.durable, index.max(earlier));
            }
        }
    }

    /// Whether the message would exceed the queue's limit and no consumer can take it immediately.
    pub(super) fn is_full(
        &self,
        clients: &Clients,
        id: QueueId,
        pending: &PendingEntries,
        message: &Message,
    ) -> bool {
        let Some(queue) = self.by_id.get(&id) else {
            return false;
        };
        let (count, bytes) = pending.count_and_size_of(id);
        rules::exceeds_limit(queue, (count, bytes), queue.message_size_for_limit(message))
            && self.immediate_capacity(clients, id) <= count
    }

    /// Builds the facts for the entries that length limits drop because of `pending`, each with
    /// whether it is durable.
    pub(super) fn overflow_facts(
        &self,
        clients: &Clients,
        pending: &PendingEntries,
    ) -> Vec<(Fact, bool)> {
        let dropped = pending.order.iter().filter_map(|&queue| {
            let (ranges, durable) =
                self.find_overflow_entries(clients, queue, pending, DROPPED_PER_CALL)?;
            let why = Why::Overflow;
            Some((Fact::Settled { queue, ranges, why }, durable))
        });
        dropped.collect()
    }

    /// Returns the entries that a `drop-head` queue drops because of `pending`, and whether any is
    /// durable. They are dropped in delivery order, so a priority queue drops its highest
    /// priorities first, as in RabbitMQ. Since a policy may lower a limit by a lot, at most
    /// `at_once` plus the number of pending entries are dropped.
    pub(super) fn find_overflow_entries(
        &self,
        clients: &Clients,
        id: QueueId,
        pending: &PendingEntries,
        at_once: usize,
    ) -> Option<(Ranges, bool)> {
        let queue = self.by_id.get(&id)?;
        let added = pending.entries_of(id);
        let at_once = at_once.saturating_add(added.len());
        let (_, added_bytes) = pending.count_and_size_of(id);
        // A queue that dead-letters removes its excess after the new entries are enqueued.
        if queue.settings.overflow != Overflow::DropHead
            || queue.has_dead_letter_exchange()
            || !queue.would_exceed_limit(added.len() as u64, added_bytes)
        {
            return None;
        }
        let mut added = added.to_vec();
        added.sort_unstable_by_key(|(sequence, _, _)| *sequence);
        // Entries that consumers take immediately do not count against the limit.
        let taken = usize::try_from(self.immediate_capacity(clients, id))
            .unwrap_or(usize::MAX)
            .min(added.len());
        let added = added.get(taken..).unwrap_or_default();
        let mut count = queue.index.ready_count() + added.len() as u64;
        let mut bytes = queue.ready_size_for_limit() + added.iter().map(|(_, b, _)| b).sum::<u64>();
        let ready = queue
            .index
            .ready_items()
            .filter(|item| !queue.index.is_exempt_from_expiry(item))
            .map(|i| (i.sequence, queue.entry_size_for_limit(&i), i.durable));
        let mut ready = ready.peekable();
        let mut added = added.iter().copied().peekable();
        let in_order = std::iter::from_fn(|| match (ready.peek(), added.peek()) {
            (Some(waits), Some(comes)) if comes.0 < waits.0 => added.next(),
            (Some(_), _) => ready.next(),
            (None, _) => added.next(),
        });
        let mut gone = Vec::new();
        let mut durable = false;
        for (sequence, weight, is_durable) in in_order {
            if !queue.settings.exceeds_limit(count, bytes) || gone.len() >= at_once {
                break;
            }
            gone.push(sequence);
            durable |= is_durable;
            count -= 1;
            bytes -= weight;
        }
        (!gone.is_empty()).then(|| (sequences_to_ranges(gone), durable))
    }

    /// Returns how many entries the queue's consumers could take now, or 0 if it has ready entries.
    fn immediate_capacity(&self, clients: &Clients, id: QueueId) -> u64 {
        let Some(queue) = self.by_id.get(&id).filter(|q| q.index.ready_count() == 0) else {
            return 0;
        };
        let room = |recipient: &ConsumerRef| {
            let consumer = clients
                .consumers
                .get_by_slot(recipient.slot, recipient.consumer)?;
            if !clients.can_take(consumer) {
                return Some(0);
            }
            let channel = clients.channels.get(&consumer.channel)?;
            let own = match consumer.prefetch {
                0 => u64::MAX,
                limit => limit.saturating_sub(consumer.unsettled),
            };
            Some(own.min(channel.remaining_prefetch()))
        };
        queue
            .consumers
            .eligible_consumers()
            .iter()
            .filter_map(room)
            .fold(0, u64::saturating_add)
    }
}

/// Combines facts into one atomic fact.
fn combine_facts(mut facts: Vec<Fact>) -> Option<Fact> {
    match facts.len() {
        0 | 1 => facts.pop(),
        2.. => Some(Fact::Group(facts)),
    }
}

/// Writes the chunks of a large body as journal records with a reference count of `references`, and
/// returns the message's sizes and chunk locations. Writes nothing if `references` is 0.
fn write_chunks(cx: &mut Context<'_>, message: &Message, references: usize) -> Extent {
    let references = u32::try_from(references).unwrap_or(u32::MAX);
    let chunks: &[Bytes] = if references > 0 {
        message.chunks()
    } else {
        &[]
    };
    let mut written = Chunks::default();
    for chunk in chunks {
        let index = cx.log.append(&Fact::Chunk(chunk.clone()), references);
        if written.count == 0 {
            written.first = index;
        }
        written.count += 1;
    }
    Extent {
        body_bytes: message.body_bytes(),
        total_bytes: message.total_bytes(),
        chunks: written,
    }
}

/// Returns the sizes and chunk locations for a message's journal record. Reuses the existing
/// `chunks` of a large body, if any, and otherwise writes them.
pub(super) fn write_or_share_chunks(
    cx: &mut Context<'_>,
    message: &Message,
    chunks: Chunks,
    references: usize,
) -> Extent {
    if chunks.count > 0 && references > 0 {
        share_chunks(cx, message, chunks, references)
    } else {
        write_chunks(cx, message, references)
    }
}

/// Like [`write_chunks`], but adds references to existing chunk records.
fn share_chunks(
    cx: &mut Context<'_>,
    message: &Message,
    chunks: Chunks,
    references: usize,
) -> Extent {
    for _ in 0..references {
        cx.log.retain_run(chunks.first, chunks.count.into());
    }
    Extent {
        body_bytes: message.body_bytes(),
        total_bytes: message.total_bytes(),
        chunks,
    }
}

/// Builds the message as queues store it, with the `BCC` header moved to its notes (internal
/// metadata).
pub(super) fn build_queued_message(
    settings: &ShardSettings,
    publish: &PublishRef<'_>,
    route: &Route,
) -> Message {
    let chunk_bytes = settings.chunk_bytes;
    let message = match route.stored_properties.as_deref() {
        None => publish.message(chunk_bytes),
        Some(stripped) => publish
            .message_with_properties(stripped, chunk_bytes)
            .with_notes(&encode_bcc_metadata(publish.properties)),
    };
    with_mqtt_metadata(message, &route.notes)
}

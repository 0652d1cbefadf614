//! Assigns the messages of a shared subscription (a group) to its members.
//!
//! A member is assigned what its client can accept now, plus a few entries whose messages are being
//! read from disk. A slow member therefore holds back nothing that others could receive.
//!
//! An *entry* is a message's place in a queue, and its *sequence* is its position. The *head* is
//! the first entry that is ready for delivery.
//!
//! A *QoS 0 group* is a group whose members receive messages only with QoS 0. A connection's
//! *credit* is the number of bytes that may still be added to its send buffer.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use menzil_model::fact::{AssignedEntry, Entry, Packed, SessionChange, StoredEntry};
use menzil_model::{Fact, Message, QueueId, Sequence};

use super::qos0::is_droppable_qos0;
use super::{SessionSettings, Sessions};
use crate::api::Context;
use crate::delivery::RoutedPublish;
use crate::memory::SlotIndex;
use crate::mqtt::{
    DeliveryFlags, GroupMember, SharedMessageAssignment, SharedSubscriptionGroup, TopicNotes,
};
use crate::publish_rules as rules;
use crate::queue::{QueueItem, for_each_journal_record_of, mqtt_session_sequence};
use crate::shard::Shard;
use crate::shard::clients::Clients;
use crate::shard::publish::{AdmissionChecker, PendingEntries};
use crate::shard::queues::{QueueRef, Queues};

pub use menzil_model::mqtt::SharedStrategy;

/// A shared subscription assigns nothing to a member whose queue has this many ready entries.
pub(super) const ASSIGNED_READY_MAX: u64 = 32;

/// The most entries that are assigned to members in one journal record.
const ASSIGN_BATCH_MAX: usize = 256;

/// The most members whose queue lengths are compared to choose the least loaded one for a message.
/// Members are taken in round-robin order.
const MEMBERS_COMPARED_MAX: usize = 32;

/// A memory limit under which a message that is already loaded always stays in memory.
const NO_MEMORY_LIMIT: u64 = u64::MAX;

/// An entry of a shared subscription that is being assigned to a member's session.
#[derive(Debug)]
pub(super) struct MemberAssignment {
    entry: StoredEntry,
    group_sequence: Sequence,
    content: Option<Arc<Message>>,
}

/// The member that receives the next entry of a shared subscription.
struct ChosenMember {
    /// The member's position in the round-robin order.
    position: usize,
    session: QueueId,
    member: GroupMember,
}

/// The assignments that are yet to be written to the journal, by receiving session.
type AssignmentsByMember = BTreeMap<QueueId, Vec<MemberAssignment>>;

impl Shard {
    /// Assigns a shared subscription's entries to its members, until its queue is empty or no
    /// member can accept more.
    pub(crate) fn dispatch_shared_subscription(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        slot: SlotIndex,
    ) {
        let Some(queue) = self.queues.by_id.get_by_slot(slot, id) else {
            return;
        };
        let Some(filter) = queue.role.shared_subscription_filter().cloned() else {
            return;
        };
        if queue.settings.unacked_max.is_some()
            && let Some(group) = self.sessions.groups.get(&filter)
        {
            self.queues
                .count_offline_assignments(QueueRef { id, slot }, group);
        }
        while !self.queues.over_limit.is_suspended(id) {
            let has_more = self.assign_batch_to_members(cx, id, slot, &filter);
            if !has_more {
                break;
            }
        }
    }

    /// Assigns up to `ASSIGN_BATCH_MAX` entries to members, with one journal record. Returns true
    /// if there may be more to assign.
    fn assign_batch_to_members(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        slot: SlotIndex,
        filter: &Bytes,
    ) -> bool {
        let mut assignments = AssignmentsByMember::new();
        let mut count = 0;
        while count < ASSIGN_BATCH_MAX {
            let head = self
                .queues
                .by_id
                .get_by_slot(slot, id)
                .filter(|queue| queue.allows_delivery())
                .and_then(|queue| queue.index.head().copied());
            let Some(head) = head else {
                break;
            };
            if head.has_expired(cx.now) {
                // If any entry was removed, the new head may be assignable.
                if self.expire_due_entries(cx, id) {
                    continue;
                }
                break;
            }
            let Some(chosen) = self.sessions.choose_group_member(
                &self.queues,
                &self.clients,
                &self.settings.sessions,
                filter,
                &head,
                &assignments,
            ) else {
                break;
            };
            if self.settings.sessions.shared_strategy != SharedStrategy::Sticky
                && let Some(group) = self.sessions.groups.get_mut(filter)
            {
                group.advance_round_robin_past(chosen.position);
            }
            self.assign_next_message_to_member(
                cx,
                QueueRef { id, slot },
                chosen.session,
                chosen.member,
                Some(&mut assignments),
            );
            count += 1;
        }
        self.journal_member_assignments(cx, id, assignments);
        count == ASSIGN_BATCH_MAX
    }

    /// Assigns the first entry of a shared subscription to a member, and returns its sequence in
    /// the member's queue. A durable assignment is added to `assignments` for the caller to record.
    /// If `assignments` is `None`, the caller must send the entry at once, out of order.
    pub(super) fn assign_next_message_to_member(
        &mut self,
        cx: &mut Context<'_>,
        group_ref: QueueRef,
        session: QueueId,
        member: GroupMember,
        assignments: Option<&mut AssignmentsByMember>,
    ) -> Option<Sequence> {
        let queue = self.queues.by_id.get_by_ref_mut(group_ref)?;
        let (item, content) = queue.index.take_head()?;
        queue.charge_delivery_rate(cx.now);
        if is_droppable_qos0(&item, member.options.qos() == 0) {
            self.sessions.qos0.remove(group_ref.id, &item);
        }
        queue.memory.mark_recently_used();
        let group_sequence = item.sequence;
        let content = content.or_else(|| queue.index.unacked_message(group_sequence).cloned());
        let flags = DeliveryFlags {
            was_sent_on_arrival: assignments.is_none(),
            ..delivery_flags_for_member(group_sequence, member)
        };
        // Assignments that are not applied yet will take the member's next sequences.
        let pending = assignments
            .as_ref()
            .and_then(|assignments| assignments.get(&session))
            .map_or(0, |assignments| assignments.len() as u64);
        let target = self.queues.by_id.get_by_slot_mut(member.slot, session)?;
        if let Some(session) = target.role.session_mut() {
            session.last_shared_queue = group_ref.id;
        }

        let sequence = mqtt_session_sequence(target.next_sequence + pending, flags.to_bits());
        let entry = StoredEntry {
            sequence,
            ..item.to_stored_entry()
        };
        let assignment = MemberAssignment {
            entry,
            group_sequence,
            content,
        };
        let is_journaled = item.durable && member.durable && flags.qos > 0;
        if is_journaled && let Some(assignments) = assignments {
            assignments.entry(session).or_default().push(assignment);
        } else {
            self.assign_without_journaling(
                cx,
                group_ref.id,
                item.durable,
                session,
                member.slot,
                assignment,
            );
        }
        Some(sequence)
    }

    /// Assigns a shared subscription's entry to a member without journaling that. After a crash, a
    /// durable entry is ready in the shared subscription's queue again.
    fn assign_without_journaling(
        &mut self,
        cx: &mut Context<'_>,
        group: QueueId,
        is_durable: bool,
        session: QueueId,
        slot: SlotIndex,
        assignment: MemberAssignment,
    ) {
        let group_sequence = assignment.group_sequence;
        // Only QoS 1 can be redelivered: with QoS 0 or 2, the entry leaves the shared
        // subscription's queue before it is sent.
        let may_be_redelivered =
            is_durable && DeliveryFlags::from_sequence(assignment.entry.sequence).qos == 1;
        let commit_index =
            self.prepare_unjournaled_delivery(cx, group, group_sequence, may_be_redelivered);

        // The member's entry is a second reference to the stored message.
        let durable = false;
        let mut item = QueueItem::from_stored_entry(assignment.entry, durable);
        self.queues.retain_stored_message(cx, &item);

        let Some(queue) = self.queues.by_id.get_by_slot_mut(slot, session) else {
            return;
        };
        if self.queues.is_replicated {
            queue.keep_transient_entry_decoded(&mut item);
            self.queues.has_transient_messages |= !may_be_redelivered;
        }

        let is_qos0_group = false;
        if is_droppable_qos0(&item, is_qos0_group) {
            self.sessions
                .qos0
                .add(queue, item.sequence, item.extent.total_bytes);
        }
        queue
            .commit_wait
            .wait_for_queue_move_commit(durable, commit_index);
        queue.record_arrival(self.queues.arrival_second);
        queue.advance_sequence_past(item.sequence);
        queue.counters.entered += 1;
        queue
            .index
            .insert(item, assignment.content, NO_MEMORY_LIMIT);
        let source = SharedMessageAssignment {
            group,
            group_sequence,
            durable: false,
        };
        if let Some(session) = queue.role.session_mut() {
            session.shared_assignments.insert(item.sequence, source);
            session.record_enqueued_message(item.sequence);
        }
        self.queues.schedule_queue_at_slot(session, slot);
    }

    /// Marks a group's entry as delivered if it may be redelivered after a crash. Returns the
    /// journal index whose commit the delivery waits for, or 0 if it does not wait.
    #[inline]
    fn prepare_unjournaled_delivery(
        &mut self,
        cx: &mut Context<'_>,
        group: QueueId,
        group_sequence: Sequence,
        may_be_redelivered: bool,
    ) -> u64 {
        let queue = self.queues.by_id.get(&group);
        // The watermark is the sequence below which entries count as delivered after a crash.
        let watermark =
            queue.and_then(|queue| queue.watermarks.next_watermark_to_journal(group_sequence));
        // In a cluster, the delivery waits for the same commit as a delivery of a transient entry
        // from the group's queue.
        let source_index = match queue {
            Some(queue) if self.queues.is_replicated => {
                queue.commit_wait.commit_index_for_transient()
            }
            Some(_) | None => 0,
        };
        let watermark_index = match watermark {
            Some(below) if may_be_redelivered => {
                let fact = Fact::Delivering {
                    queue: group,
                    below,
                };
                let write_to_journal = true;
                self.journal_and_apply(cx, fact, write_to_journal)
            }
            Some(_) | None => 0,
        };
        watermark_index.max(source_index)
    }

    /// Journals, as one record, which member got each durable message of a shared subscription.
    fn journal_member_assignments(
        &mut self,
        cx: &mut Context<'_>,
        group: QueueId,
        assignments: AssignmentsByMember,
    ) {
        if assignments.is_empty() {
            return;
        }
        let mut facts = Vec::new();
        for (session, batch) in &assignments {
            let queue = *session;
            let Some(entries) = Packed::pack(batch.iter().map(|assignment| assignment.entry))
            else {
                continue;
            };
            facts.push(Fact::Copied { queue, entries });
            // `here` is the sequence in the member's queue, and `there` is the sequence in the
            // group's queue.
            let entries = batch
                .iter()
                .map(|assignment| AssignedEntry {
                    here: assignment.entry.sequence,
                    there: assignment.group_sequence,
                })
                .collect();
            facts.push(Fact::Session {
                session: queue,
                change: SessionChange::Lent { group, entries },
            });
            facts.extend(self.queues.delivery_record_for_assignment(queue, batch));
        }

        let write_to_journal = true;
        self.journal_and_apply(cx, Fact::Group(facts), write_to_journal);
        for (session, batch) in assignments {
            if let Some(queue) = self.queues.by_id.get_mut(&session) {
                for assignment in batch {
                    queue
                        .index
                        .cache_message_in_entry(assignment.entry.sequence, assignment.content);
                }
            }
            self.queues.schedule_queue(session);
        }
    }
}

impl Sessions {
    /// Whether the first entry of a shared subscription could be assigned to a member now.
    pub(super) fn can_assign_to_member(
        &self,
        queues: &Queues,
        clients: &Clients,
        settings: &SessionSettings,
        now: u64,
        group_ref: QueueRef,
        filter: &Bytes,
    ) -> bool {
        let queue = queues
            .by_id
            .get_by_ref(group_ref)
            .filter(|queue| queue.allows_delivery());
        let Some(head) = queue.and_then(|queue| queue.index.head()) else {
            return false;
        };
        if head.has_expired(now) || queues.over_limit.is_suspended(group_ref.id) {
            return false;
        }
        let assignments = AssignmentsByMember::new();
        self.choose_group_member(queues, clients, settings, filter, head, &assignments)
            .is_some()
    }

    /// Chooses the member of a shared subscription that receives the entry `head`.
    fn choose_group_member(
        &self,
        queues: &Queues,
        clients: &Clients,
        settings: &SessionSettings,
        filter: &Bytes,
        head: &QueueItem,
        assignments: &AssignmentsByMember,
    ) -> Option<ChosenMember> {
        let group = self.groups.get(filter)?;
        let pending = |id: &QueueId| assignments.get(id).map_or(&[][..], Vec::as_slice);
        let can_accept = |(_, (id, member)): &(usize, (QueueId, GroupMember))| {
            queues.member_can_accept_message(clients, *id, member.slot, head, pending(id))
        };
        let mut rotation = group.connected_members().enumerate();
        let found = match settings.shared_strategy {
            SharedStrategy::RoundRobin => rotation.find(can_accept),
            SharedStrategy::Sticky => rotation.next().filter(can_accept),
            SharedStrategy::LeastInFlight => {
                let compared = rotation.filter(can_accept).take(MEMBERS_COMPARED_MAX);
                compared.min_by_key(|(_, (id, member))| {
                    let queue = queues.by_id.get_by_slot(member.slot, *id);
                    queue.map_or(0, |queue| queue.index.len()) + pending(id).len() as u64
                })
            }
        };
        let (position, (session, member)) = found?;
        Some(ChosenMember {
            position,
            session,
            member,
        })
    }

    /// Schedules delivery from a session's shared subscriptions when its client can accept more.
    /// They take turns, starting after the one that last assigned the session an entry.
    pub(super) fn schedule_shared_subscriptions(
        &self,
        queues: &mut Queues,
        clients: &Clients,
        settings: &SessionSettings,
        now: u64,
        session_ref: QueueRef,
    ) {
        let Some(member) = queues.session(session_ref) else {
            return;
        };
        if !member.subscriptions.has_shared_subscription() {
            return;
        }
        let assignable = |filter: &Bytes| {
            let id = self.groups.get(filter)?.queue?;
            let group = queues.by_id.ref_of(id)?;
            self.can_assign_to_member(queues, clients, settings, now, group, filter)
                .then_some(group)
        };
        let mut groups: Vec<_> = member
            .subscriptions
            .shared_subscription_filters()
            .filter_map(assignable)
            .collect();
        // `false` sorts first, so the groups after the one that was served last are at the front.
        groups.sort_unstable_by_key(|group| (group.id <= member.last_shared_queue, group.id));
        for group in groups {
            queues.schedule_queue_at_slot(group.id, group.slot);
        }
    }
}

impl Queues {
    /// Excludes the entries of offline members from `max-unacked`. They would otherwise stop the
    /// other members until those sessions end.
    #[inline(never)]
    fn count_offline_assignments(&mut self, group_ref: QueueRef, group: &SharedSubscriptionGroup) {
        let count = if group.are_all_members_connected() {
            0
        } else {
            // A session with assigned entries is never dormant.
            group
                .members()
                .filter_map(|id| self.by_id.get_non_dormant(self.by_id.slot_of(&id)?, id))
                .filter_map(|queue| queue.role.session())
                .filter(|session| session.connection.is_none())
                .flat_map(|session| session.shared_assignments.values())
                .filter(|assignment| assignment.group == group_ref.id)
                .count()
        };
        if let Some(queue) = self.by_id.get_by_ref_mut(group_ref)
            && queue.set_offline_assignment_count(count as u64)
        {
            // The consumers of other protocols have already had their turn.
            self.schedule_queue_at_slot(group_ref.id, group_ref.slot);
        }
    }

    /// Adds a reference to an entry's message, in the journal or in temporary disk space.
    #[inline]
    fn retain_stored_message(&self, cx: &mut Context<'_>, item: &QueueItem) {
        for_each_journal_record_of(item, &mut |first, count| cx.log.retain_run(first, count));
        if let Some(pager) = self.page_budget.message_pager()
            && item.is_paged_out()
        {
            pager.retain(item.origin);
        }
    }

    /// Whether a session's client can accept one more message now or soon.
    fn member_can_accept_message(
        &self,
        clients: &Clients,
        id: QueueId,
        slot: SlotIndex,
        head: &QueueItem,
        pending: &[MemberAssignment],
    ) -> bool {
        let Some(queue) = self.by_id.get_by_slot(slot, id) else {
            return false;
        };
        let Some(session) = queue.role.session() else {
            return false;
        };
        let Some(client) = session.connection else {
            return false;
        };

        let connection = clients
            .connections
            .get_by_slot(client.slot, client.connection);
        let bytes: u64 = pending
            .iter()
            .map(|assignment| assignment.entry.extent.total_bytes)
            .sum();
        let is_below_byte_limit =
            session.in_flight.total_bytes() + queue.ready_size_for_limit() + bytes
                < u64::from(client.bytes_max);
        let pending_credit = i64::try_from(bytes).unwrap_or(i64::MAX);
        let waiting = queue.index.ready_count() + pending.len() as u64;
        let in_flight = session.in_flight.len() as u64;

        // QoS 0 does not count against Receive Maximum, but waits behind messages that do.
        let bypasses_receive_max =
            DeliveryFlags::from_sequence(head.sequence).qos == 0 && waiting == 0;
        let has_credit =
            connection.is_some_and(|connection| connection.delivery_credit() > pending_credit);
        let fits_in_flight =
            is_below_byte_limit && in_flight + waiting < u64::from(client.in_flight_max);
        has_credit && waiting < ASSIGNED_READY_MAX && (bypasses_receive_max || fits_in_flight)
    }

    /// Returns the journal fact that marks a shared subscription's only assigned message as
    /// delivered, if it is sure to be sent at once. It goes in the same record as the assignment.
    fn delivery_record_for_assignment(
        &self,
        session: QueueId,
        assignments: &[MemberAssignment],
    ) -> Option<Fact> {
        let [assignment] = assignments else {
            return None;
        };
        let queue = self.by_id.get(&session)?;
        let sequence = assignment.entry.sequence;
        let is_next = queue.index.ready_count() == 0
            && assignment.content.is_some()
            && DeliveryFlags::from_sequence(sequence).qos > 0;
        is_next.then_some(Fact::Delivering {
            queue: session,
            below: Sequence(sequence.0 + 1),
        })
    }
}

impl AdmissionChecker<'_> {
    /// Decides whether a shared subscription's queue accepts a message. Returns `None` if the queue
    /// is full, or for QoS 0 if no consumer is connected and `queue_qos0` is off. `is_stored` says
    /// whether the message is written to the journal.
    pub(super) fn admit_to_shared_subscription(
        &mut self,
        now: u64,
        publish: &RoutedPublish,
        pending: &PendingEntries,
        group_ref: QueueRef,
        is_stored: bool,
    ) -> Option<Entry> {
        let queue = self.queues.by_id.get_by_ref(group_ref)?;
        let group = queue
            .role
            .shared_subscription_filter()
            .and_then(|filter| self.sessions.groups.get(filter));
        let has_connected_member = group.is_some_and(SharedSubscriptionGroup::has_connected_member);
        let is_qos0_group = group.is_some_and(SharedSubscriptionGroup::is_connected_and_all_qos0);
        let has_consumer = has_connected_member || !queue.consumers.has_no_consumers();
        let published = TopicNotes::read(publish.message.notes()).unwrap_or_default();
        let queues_qos0 = self.settings.sessions.queue_qos0;
        if rules::drops_while_offline(published.qos, has_consumer, queues_qos0) {
            self.queues.counters.session_offline_dropped += 1;
            return None;
        }

        let pending_totals = pending.totals_of(group_ref.id);
        if rules::is_session_full(queue, pending_totals, publish.message.total_bytes()) {
            self.monitoring.record_session_limit_discard(
                self.queues,
                self.sessions,
                &self.settings.sessions,
                group_ref.id,
                pending_totals.count,
                1,
            );
            if let Some(queue) = self.queues.by_id.get_by_ref_mut(group_ref) {
                queue.counters.refused += 1;
            }
            return None;
        }

        let flags = DeliveryFlags {
            qos: published.qos,
            retain: publish.retain,
            ..DeliveryFlags::default()
        };
        let sequence = queue.sequence_for_new_message(flags.to_bits(), now, pending_totals.count);
        let counts_as_qos0 = published.qos == 0 || (is_qos0_group && !is_stored);
        if counts_as_qos0 {
            self.sessions
                .qos0
                .add(queue, sequence, publish.message.total_bytes());
        }

        // The last argument of `is_session_entry_durable` is true because a group's queue is always
        // durable.
        Some(Entry {
            queue: group_ref.id,
            sequence,
            expires_at: queue.expires_at(now, publish.ttl),
            durable: rules::is_session_entry_durable(is_stored, published.qos, true),
        })
    }
}

/// Returns the QoS and flags with which a member receives an entry of its group.
#[inline]
fn delivery_flags_for_member(group_sequence: Sequence, member: GroupMember) -> DeliveryFlags {
    let published = DeliveryFlags::from_sequence(group_sequence);
    DeliveryFlags {
        qos: published.qos.min(member.options.qos()),
        retain: published.retain && member.options.retain_as_published(),
        was_sent_on_arrival: false,
        shared: true,
    }
}

//! Assigns the messages of a shared subscription (a group) to its members.
//!
//! A member is assigned what its client can accept now, plus a few entries whose messages are being
//! read. A slow member therefore holds back nothing that others could receive.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use menzil_model::fact::{Entry, Lent, Packed, SessionChange, StoredEntry};
use menzil_model::{Fact, Message, QueueId, Sequence};

use super::super::Shard;
use super::super::clients::Clients;
use super::super::publish::PendingEntries;
use super::super::queues::Queues;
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
use crate::shard::publish::AdmissionChecker;

pub use menzil_model::mqtt::SharedStrategy;

/// A shared subscription assigns nothing to a member whose queue has this many ready entries.
pub(super) const ASSIGNED_READY_MAX: u64 = 32;

/// The most entries that are assigned to members in one journal record.
const ASSIGN_BATCH_MAX: usize = 256;

/// The most members whose queue lengths are compared to choose the least loaded one for a message.
/// Members are taken in round-robin order.
const MEMBERS_COMPARED_MAX: usize = 32;

/// An entry of a shared subscription that is being assigned to a member's session.
#[derive(Debug)]
pub(super) struct MemberAssignment {
    entry: StoredEntry,
    group_sequence: Sequence,
    content: Option<Arc<Message>>,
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
        place: SlotIndex,
    ) {
        let filter = self
            .queues
            .by_id
            .get_by_slot(place, id)
            .and_then(|queue| queue.role.shared_subscription_filter().cloned());
        let Some(filter) = filter else {
            return;
        };
        while !self.queues.over_limit.is_suspended(id)
            && self.assign_batch_to_members(cx, id, place, &filter)
        {}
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
                .and_then(|queue| queue.index.head().copied());
            let Some(head) = head else {
                break;
            };
            if head.has_expired(cx.now) {
                if self.expire_due_entries(cx, id) {
                    continue;
                }
                break;
            }
            let Some((at, session, member)) = self.sessions.choose_group_member(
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
                group.advance_round_robin_past(at);
            }
            self.assign_next_message_to_member(
                cx,
                (id, slot),
                session,
                member,
                Some(&mut assignments),
            );
            count += 1;
        }
        self.journal_member_assignments(cx, id, assignments);
        count == ASSIGN_BATCH_MAX
    }

    /// Assigns the first entry of a shared subscription to a member, and returns its sequence in
    /// the member's queue. A durable assignment is added to `loans` for the caller to record. If
    /// `loans` is `None`, the caller must send the entry at once, out of order.
    pub(super) fn assign_next_message_to_member(
        &mut self,
        cx: &mut Context<'_>,
        (id, place): (QueueId, SlotIndex),
        session: QueueId,
        member: GroupMember,
        loans: Option<&mut AssignmentsByMember>,
    ) -> Option<Sequence> {
        let queue = self.queues.by_id.get_by_slot_mut(place, id)?;
        let (item, content) = queue.index.take_head()?;
        if is_droppable_qos0(&item, member.options.qos() == 0) {
            self.sessions.qos0.remove(id, &item);
        }
        queue.content.mark_recently_used();
        let there = item.sequence;
        let content = content.or_else(|| queue.index.unacked_message(there).cloned());
        let published = DeliveryFlags::from_sequence(there);
        let grant = DeliveryFlags {
            qos: published.qos.min(member.options.qos()),
            retain: published.retain && member.options.retain_as_published(),
            sent: loans.is_none(),
            shared: true,
        };
        let pending = loans
            .as_ref()
            .and_then(|loans| loans.get(&session))
            .map_or(0, |loans| loans.len() as u64);
        let target = self.queues.by_id.get_by_slot_mut(member.slot, session)?;
        if let Some(session) = target.role.session_mut() {
            session.last_group = id;
        }
        let here = mqtt_session_sequence(target.next_sequence + pending, grant.to_bits());
        let entry = StoredEntry {
            sequence: here,
            ..item.to_stored_entry()
        };
        let loan = MemberAssignment {
            entry,
            group_sequence: there,
            content,
        };
        if let Some(loans) = loans.filter(|_| item.durable && member.durable && grant.qos > 0) {
            loans.entry(session).or_default().push(loan);
        } else {
            self.assign_without_journaling(cx, id, item.durable, session, member.slot, loan);
        }
        Some(here)
    }

    /// Assigns a shared subscription's entry to a member without journaling that. After a crash, a
    /// durable entry is ready in the shared subscription's queue again.
    fn assign_without_journaling(
        &mut self,
        cx: &mut Context<'_>,
        group: QueueId,
        is_durable: bool,
        session: QueueId,
        place: SlotIndex,
        loan: MemberAssignment,
    ) {
        let there = loan.group_sequence;
        let queue = self.queues.by_id.get(&group);
        let due = queue.and_then(|queue| queue.mark.next_watermark_to_journal(there));
        // Only QoS 1 can be redelivered: with QoS 0 or 2, the entry leaves the shared
        // subscription's queue before it is sent.
        let may_come_again =
            is_durable && DeliveryFlags::from_sequence(loan.entry.sequence).qos == 1;
        let held = queue
            .filter(|_| self.queues.is_replicated)
            .map_or(0, |queue| queue.moved.commit_index_for_transient());
        let marked = match due.filter(|_| may_come_again) {
            Some(below) => self.journal_and_apply(
                cx,
                Fact::Delivering {
                    queue: group,
                    below,
                },
                true,
            ),
            None => 0,
        };
        let mut item = QueueItem::from_stored_entry(loan.entry, false);
        for_each_journal_record_of(&item, &mut |first, count| cx.log.retain_run(first, count));
        if let Some(pager) = self
            .queues
            .page_budget
            .message_pager()
            .filter(|_| item.is_paged_out())
        {
            pager.retain(item.origin);
        }
        let Some(queue) = self.queues.by_id.get_by_slot_mut(place, session) else {
            return;
        };
        if self.queues.is_replicated {
            queue.mark_entry_non_durable(&mut item);
            self.queues.has_transient_messages |= !may_come_again;
        }
        if is_droppable_qos0(&item, false) {
            self.sessions
                .qos0
                .add(queue, item.sequence, item.extent.total_bytes);
        }
        queue
            .moved
            .wait_for_queue_move_commit(false, marked.max(held));
        queue.record_arrival(self.queues.arrival_second);
        queue.advance_sequence_past(item.sequence);
        queue.counters.entered += 1;
        queue.index.insert(item, loan.content, u64::MAX);
        let source = SharedMessageAssignment {
            group,
            group_sequence: there,
            durable: false,
        };
        if let Some(session) = queue.role.session_mut() {
            session.assigned.insert(item.sequence, source);
            session.record_enqueued_message(item.sequence);
        }
        self.queues.schedule_queue_at_slot(session, place);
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
            let Some(entries) = Packed::pack(batch.iter().map(|one| one.entry)) else {
                continue;
            };
            facts.push(Fact::Copied { queue, entries });
            let entries = batch
                .iter()
                .map(|assignment| Lent {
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
        self.journal_and_apply(cx, Fact::Group(facts), true);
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
        (id, slot): (QueueId, SlotIndex),
        filter: &Bytes,
    ) -> bool {
        let queue = queues.by_id.get_by_slot(slot, id);
        let head = queue.and_then(|queue| queue.index.head());
        let living = head.filter(|head| !head.has_expired(now));
        !queues.over_limit.is_suspended(id)
            && living.is_some_and(|head| {
                self.choose_group_member(
                    queues,
                    clients,
                    settings,
                    filter,
                    head,
                    &AssignmentsByMember::new(),
                )
                .is_some()
            })
    }

    /// Chooses the member of a shared subscription that receives the entry. Also returns the
    /// member's position in the round-robin order.
    fn choose_group_member(
        &self,
        queues: &Queues,
        clients: &Clients,
        settings: &SessionSettings,
        filter: &Bytes,
        head: &QueueItem,
        assignments: &AssignmentsByMember,
    ) -> Option<(usize, QueueId, GroupMember)> {
        let group = self.groups.get(filter)?;
        let pending = |id: &QueueId| assignments.get(id).map_or(&[][..], Vec::as_slice);
        let has_room = |(_, (id, member)): &(usize, (QueueId, GroupMember))| {
            queues.member_can_accept_message(clients, *id, member.slot, head, pending(id))
        };
        let mut rotation = group.connected_members().enumerate();
        let found = match settings.shared_strategy {
            SharedStrategy::RoundRobin => rotation.find(has_room),
            SharedStrategy::Sticky => rotation.next().filter(has_room),
            SharedStrategy::LeastInFlight => {
                let compared = rotation.filter(has_room).take(MEMBERS_COMPARED_MAX);
                compared.min_by_key(|(_, (id, member))| {
                    let queue = queues.by_id.get_by_slot(member.slot, *id);
                    queue.map_or(0, |queue| queue.index.len()) + pending(id).len() as u64
                })
            }
        };
        found.map(|(at, (id, member))| (at, id, member))
    }

    /// Schedules delivery from a session's shared subscriptions when its client can accept more.
    /// They take turns, starting after the one that last assigned the session an entry.
    pub(super) fn schedule_shared_subscriptions(
        &self,
        queues: &mut Queues,
        clients: &Clients,
        settings: &SessionSettings,
        now: u64,
        at: (QueueId, SlotIndex),
    ) {
        let session = queues.session(at);
        let Some(member) =
            session.filter(|session| session.subscriptions.has_shared_subscription())
        else {
            return;
        };
        let assignable = |filter: &Bytes| {
            let id = self.groups.get(filter)?.queue?;
            let group = (id, queues.by_id.slot_of(&id)?);
            self.can_assign_to_member(queues, clients, settings, now, group, filter)
                .then_some(group)
        };
        let mut groups: Vec<_> = member
            .subscriptions
            .shared_subscription_filters()
            .filter_map(assignable)
            .collect();
        groups.sort_unstable_by_key(|(id, _)| (*id <= member.last_group, *id));
        for (id, slot) in groups {
            queues.schedule_queue_at_slot(id, slot);
        }
    }
}

impl Queues {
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
        let fits = session.in_flight.total_bytes() + queue.ready_size_for_limit() + bytes
            < u64::from(client.bytes_max);
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        let waiting = queue.index.ready_count() + pending.len() as u64;
        let out = session.in_flight.len() as u64;
        // QoS 0 does not count against Receive Maximum, but waits behind messages that do.
        let passes = DeliveryFlags::from_sequence(head.sequence).qos == 0 && waiting == 0;
        connection.is_some_and(|connection| connection.delivery_credit() > bytes)
            && waiting < ASSIGNED_READY_MAX
            && (passes || fits && out + waiting < u64::from(client.receive_max))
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
    /// is full, or for QoS 0 if no consumer is connected and `queue_qos0` is off.
    pub(super) fn admit_to_shared_subscription(
        &mut self,
        now: u64,
        publish: &RoutedPublish,
        pending: &PendingEntries,
        (id, slot): (QueueId, SlotIndex),
        is_stored: bool,
    ) -> Option<Entry> {
        let queue = self.queues.by_id.get_by_slot(slot, id)?;
        let group = queue
            .role
            .shared_subscription_filter()
            .and_then(|filter| self.sessions.groups.get(filter));
        let is_attended = group.is_some_and(SharedSubscriptionGroup::has_connected_member);
        let is_qos0_group = group.is_some_and(SharedSubscriptionGroup::is_connected_and_all_qos0);
        let has_consumer = is_attended || !queue.consumers.has_no_consumers();
        let published = TopicNotes::read(publish.message.notes()).unwrap_or_default();
        let queues_qos0 = self.settings.sessions.queue_qos0;
        if rules::drops_offline(published.qos, has_consumer, queues_qos0) {
            self.queues.counters.session_offline_dropped += 1;
            return None;
        }
        let (before, bytes_before) = pending.count_and_size_of(id);
        if rules::is_session_full(queue, (before, bytes_before), publish.message.total_bytes()) {
            self.watch.record_session_limit_discard(
                self.queues,
                self.sessions,
                &self.settings.sessions,
                id,
                before,
                1,
            );
            if let Some(queue) = self.queues.by_id.get_by_slot_mut(slot, id) {
                queue.counters.refused += 1;
            }
            return None;
        }
        let flags = DeliveryFlags {
            qos: published.qos,
            retain: publish.retain,
            ..DeliveryFlags::default()
        };
        let sequence = queue.sequence_for_new_message(flags.to_bits(), now, before);
        if published.qos == 0 || is_qos0_group && !is_stored {
            self.sessions
                .qos0
                .add(queue, sequence, publish.message.total_bytes());
        }
        Some(Entry {
            queue: id,
            sequence,
            expires_at: queue.expires_at(now, publish.ttl),
            durable: rules::is_session_entry_durable(is_stored, published.qos, true),
        })
    }
}

//! Shared subscriptions: groups of sessions that consume from one queue.
//!
//! A message waits as an *entry* in the group's queue until it is *assigned* to one member. It is
//! then also in that member's queue, and stays unacknowledged in the group's queue until the member
//! settles or returns it. The journal records a return as [`GivenBack`]. A member is *suspended*
//! while it lacks the read permission.

use bytes::Bytes;
use menzil_model::fact::{GivenBack, QueueDefinition, RemovalReason, SessionChange};
use menzil_model::{Fact, QueueId, Sequence, Table, TableBuilder, Value};

use super::{SessionSettings, Sessions};
use crate::api::Context;
use crate::mqtt::{
    DeliveryFlags, GroupMember, SHARED_FILTER_ARGUMENT, Session, SharedSubscriptionGroup,
    plain_filter, shared_queue_name, split_shared_filter,
};
use crate::queue::{Queue, sequence_range_ignoring_flags};
use crate::shard::clients::Clients;
use crate::shard::queues::{QueueRef, Queues};
use crate::shard::{DiscardReason, Shard};
use crate::topology::Topology;

impl Shard {
    /// The queues of shared subscriptions.
    #[doc(hidden)]
    pub fn shared_queues(&self) -> Vec<QueueId> {
        self.sessions
            .groups
            .iter()
            .filter_map(|(_, group)| group.queue)
            .collect()
    }

    /// How many messages of shared subscriptions would be discarded with a client's session,
    /// because the session is the last member of those subscriptions. Messages that are assigned to
    /// the session are not included.
    #[doc(hidden)]
    pub fn shared_backlog_of(&self, client_id: &[u8]) -> u64 {
        let Some(id) = self.session_id(client_id) else {
            return 0;
        };
        let mut backlog = 0;
        for (_, group) in self.sessions.groups.iter() {
            let is_last_member = group.members().eq([id]) && !group.is_suspended(id);
            if is_last_member
                && let Some(queue_id) = group.queue
                && let Some(queue) = self.queues.by_id.get(&queue_id)
                && !queue.is_paused()
            {
                let assigned = self.queues.find_session(id).map_or(0, |session| {
                    session
                        .shared_assignments
                        .values()
                        .filter(|assignment| assignment.group == queue_id)
                        .count()
                });
                backlog += queue.index.len().saturating_sub(assigned as u64);
            }
        }
        backlog
    }

    /// Creates the missing queues of the shared subscriptions in `facts`. Returns the journal index
    /// that the SUBACK waits for, or 0 if none was created.
    pub(super) fn create_missing_shared_queues(
        &mut self,
        cx: &mut Context<'_>,
        facts: &[Fact],
    ) -> u64 {
        let mut declarations: Vec<Fact> = Vec::new();
        let mut filters: Vec<&Bytes> = facts
            .iter()
            .filter_map(shared_subscription_filter_of)
            .collect();
        filters.sort_unstable();
        filters.dedup();
        for filter in filters {
            let group = self.sessions.groups.get(filter);
            if group.is_none_or(|group| group.queue.is_none()) {
                let id = QueueId(self.next_queue + declarations.len() as u64);
                let is_taken = |name: &[u8]| self.queue_id(name).is_some();
                let definition = self
                    .settings
                    .sessions
                    .shared_queue_definition(id, filter, is_taken);
                declarations.push(Fact::QueueDeclared(definition));
            }
        }

        if declarations.is_empty() {
            return 0;
        }
        let write_to_journal = true;
        self.journal_and_apply(cx, Fact::Group(declarations), write_to_journal)
    }

    /// Removes a QoS 0 or 2 message from its shared subscription's queue before it is sent, if its
    /// assignment to the member is not in the journal. Otherwise another member could get it after
    /// a crash (MQTT-4.8.2-5). Returns the journal index that the delivery waits for, or 0 if
    /// nothing was written.
    pub(super) fn remove_from_shared_queue(
        &mut self,
        cx: &mut Context<'_>,
        session_ref: QueueRef,
        sequence: Sequence,
    ) -> u64 {
        let Some(session) = self.queues.session_mut(session_ref) else {
            return 0;
        };
        let Some(assignment) = session.shared_assignments.get(&sequence).copied() else {
            return 0;
        };
        if DeliveryFlags::from_sequence(sequence).qos == 1 || assignment.durable {
            return 0;
        }

        let is_durable = self
            .queues
            .by_id
            .get(&assignment.group)
            .is_some_and(|queue| {
                queue
                    .index
                    .is_unacked_and_durable(assignment.group_sequence)
            });
        if !is_durable {
            return 0;
        }

        if let Some(session) = self.queues.session_mut(session_ref) {
            session.shared_assignments.remove(&sequence);
        }
        self.queues
            .count_removed_delivery(session_ref.id, sequence, assignment.group);
        let fact = Fact::Settled {
            queue: assignment.group,
            ranges: [sequence_range_ignoring_flags(assignment.group_sequence)]
                .into_iter()
                .collect(),
            why: RemovalReason::Acknowledged,
        };
        let write_to_journal = true;
        self.journal_and_apply(cx, fact, write_to_journal)
    }

    /// Moves assigned entries from a session back to their shared subscriptions. `should_return`
    /// gets an entry's QoS and flags, whether it was sent, and the shared subscription's queue.
    pub(super) fn return_to_shared_queues(
        &mut self,
        cx: &mut Context<'_>,
        session_ref: QueueRef,
        should_return: impl Fn(DeliveryFlags, bool, QueueId) -> bool,
    ) {
        let Some(queue) = self.queues.by_id.get_by_ref_mut(session_ref) else {
            return;
        };
        let Some(session) = queue.role.session() else {
            return;
        };

        let mut entries = Vec::new();
        let mut groups = Vec::new();
        let mut durable = false;
        for (&sequence, assignment) in &session.shared_assignments {
            let Some(was_sent) = queue.index.was_sent(sequence) else {
                continue;
            };
            let flags = DeliveryFlags::from_sequence(sequence);
            if should_return(flags, was_sent, assignment.group) {
                entries.push(GivenBack { sequence, was_sent });
                groups.push(assignment.group);
                durable |= assignment.durable;
            }
        }

        if entries.is_empty() {
            return;
        }
        let fact = Fact::Session {
            session: session_ref.id,
            change: SessionChange::GivenBack { entries },
        };
        self.journal_and_apply(cx, fact, durable);
        groups.sort_unstable();
        groups.dedup();
        for group in groups {
            self.queues.schedule_queue(group);
        }
    }

    /// After an unsubscribe, returns the session's unsent entries to the shared subscription.
    pub(super) fn leave_shared_subscription(
        &mut self,
        cx: &mut Context<'_>,
        session_ref: QueueRef,
        filter: &[u8],
    ) {
        if split_shared_filter(filter).is_none() {
            return;
        }
        let group = self.sessions.groups.get(filter);
        let queue = group.and_then(|group| group.queue);
        self.return_to_shared_queues(cx, session_ref, |_, was_sent, source_queue| {
            !was_sent && Some(source_queue) == queue
        });
        self.delete_unused_shared_queues(cx);
        self.sessions
            .schedule_shared_queue(&mut self.queues, filter);
    }

    /// Handles a session's loss or recovery of the permission to read a shared subscription.
    pub(super) fn handle_shared_member_change(
        &mut self,
        cx: &mut Context<'_>,
        session_ref: QueueRef,
        filter: &[u8],
    ) {
        if let Some(group) = self.sessions.groups.get(filter)
            && group.is_suspended(session_ref.id)
            && let Some(queue) = group.queue
        {
            // A connected client can still acknowledge what it was sent.
            let is_offline = self
                .queues
                .session(session_ref)
                .is_some_and(|session| session.connection.is_none());
            self.return_to_shared_queues(cx, session_ref, |flags, was_sent, source_queue| {
                let may_redeliver = is_offline && flags.qos == 1;
                source_queue == queue && (!was_sent || may_redeliver)
            });
        }
        self.sessions
            .schedule_shared_queue(&mut self.queues, filter);
    }

    /// Deletes the shared subscriptions that have no members, except those that are paused or must
    /// keep their queued messages for future members.
    pub(super) fn delete_unused_shared_queues(&mut self, cx: &mut Context<'_>) {
        for (id, keeps_backlog) in self.sessions.groups.queues_without_members() {
            let queue = self.queues.by_id.get(&id);
            if let Some(queue) = queue
                && queue.is_paused()
                && let Some(filter) = queue.role.shared_subscription_filter()
                && let Some(group) = self.sessions.groups.get_mut(filter)
            {
                // The queue may be resumed before a member returns.
                group.keep_backlog();
                continue;
            }
            let is_empty = queue.is_none_or(|queue| queue.index.len() == 0);
            if is_empty || !keeps_backlog {
                let ready = queue.map_or(0, |queue| queue.index.ready_count());
                self.monitoring
                    .record_discard(&self.queues, id, DiscardReason::GroupEnded, ready);
                self.delete_queue(cx, id);
            }
        }
    }

    /// Handles a member's disconnect: returns its unsent entries, and those sent out of order, to
    /// their shared subscriptions.
    pub(super) fn handle_shared_member_disconnect(&mut self, cx: &mut Context<'_>, id: QueueId) {
        let Some(session_ref) = self.queues.by_id.ref_of(id) else {
            return;
        };
        self.queues.forget_removed_deliveries(id);
        for filter in self.queues.shared_filters_of_session(id) {
            self.sessions.groups.mark_member_disconnected(&filter, id);
            self.handle_shared_member_change(cx, session_ref, &filter);
        }
        // On an assigned entry, `was_sent_on_arrival` means that it was sent ahead of the member's
        // backlog.
        self.return_to_shared_queues(cx, session_ref, |flags, was_sent, _| {
            !was_sent || flags.was_sent_on_arrival
        });
    }
}

impl Sessions {
    pub(crate) fn apply_shared_queue_declared(
        &mut self,
        queues: &mut Queues,
        topology: &mut Topology,
        queue: Queue,
        filter: &Bytes,
    ) {
        let id = queue.definition.id;
        let name = queue.definition.name.clone();
        queues.add_queue(queue);
        let Some(slot) = queues.by_id.slot_of(&id) else {
            return;
        };
        self.groups.set_queue(filter, name, id);
        self.tree
            .add_shared_subscription(plain_filter(filter), id, slot);
        topology.invalidate_routes();
    }

    pub(crate) fn apply_shared_queue_deleted(
        &mut self,
        topology: &mut Topology,
        definition: &QueueDefinition,
        filter: &Bytes,
    ) {
        self.groups.remove_queue(filter, &definition.name);
        self.tree
            .remove_shared_subscription(plain_filter(filter), definition.id);
        self.qos0.remove_queue(definition.id);
        topology.invalidate_routes();
    }

    /// Whether the queue belongs to a shared subscription that has members.
    pub(crate) fn shared_queue_has_members(&self, queues: &Queues, queue: QueueId) -> bool {
        self.shared_subscription_of(queues, queue)
            .is_some_and(SharedSubscriptionGroup::has_members)
    }

    /// Returns the number of shared subscriptions whose queues are in the subscription tree.
    pub(crate) fn shared_subscription_count(&self) -> usize {
        self.groups.count()
    }

    /// Looks up a shared subscription's queue by name.
    pub(crate) fn shared_queue_by_name(&self, name: &[u8]) -> Option<QueueId> {
        self.groups.queue_by_name(name)
    }

    /// Adds a session to a shared subscription, or updates its membership.
    pub(super) fn apply_shared_membership(
        &mut self,
        queues: &Queues,
        session_ref: QueueRef,
        filter: &Bytes,
    ) {
        let Some(queue) = queues.by_id.get_by_ref(session_ref) else {
            return;
        };
        let Some(session) = queue.role.session() else {
            return;
        };
        let subscribed = session.subscriptions.get(filter);
        let member = GroupMember {
            slot: session_ref.slot,
            options: subscribed.map_or_default(|subscribed| subscribed.options),
            durable: queue.definition.durable,
            is_suspended: session.is_subscription_denied(filter),
        };
        let has_client = session.connection.is_some();
        self.groups
            .add_member(filter, session_ref.id, member, has_client);
    }

    /// Returns the shared subscription that owns the queue.
    pub(super) fn shared_subscription_of(
        &self,
        queues: &Queues,
        queue: QueueId,
    ) -> Option<&SharedSubscriptionGroup> {
        let filter = queues
            .by_id
            .get(&queue)?
            .role
            .shared_subscription_filter()?;
        self.groups.get(filter)
    }

    /// Adds a connected session to the round-robin order of each of its shared subscriptions.
    pub(super) fn handle_shared_member_connect(&mut self, queues: &mut Queues, id: QueueId) {
        for filter in queues.shared_filters_of_session(id) {
            self.groups.mark_member_connected(&filter, id);
            self.schedule_shared_queue(queues, &filter);
        }
    }

    /// Schedules delivery from a shared subscription whose connected members changed.
    fn schedule_shared_queue(&self, queues: &mut Queues, filter: &[u8]) {
        let group = self.groups.get(filter);
        if let Some(queue) = group.and_then(|group| group.queue) {
            queues.schedule_queue(queue);
        }
    }

    /// Asserts that assigned entries are unacknowledged in their shared subscription's queue, and
    /// that no such queue has a ready entry that a member could accept.
    pub(super) fn check_shared_subscriptions(
        &self,
        queues: &Queues,
        clients: &Clients,
        settings: &SessionSettings,
    ) {
        self.groups.check_invariants();
        for queue in queues.by_id.values() {
            let Some(session) = queue.role.session() else {
                continue;
            };
            for (sequence, assignment) in &session.shared_assignments {
                let group = queues.by_id.get(&assignment.group);
                assert!(
                    group.is_none_or(|group| group.index.is_unacked(assignment.group_sequence))
                );
                assert!(
                    queue
                        .index
                        .all_items()
                        .any(|item| item.sequence == *sequence)
                );
            }
        }

        for (filter, group) in self.groups.iter() {
            if let Some(id) = group.queue
                && let Some(slot) = queues.by_id.slot_of(&id)
            {
                // The time 0 keeps any entry from counting as expired.
                assert!(
                    !self.can_assign_to_member(
                        queues,
                        clients,
                        settings,
                        0,
                        QueueRef { id, slot },
                        filter
                    ),
                    "a shared subscription has a ready entry and a member with capacity"
                );
            }
        }
    }
}

impl Queues {
    pub(super) fn shared_filters_of_session(&self, id: QueueId) -> Vec<Bytes> {
        let queue = self.by_id.get(&id);
        let session = queue.and_then(|queue| queue.role.session());
        session.map_or_else(Vec::new, Session::shared_subscription_filters)
    }
}

impl SessionSettings {
    /// Returns the arguments of a shared subscription's queue. They always hold the current session
    /// limits, not those from when the queue was created.
    pub(crate) fn shared_queue_arguments(&self, filter: &[u8]) -> Table {
        let number = |number: u64| Value::I64(i64::try_from(number).unwrap_or(i64::MAX));
        let overflow: &[u8] = match self.limit {
            super::SessionLimit::DropOldest => b"drop-head",
            super::SessionLimit::DropNewest | super::SessionLimit::Disconnect => b"reject-publish",
        };
        let arguments = TableBuilder::new()
            .field("x-max-length", number(self.messages_max))
            .field("x-max-length-bytes", number(self.bytes_max))
            .field("x-overflow", Value::LongString(overflow))
            .field(
                &String::from_utf8_lossy(SHARED_FILTER_ARGUMENT),
                Value::LongString(filter),
            );
        arguments.build()
    }

    fn shared_queue_definition(
        &self,
        id: QueueId,
        filter: &Bytes,
        is_taken: impl FnOnce(&[u8]) -> bool,
    ) -> QueueDefinition {
        let mut name = shared_queue_name(filter);
        if is_taken(name.as_bytes()) {
            // The queue name contains a hash of the filter, and another filter has the same hash.
            let other = [filter.as_ref(), &id.0.to_be_bytes()].concat();
            name = shared_queue_name(&other);
        }
        QueueDefinition {
            id,
            name,
            durable: true,
            exclusive: false,
            auto_delete: false,
            arguments: self.shared_queue_arguments(filter),
        }
    }
}

fn shared_subscription_filter_of(fact: &Fact) -> Option<&Bytes> {
    let Fact::Session {
        change: SessionChange::Subscribed(subscription),
        ..
    } = fact
    else {
        return None;
    };
    let filter = &subscription.filter;
    split_shared_filter(filter).map(|_| filter)
}

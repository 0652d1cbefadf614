//! Shared subscriptions: groups of sessions that consume from one queue.

use bytes::Bytes;
use menzil_model::fact::{GivenBack, Lent, Origin, QueueDefinition, SessionChange, Why};
use menzil_model::{Fact, QueueId, Sequence, Table, TableBuilder, Value};

use super::super::clients::Clients;
use super::super::queues::Queues;
use super::super::{DiscardReason, Shard};
use super::{SessionSettings, Sessions};
use crate::api::Context;
use crate::memory::SlotIndex;
use crate::mqtt::{
    DeliveryFlags, GROUP_ARGUMENT, GroupMember, Session, SharedMessageAssignment,
    SharedSubscriptionGroup, plain_filter, shared_queue_name, split_shared_filter,
};
use crate::queue::{Queue, RemovedEntryCounter, sequence_range_ignoring_flags};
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
    /// because it is their last member. Those that are assigned to the session are not included.
    #[doc(hidden)]
    pub fn shared_backlog_of(&self, client_id: &[u8]) -> u64 {
        let Some(id) = self.session_id(client_id) else {
            return 0;
        };
        let session = self
            .queues
            .by_id
            .get(&id)
            .and_then(|queue| queue.role.session());
        self.sessions
            .groups
            .iter()
            .filter(|(_, group)| group.members().eq([id]) && !group.is_suspended(id))
            .filter_map(|(_, group)| self.queues.by_id.get(&group.queue?))
            .map(|queue| {
                let assigned = session
                    .iter()
                    .flat_map(|session| session.assigned.values())
                    .filter(|one| one.group == queue.definition.id);
                queue.index.len().saturating_sub(assigned.count() as u64)
            })
            .sum()
    }

    /// Creates the missing queues of the shared subscriptions in `facts`. Returns the journal index
    /// that the SUBACK waits for, or 0 if none was created.
    pub(super) fn create_missing_shared_queues(
        &mut self,
        cx: &mut Context<'_>,
        facts: &[Fact],
    ) -> u64 {
        let mut made: Vec<Fact> = Vec::new();
        let mut filters: Vec<&Bytes> = facts
            .iter()
            .filter_map(shared_subscription_filter_of)
            .collect();
        filters.sort_unstable();
        filters.dedup();
        for filter in filters {
            let group = self.sessions.groups.get(filter);
            if group.is_none_or(|group| group.queue.is_none()) {
                let id = QueueId(self.next_queue + made.len() as u64);
                let is_taken = |name: &[u8]| self.queue_id(name).is_some();
                let definition = self
                    .settings
                    .sessions
                    .shared_queue_definition(id, filter, is_taken);
                made.push(Fact::QueueDeclared(definition));
            }
        }
        match made.len() {
            0 => 0,
            _ => self.journal_and_apply(cx, Fact::Group(made), true),
        }
    }

    /// Removes a QoS 0 or 2 message from its shared subscription's queue before it is sent, if its
    /// assignment to the member is not in the journal. Otherwise another member could get it after
    /// a crash (MQTT-4.8.2-5). Returns the journal index that the delivery waits for.
    pub(super) fn remove_from_shared_queue(
        &mut self,
        cx: &mut Context<'_>,
        at: (QueueId, SlotIndex),
        sequence: Sequence,
    ) -> u64 {
        let Some(session) = self.queues.session_mut(at) else {
            return 0;
        };
        let Some(assignment) = session.assigned.get(&sequence).copied() else {
            return 0;
        };
        let queue = self.queues.by_id.get(&assignment.group);
        let may_go_to_others =
            DeliveryFlags::from_sequence(sequence).qos == 1 || assignment.durable;
        if may_go_to_others
            || !queue.is_some_and(|queue| {
                queue
                    .index
                    .is_unacked_and_durable(assignment.group_sequence)
            })
        {
            return 0;
        }
        if let Some(session) = self.queues.session_mut(at) {
            session.assigned.remove(&sequence);
        }
        let fact = Fact::Settled {
            queue: assignment.group,
            ranges: [sequence_range_ignoring_flags(assignment.group_sequence)]
                .into_iter()
                .collect(),
            why: Why::Acknowledged,
        };
        self.journal_and_apply(cx, fact, true)
    }

    /// Returns to their shared subscriptions the session's assigned entries that `which` selects.
    /// `which` gets the entry's QoS and flags, whether it was sent, and the shared subscription's
    /// queue.
    pub(super) fn return_to_shared_queues(
        &mut self,
        cx: &mut Context<'_>,
        at: (QueueId, SlotIndex),
        which: impl Fn(DeliveryFlags, bool, QueueId) -> bool,
    ) {
        let Some(queue) = self.queues.by_id.get_by_slot_mut(at.1, at.0) else {
            return;
        };
        let Some(session) = queue.role.session() else {
            return;
        };
        let mut entries = Vec::new();
        let mut groups = Vec::new();
        let mut durable = false;
        for (sequence, link) in &session.assigned {
            let Some(was_sent) = queue.index.was_sent(*sequence) else {
                continue;
            };
            if which(
                DeliveryFlags::from_sequence(*sequence),
                was_sent,
                link.group,
            ) {
                let sequence = *sequence;
                entries.push(GivenBack { sequence, was_sent });
                groups.push(link.group);
                durable |= link.durable;
            }
        }
        if entries.is_empty() {
            return;
        }
        let fact = Fact::Session {
            session: at.0,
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
        at: (QueueId, SlotIndex),
        filter: &[u8],
    ) {
        if split_shared_filter(filter).is_none() {
            return;
        }
        let group = self.sessions.groups.get(filter);
        let queue = group.and_then(|group| group.queue);
        self.return_to_shared_queues(cx, at, |_, was_sent, from| !was_sent && Some(from) == queue);
        self.delete_unused_shared_queues(cx);
        self.sessions
            .schedule_shared_queue(&mut self.queues, filter);
    }

    /// Handles a session's loss or recovery of the permission to read a shared subscription.
    pub(super) fn handle_shared_member_change(
        &mut self,
        cx: &mut Context<'_>,
        at: (QueueId, SlotIndex),
        filter: &[u8],
    ) {
        let group = self.sessions.groups.get(filter);
        let queue = group.filter(|group| group.is_suspended(at.0));
        if let Some(queue) = queue.and_then(|group| group.queue) {
            // A connected client can still acknowledge what it was sent.
            let is_offline = self
                .queues
                .session(at)
                .is_some_and(|one| one.connection.is_none());
            self.return_to_shared_queues(cx, at, |flags, was_sent, from| {
                from == queue && (!was_sent || is_offline && flags.qos == 1)
            });
        }
        self.sessions
            .schedule_shared_queue(&mut self.queues, filter);
    }

    /// Deletes the shared subscriptions that have no members, except those that must keep their
    /// queued messages for future members.
    pub(super) fn delete_unused_shared_queues(&mut self, cx: &mut Context<'_>) {
        for (id, keeps_backlog) in self.sessions.groups.queues_without_members() {
            let is_empty = self
                .queues
                .by_id
                .get(&id)
                .is_none_or(|one| one.index.len() == 0);
            if is_empty || !keeps_backlog {
                let ready = self
                    .queues
                    .by_id
                    .get(&id)
                    .map(|one| one.index.ready_count());
                self.watch.record_discard(
                    &self.queues,
                    id,
                    DiscardReason::GroupEnded,
                    ready.unwrap_or(0),
                );
                self.delete_queue(cx, id);
            }
        }
    }

    /// Handles a member's disconnect: returns its unsent entries, and those sent out of order, to
    /// their shared subscriptions.
    pub(super) fn handle_shared_member_disconnect(&mut self, cx: &mut Context<'_>, id: QueueId) {
        let Some(slot) = self.queues.by_id.slot_of(&id) else {
            return;
        };
        for filter in self.queues.shared_filters_of_session(id) {
            self.sessions.groups.mark_member_disconnected(&filter, id);
            self.handle_shared_member_change(cx, (id, slot), &filter);
        }
        self.return_to_shared_queues(cx, (id, slot), |flags, was_sent, _| !was_sent || flags.sent);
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
        let Some(place) = queues.by_id.slot_of(&id) else {
            return;
        };
        self.groups.set_queue(filter, name, id);
        self.tree
            .add_shared_subscription(plain_filter(filter), (id, place));
        topology.invalidate_routes();
    }

    pub(crate) fn apply_shared_queue_deleted(
        &mut self,
        topology: &mut Topology,
        definition: &QueueDefinition,
        filter: &Bytes,
    ) {
        let groups = &mut self.groups;
        groups.remove_queue(filter, &definition.name);
        let tree = &mut self.tree;
        tree.remove_shared_subscription(plain_filter(filter), definition.id);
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
}

impl Queues {
    /// Returns the number of entries that shared subscriptions have assigned to sessions.
    pub(crate) fn assigned_shared_entry_count(&self) -> u64 {
        let links = self
            .by_id
            .values()
            .filter_map(|queue| queue.role.session())
            .flat_map(|session| session.assigned.values());
        links
            .filter(|link| self.by_id.contains_key(&link.group))
            .count() as u64
    }
}

impl SessionSettings {
    /// Returns the arguments of a shared subscription's queue. They always hold the current session
    /// limits, not those from when the queue was created.
    pub(crate) fn shared_queue_arguments(&self, filter: &[u8]) -> Table {
        let rules = self;
        let number = |number: u64| Value::I64(i64::try_from(number).unwrap_or(i64::MAX));
        let overflow: &[u8] = match rules.limit {
            super::SessionLimit::DropOldest => b"drop-head",
            super::SessionLimit::DropNewest | super::SessionLimit::Disconnect => b"reject-publish",
        };
        let arguments = TableBuilder::new()
            .field("x-max-length", number(rules.messages_max))
            .field("x-max-length-bytes", number(rules.bytes_max))
            .field("x-overflow", Value::LongString(overflow))
            .field(
                &String::from_utf8_lossy(GROUP_ARGUMENT),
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

impl Sessions {
    /// Adds a session to a shared subscription, or updates its membership.
    pub(super) fn apply_shared_membership(
        &mut self,
        queues: &Queues,
        (id, slot): (QueueId, SlotIndex),
        filter: &Bytes,
    ) {
        let Some(queue) = queues.by_id.get_by_slot(slot, id) else {
            return;
        };
        let Some(session) = queue.role.session() else {
            return;
        };
        let subscribed = session.subscriptions.get(filter);
        let member = GroupMember {
            slot,
            options: subscribed.map(|one| one.options).unwrap_or_default(),
            durable: queue.definition.durable,
            is_suspended: session.is_subscription_denied(filter),
        };
        let has_client = session.connection.is_some();
        self.groups.add_member(filter, id, member, has_client);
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
            for (sequence, assignment) in &session.assigned {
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
                assert!(
                    !self.can_assign_to_member(queues, clients, settings, 0, (id, slot), filter),
                    "a group has both"
                );
            }
        }
    }
}

impl Queues {
    /// Applies the assignment of a shared subscription's entries to a session. They become
    /// unacknowledged in the shared subscription's queue.
    pub(super) fn apply_assignment_to_member(
        &mut self,
        id: QueueId,
        group: QueueId,
        entries: &[Lent],
    ) {
        let Some(session) = self.session_by_id(id) else {
            return;
        };
        for lent in entries {
            let assignment = SharedMessageAssignment {
                group,
                group_sequence: lent.there,
                durable: true,
            };
            session.assigned.insert(lent.here, assignment);
        }
        let Some(queue) = self.by_id.get_mut(&group) else {
            return;
        };
        for lent in entries {
            if !queue.index.is_unacked(lent.there) {
                // The journal does not record that a retry delay ended, so after a restart the
                // entry may be waiting for a retry again.
                queue.index.end_retry_delay(lent.there);
                queue.index.take_for_delivery(lent.there);
            }
        }
    }

    /// Moves entries that were assigned to a session back to their shared subscriptions' queues.
    pub(super) fn apply_return_to_shared_queue(
        &mut self,
        origin: Origin,
        id: QueueId,
        entries: &[GivenBack],
    ) {
        for given in entries {
            let Some(queue) = self.by_id.get_mut(&id) else {
                return;
            };
            let session = queue.role.session_mut();
            let Some(assignment) =
                session.and_then(|session| session.assigned.remove(&given.sequence))
            else {
                continue;
            };
            let mut gone = RemovedEntryCounter {
                count: 0,
                releases: &mut self.releases,
            };
            queue.index.remove(given.sequence, &mut gone);
            queue.subtract_from_enqueue_count(gone.count);
            let Some(group) = self.by_id.get_mut(&assignment.group) else {
                continue;
            };
            if !given.was_sent {
                group.index.requeue_unsent(assignment.group_sequence);
            } else if group.requeue(assignment.group_sequence) {
                group.counters.requeued += 1;
                group
                    .mark
                    .mark_possibly_delivered(assignment.group_sequence, origin.index);
            }
        }
    }

    /// Removes an entry that a session has settled from its shared subscription's queue too.
    pub(crate) fn settle_shared_entry(&mut self, id: QueueId, sequence: Sequence, why: Why) {
        let assignment = self
            .by_id
            .get_mut(&id)
            .and_then(|queue| queue.role.session_mut()?.assigned.remove(&sequence));
        if let Some(assignment) = assignment {
            self.settle_in_shared_queue(assignment, why);
        }
    }

    /// Settles a member's message in its shared subscription's queue. This needs its own journal
    /// record only if the assignment was not journaled; otherwise the session's record implies it.
    pub(crate) fn settle_in_shared_queue(&mut self, assignment: SharedMessageAssignment, why: Why) {
        let Some(queue) = self.by_id.get_mut(&assignment.group) else {
            return;
        };
        let there = assignment.group_sequence;
        let Some(durable) = queue
            .index
            .settle(there, &mut self.releases, &mut self.pool)
        else {
            return;
        };
        let counters = &mut queue.counters;
        *match why {
            Why::Acknowledged => &mut counters.acknowledged,
            Why::Rejected => &mut counters.rejected,
            Why::Expired => &mut counters.expired,
            Why::Overflow => &mut counters.overflowed,
            Why::Purged => &mut counters.purged,
            Why::Damaged => &mut counters.damaged,
            Why::DeliveryLimit => &mut counters.limited,
        } += 1;
        if durable && !assignment.durable {
            self.settle_batch.add_settled_range(
                assignment.group,
                sequence_range_ignoring_flags(there),
                why,
            );
        }
    }

    /// Returns the MQTT subscription identifier for an entry that a shared subscription assigned.
    pub(super) fn shared_subscription_id(
        &self,
        at: (QueueId, SlotIndex),
        sequence: Sequence,
    ) -> Option<u32> {
        let session = self
            .session(at)
            .filter(|session| session.subscriptions.has_subscription_ids())?;
        let assignment = session.assigned.get(&sequence)?;
        let filter = self
            .by_id
            .get(&assignment.group)?
            .role
            .shared_subscription_filter()?;
        let subscribed = session.subscriptions.get(filter)?;
        Some(subscribed.id).filter(|id| *id != 0)
    }

    pub(super) fn shared_filters_of_session(&self, id: QueueId) -> Vec<Bytes> {
        let queue = self.by_id.get(&id);
        let session = queue.and_then(|queue| queue.role.session());
        session.map_or_else(Vec::new, Session::shared_subscription_filters)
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

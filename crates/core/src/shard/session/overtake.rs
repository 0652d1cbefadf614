//! Interleaves messages of a session's shared subscriptions (groups) with a long backlog in its own
//! queue.
//!
//! An entry that a group assigns goes to the end of the member's queue, where it would wait for the
//! whole backlog. So on a group's turn its messages are sent at once, out of order. The journal
//! keeps them in the group's queue only, and they return there when the connection ends, which MQTT
//! 5.0 §4.8.2 allows for QoS 1. QoS 2 must be resumed with the same client and in order, so it is
//! never sent ahead.

use bytes::Bytes;
use menzil_model::QueueId;

use super::super::Shard;
use super::super::queues::Queues;
use super::assign::{ASSIGNED_READY_MAX, SharedStrategy};
use super::{SessionSettings, Sessions};
use crate::api::Context;
use crate::memory::SlotIndex;
use crate::mqtt::{DeliveryFlags, GroupMember, SessionConnection};
use crate::queue::mqtt_session_sequence;

impl Shard {
    /// Sends messages from the session's next shared subscription, ahead of the messages in its own
    /// queue. That queue is served after the last shared subscription.
    pub(super) fn serve_next_shared_subscription(
        &mut self,
        cx: &mut Context<'_>,
        client: &SessionConnection,
        at: (QueueId, SlotIndex),
    ) {
        let Some(queue) = self.queues.by_id.get_by_slot(at.1, at.0) else {
            return;
        };
        let session = queue.role.session();
        let Some(session) =
            session.filter(|session| session.subscriptions.has_shared_subscription())
        else {
            return;
        };
        // Send nothing out of order if the session's own queue is short, its client cannot accept
        // more, or shared messages assigned to it earlier are still unsent.
        if queue.index.ready_count() < ASSIGNED_READY_MAX
            || session.is_in_flight_limit_reached(client)
            || !self.clients.session_has_credit(client)
            || !session
                .assigned
                .keys()
                .all(|assigned| queue.index.is_unacked(*assigned))
        {
            return;
        }
        // In a cluster, redeliveries go first: a new leader must be able to tell from a packet
        // identifier which message a connected client holds.
        let head = queue.index.head().filter(|_| self.queues.is_replicated);
        if head.is_some_and(|head| queue.index.is_exempt_from_expiry(head)) {
            return;
        }
        let later = session
            .subscriptions
            .shared_subscription_filters()
            .filter_map(|filter| {
                self.sessions.shared_queue_for_early_send(
                    &self.queues,
                    &self.settings.sessions,
                    cx.now,
                    filter,
                    at.0,
                )
            })
            .filter(|((id, _), _)| *id > session.last_group);
        if let Some((group, member)) = later.min_by_key(|((id, _), _)| *id) {
            while self.send_shared_message_early(cx, client, group, at.0, member) {}
            self.queues.schedule_queue_at_slot(group.0, group.1);
        } else if let Some(session) = self.queues.session_mut(at) {
            session.last_group = QueueId(0);
        }
    }

    /// Sends the first entry of a shared subscription to a member, ahead of the member's own
    /// backlog. Returns false if it could not.
    fn send_shared_message_early(
        &mut self,
        cx: &mut Context<'_>,
        client: &SessionConnection,
        group: (QueueId, SlotIndex),
        id: QueueId,
        member: GroupMember,
    ) -> bool {
        let has_room = self
            .queues
            .by_id
            .get_by_slot(member.slot, id)
            .is_some_and(|queue| {
                let next = mqtt_session_sequence(queue.next_sequence, 0);
                queue
                    .role
                    .session()
                    .is_some_and(|session| session.can_send_entry(client, next))
            });
        if !self
            .queues
            .may_send_shared_message_early(cx.now, group, member)
            || !self.queues.ensure_next_message_loaded(cx, group.0, group.1)
            || !has_room
            || !self.clients.session_has_credit(client)
        {
            return false;
        }
        let assigned = self.assign_next_message_to_member(cx, group, id, member, None);
        if assigned.is_some() {
            self.deliver_entry(cx, client, (id, member.slot), assigned);
        }
        assigned.is_some()
    }
}

impl Sessions {
    /// Returns a shared subscription's queue, if its first entry may be sent to this session ahead
    /// of the session's own backlog.
    fn shared_queue_for_early_send(
        &self,
        queues: &Queues,
        settings: &SessionSettings,
        now: u64,
        filter: &Bytes,
        session: QueueId,
    ) -> Option<((QueueId, SlotIndex), GroupMember)> {
        let group = self.groups.get(filter)?;
        let is_sticky = settings.shared_strategy == SharedStrategy::Sticky;
        let mut rotation = group
            .connected_members()
            .take(if is_sticky { 1 } else { usize::MAX });
        let id = group.queue?;
        let queue = (id, queues.by_id.slot_of(&id)?);
        // Skip the search for the member if the shared subscription's queue is empty.
        queues.by_id.get_by_slot(queue.1, id)?.index.head()?;
        let (_, member) = rotation.find(|(id, _)| *id == session)?;
        queues
            .may_send_shared_message_early(now, queue, member)
            .then_some((queue, member))
    }
}

impl Queues {
    /// Whether the first entry of a shared subscription may be sent to this member ahead of the
    /// member's own backlog.
    fn may_send_shared_message_early(
        &self,
        now: u64,
        (id, slot): (QueueId, SlotIndex),
        member: GroupMember,
    ) -> bool {
        let queue = self
            .by_id
            .get_by_slot(slot, id)
            .filter(|_| !self.over_limit.is_suspended(id));
        queue
            .and_then(|queue| queue.index.head())
            .is_some_and(|head| {
                DeliveryFlags::from_sequence(head.sequence)
                    .qos
                    .min(member.options.qos())
                    < 2
                    && !head.has_expired(now)
            })
    }
}

//! Interleaves messages of a session's shared subscriptions (groups) with a long backlog in its own
//! queue.
//!
//! An entry that a group assigns goes to the end of the member's queue, where it would wait for the
//! whole backlog. To avoid that, the session serves its groups and its own queue in round-robin
//! order, and sends a group's messages *early*, ahead of the backlog. The journal keeps those
//! messages in the group's queue only, and they return there when the connection ends, which MQTT
//! 5.0 §4.8.2 allows for QoS 1. A QoS 2 delivery must be resumed with the same client and in order,
//! so it is never sent early.

use bytes::Bytes;
use menzil_model::QueueId;

use super::assign::{ASSIGNED_READY_MAX, SharedStrategy};
use super::{SessionSettings, Sessions};
use crate::api::Context;
use crate::mqtt::{DeliveryFlags, GroupMember, Session, SessionConnection};
use crate::queue::{Queue, mqtt_session_sequence};
use crate::shard::Shard;
use crate::shard::queues::{QueueRef, Queues};

impl Shard {
    /// Sends messages from the session's next shared subscription, ahead of the messages in its own
    /// queue. That queue is served after the last shared subscription.
    pub(super) fn serve_next_shared_subscription(
        &mut self,
        cx: &mut Context<'_>,
        client: &SessionConnection,
        session_ref: QueueRef,
    ) {
        let Some(queue) = self.queues.by_id.get_by_ref(session_ref) else {
            return;
        };
        let Some(session) = queue.role.session() else {
            return;
        };
        if !session.subscriptions.has_shared_subscription() {
            return;
        }

        if !self.may_overtake_backlog(queue, session, client) {
            return;
        }

        let next_group = session
            .subscriptions
            .shared_subscription_filters()
            .filter_map(|filter| {
                self.sessions.shared_queue_for_early_send(
                    &self.queues,
                    &self.settings.sessions,
                    cx.now,
                    filter,
                    session_ref.id,
                )
            })
            .filter(|(group, _)| group.id > session.last_shared_queue)
            .min_by_key(|(group, _)| group.id);
        if let Some((group, member)) = next_group {
            while self.send_shared_message_early(cx, client, group, session_ref.id, member) {}
            self.queues.schedule_queue_at_slot(group.id, group.slot);
        } else if let Some(session) = self.queues.session_mut(session_ref) {
            // Each group has had its turn, so the next call starts with the first one.
            session.last_shared_queue = QueueId(0);
        }
    }

    /// Whether the session has a long backlog, and its client can receive messages ahead of it.
    fn may_overtake_backlog(
        &self,
        queue: &Queue,
        session: &Session,
        client: &SessionConnection,
    ) -> bool {
        if queue.index.ready_count() < ASSIGNED_READY_MAX {
            return false;
        }
        if session.is_in_flight_limit_reached(client) || !self.clients.session_has_credit(client) {
            return false;
        }
        let are_all_assignments_sent = session
            .shared_assignments
            .keys()
            .all(|assigned| queue.index.is_unacked(*assigned));
        if !are_all_assignments_sent {
            return false;
        }

        // In a cluster, redeliveries go first: a new leader must be able to tell from a packet
        // identifier which message a connected client holds. An entry that may have been delivered
        // before is recognized by being exempt from expiry.
        if self.queues.is_replicated
            && let Some(head) = queue.index.head()
            && queue.index.is_exempt_from_expiry(head)
        {
            return false;
        }
        true
    }

    /// Sends the first entry of a shared subscription to a member, ahead of the member's own
    /// backlog. Returns false if it could not.
    fn send_shared_message_early(
        &mut self,
        cx: &mut Context<'_>,
        client: &SessionConnection,
        group: QueueRef,
        id: QueueId,
        member: GroupMember,
    ) -> bool {
        let can_put_in_flight =
            self.queues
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
        {
            return false;
        }

        // The read from disk is started even if the client cannot accept the message yet.
        let is_loaded = self
            .queues
            .ensure_next_message_loaded(cx, group.id, group.slot);
        if !is_loaded || !can_put_in_flight || !self.clients.session_has_credit(client) {
            return false;
        }

        // `None` keeps the assignment out of the journal, and requires sending the entry at once.
        let Some(sequence) = self.assign_next_message_to_member(cx, group, id, member, None) else {
            return false;
        };
        let session_ref = QueueRef {
            id,
            slot: member.slot,
        };
        self.deliver_entry(cx, client, session_ref, Some(sequence));
        true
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
    ) -> Option<(QueueRef, GroupMember)> {
        let group = self.groups.get(filter)?;
        // With the sticky strategy, only the first connected member receives messages.
        let is_sticky = settings.shared_strategy == SharedStrategy::Sticky;
        let mut rotation = group
            .connected_members()
            .take(if is_sticky { 1 } else { usize::MAX });
        let queue = queues.by_id.ref_of(group.queue?)?;
        // Skip the search for the member if the shared subscription's queue is empty.
        queues.by_id.get_by_ref(queue)?.index.head()?;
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
        group: QueueRef,
        member: GroupMember,
    ) -> bool {
        if self.over_limit.is_suspended(group.id) {
            return false;
        }
        let queue = self
            .by_id
            .get_by_ref(group)
            .filter(|queue| queue.allows_delivery());
        let Some(head) = queue.and_then(|queue| queue.index.head()) else {
            return false;
        };
        let published_qos = DeliveryFlags::from_sequence(head.sequence).qos;
        published_qos.min(member.options.qos()) < 2 && !head.has_expired(now)
    }
}

//! Decides whether MQTT sessions and shared subscriptions would keep a replayed message.
//!
//! Invariant: each rule by which admission or delivery drops a message has a check here.

use std::collections::BTreeSet;

use bytes::Bytes;
use menzil_model::{ConnectionId, QueueId};

use crate::api::TransferError;
use crate::delivery::RoutedPublish;
use crate::mqtt::{SharedSubscriptionGroup, TopicNotes};
use crate::publish_rules as rules;
use crate::queue::Queue;
use crate::shard::Shard;
use crate::shard::destination::{Requirements, expires_at_once};

/// The largest Remaining Length of a packet (MQTT 5.0 §2.1.4).
const PACKET_BYTES_MAX: u32 = (1 << 28) - 1;

/// The most bytes of a PUBLISH for its fixed header, lengths, packet identifier, expiry interval,
/// topic alias and the identifier of a shared subscription.
const PUBLISH_OVERHEAD_BYTES_MAX: usize = 26;
const SUBSCRIPTION_ID_BYTES_MAX: usize = 5;

/// The limits outside of which a connection drops a delivery.
#[derive(Clone, Debug)]
pub struct ReceiveLimits {
    /// The client's Maximum Packet Size.
    pub packet_bytes_max: u32,
    /// The prefix of all topic names that the client can receive.
    pub mount_point: Bytes,
}

/// A session or shared subscription that a message is routed to.
struct Recipient<'a> {
    queue: &'a Queue,
    qos: u8,
    group: Option<&'a SharedSubscriptionGroup>,
}

impl Shard {
    /// Records the limits of a session's client. They stay in memory until it connects again.
    #[doc(hidden)]
    pub fn set_receive_limits(&mut self, connection: ConnectionId, limits: ReceiveLimits) {
        let Some((id, _)) = self.clients.session_of(connection) else {
            return;
        };
        if limits.packet_bytes_max >= PACKET_BYTES_MAX && limits.mount_point.is_empty() {
            self.sessions.receive_limits.remove(&id);
        } else {
            self.sessions.receive_limits.insert(id, limits);
        }
    }

    /// The sessions and shared subscriptions that have no room for the message.
    pub(in crate::shard) fn full_subscribers(&self, publish: &RoutedPublish) -> BTreeSet<QueueId> {
        let bytes = publish.message.total_bytes();
        self.recipients_of_replay(publish)
            .filter(|one| !self.drops_offline(one))
            .filter(|one| rules::exceeds_limit(one.queue, (0, 0), bytes))
            .map(|one| one.queue.definition.id)
            .collect()
    }

    /// Says for each session and shared subscription whether it would keep the message.
    pub(in crate::shard) fn check_subscribers_keep(
        &self,
        publish: &RoutedPublish,
        requirements: Requirements,
    ) -> Vec<(QueueId, Result<(), TransferError>)> {
        self.recipients_of_replay(publish)
            .map(|one| {
                (
                    one.queue.definition.id,
                    self.check_recipient_keeps(&one, publish, requirements),
                )
            })
            .collect()
    }

    fn check_recipient_keeps(
        &self,
        recipient: &Recipient<'_>,
        publish: &RoutedPublish,
        requirements: Requirements,
    ) -> Result<(), TransferError> {
        let Recipient { queue, qos, group } = *recipient;
        if self.drops_offline(recipient) || expires_at_once(queue, publish.ttl) {
            return Err(TransferError::WouldExpire);
        }
        // Any member of a shared subscription may be given the message.
        let all_sessions = |check: &dyn Fn(QueueId) -> bool| match group {
            Some(group) => group
                .members()
                .all(|id| group.is_suspended(id) || check(id)),
            None => check(queue.definition.id),
        };
        if !all_sessions(&|id| self.can_receive(id, publish)) {
            return Err(TransferError::Undeliverable);
        }
        let is_durable = group.map_or_else(
            || queue.is_durable(),
            |group| group.keeps_until_acknowledged(qos),
        );
        if requirements.needs_disk && !rules::is_session_entry_durable(true, qos, is_durable) {
            return Err(TransferError::WouldBeTransient);
        }
        let is_qos0 =
            qos == 0 || group.is_some_and(SharedSubscriptionGroup::is_connected_and_all_qos0);
        if is_qos0
            && !self
                .sessions
                .qos0
                .has_room_for(publish.message.total_bytes())
        {
            return Err(TransferError::TargetFull);
        }
        if !requirements.allows_unknown_limits && !all_sessions(&|id| self.knows_limits(id)) {
            return Err(TransferError::UnknownLimits);
        }
        Ok(())
    }

    fn knows_limits(&self, id: QueueId) -> bool {
        self.queues
            .by_id
            .get(&id)
            .and_then(|queue| queue.role.session())
            .is_some_and(|session| session.connects > 0)
    }

    fn drops_offline(&self, recipient: &Recipient<'_>) -> bool {
        let is_connected = recipient.queue.has_consumer_or_mqtt_client()
            || recipient
                .group
                .is_some_and(SharedSubscriptionGroup::has_connected_member);
        rules::drops_offline(
            recipient.qos,
            is_connected,
            self.settings.sessions.queue_qos0,
        )
    }

    /// Whether the session's current or last connection would send the message to its client.
    fn can_receive(&self, id: QueueId, publish: &RoutedPublish) -> bool {
        let Some(session) = self
            .queues
            .by_id
            .get(&id)
            .and_then(|queue| queue.role.session())
        else {
            return false;
        };
        let notes = TopicNotes::read(publish.message.notes()).unwrap_or_default();
        let limits = self.sessions.receive_limits.get(&id);
        let mount_point = limits.map_or(&[][..], |limits| &limits.mount_point[..]);
        let bytes_max = limits
            .map_or(u32::MAX, |limits| limits.packet_bytes_max)
            .min(PACKET_BYTES_MAX);
        let topic = notes.topic.strip_prefix(mount_point).unwrap_or_default();
        let ids = session.subscriptions.ids_matching_topic(notes.topic).len();
        let header_bytes = PUBLISH_OVERHEAD_BYTES_MAX
            + topic.len()
            + notes.properties.len()
            + ids * SUBSCRIPTION_ID_BYTES_MAX;
        !topic.is_empty()
            && header_bytes as u64 + publish.message.body_bytes() <= u64::from(bytes_max)
            && session
                .rights
                .as_ref()
                .is_none_or(|rights| rights.may_read(notes.topic))
    }

    fn recipients_of_replay<'a>(
        &'a self,
        publish: &'a RoutedPublish,
    ) -> impl Iterator<Item = Recipient<'a>> {
        let qos = TopicNotes::read(publish.message.notes())
            .unwrap_or_default()
            .qos;
        let sessions = publish.sessions.iter().filter_map(move |target| {
            Some(Recipient {
                queue: self.queues.by_id.get_by_slot(target.slot, target.session)?,
                qos: qos.min(target.options.qos()),
                group: None,
            })
        });
        let groups = publish.groups.iter().filter_map(move |(id, _)| {
            Some(Recipient {
                queue: self.queues.by_id.get(id)?,
                qos,
                group: Some(self.sessions.shared_subscription_of(&self.queues, *id)?),
            })
        });
        sessions.chain(groups)
    }
}

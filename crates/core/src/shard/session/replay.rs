//! Decides whether MQTT sessions and shared subscriptions would keep a replayed message. A replay
//! is an operator's request to publish a stored message again, and it must not lose that message
//! unnoticed.
//!
//! Invariant: each rule by which admission or delivery drops a message has a check here.

use bytes::Bytes;
use menzil_model::{ConnectionId, QueueId};

use crate::api::TransferError;
use crate::delivery::RoutedPublish;
use crate::mqtt::{SharedSubscriptionGroup, TopicNotes};
use crate::publish_rules as rules;
use crate::queue::Queue;
use crate::shard::Shard;
use crate::shard::operator::destination::{TargetOutcome, TargetRequirements, expires_on_enqueue};
use crate::shard::queues::QueueRef;

/// The largest Remaining Length of a packet (MQTT 5.0 §2.1.4).
const PACKET_BYTES_MAX: u32 = (1 << 28) - 1;

/// The most bytes of a PUBLISH for its fixed header, lengths, packet identifier, expiry interval,
/// topic alias and the identifier of a shared subscription.
const PUBLISH_OVERHEAD_BYTES_MAX: usize = 26;
const SUBSCRIPTION_ID_BYTES_MAX: usize = 5;

/// The limits of a client's connection. The connection drops a delivery that violates one of them.
#[derive(Clone, Debug)]
pub struct ReceiveLimits {
    /// The client's Maximum Packet Size.
    pub packet_bytes_max: u32,
    /// The prefix of all topic names that the client can receive.
    pub mount_point: Bytes,
}

impl Shard {
    /// Records the limits of a session's client. The limits stay in memory after a disconnect,
    /// until the client connects again.
    #[doc(hidden)]
    pub fn set_receive_limits(&mut self, connection: ConnectionId, limits: ReceiveLimits) {
        let Some(QueueRef { id, .. }) = self.clients.session_of(connection) else {
            return;
        };
        if limits.packet_bytes_max >= PACKET_BYTES_MAX && limits.mount_point.is_empty() {
            self.sessions.receive_limits.remove(&id);
        } else {
            self.sessions.receive_limits.insert(id, limits);
        }
    }

    /// Decides whether a session or shared subscription would keep the message. `limit_check` is
    /// the result of checking the queue's length limits. `AcceptedAsExtraCopy` means that the
    /// subscriber gets the message, but the replay cannot rely on that copy.
    pub(crate) fn predict_subscriber_outcome(
        &self,
        queue: &Queue,
        qos_max: u8,
        publish: &RoutedPublish,
        limit_check: Result<(), TransferError>,
        requirements: TargetRequirements,
    ) -> Result<TargetOutcome, TransferError> {
        let notes = TopicNotes::read(publish.message.notes()).unwrap_or_default();
        let qos = notes.qos.min(qos_max);
        let group = self
            .sessions
            .shared_subscription_of(&self.queues, queue.definition.id);
        let is_connected = queue.has_consumer_or_mqtt_client()
            || group.is_some_and(SharedSubscriptionGroup::has_connected_member);
        if rules::drops_while_offline(qos, is_connected, self.settings.sessions.queue_qos0) {
            return Ok(TargetOutcome::MayBeDropped(TransferError::WouldExpire));
        }

        limit_check?;
        if expires_on_enqueue(queue, publish.ttl) {
            return Ok(TargetOutcome::MayBeDropped(TransferError::WouldExpire));
        }
        if !holds_for_all_recipients(queue, group, &|id| self.can_receive(id, publish)) {
            return Ok(TargetOutcome::MayBeDropped(TransferError::Undeliverable));
        }

        let is_qos0 =
            qos == 0 || group.is_some_and(SharedSubscriptionGroup::is_connected_and_all_qos0);
        let message_bytes = publish.message.total_bytes();
        if is_qos0 && !self.sessions.qos0.has_capacity_for(message_bytes) {
            return Ok(TargetOutcome::MayBeDropped(TransferError::TargetFull));
        }

        let is_durable = match group {
            Some(group) => group.persists_until_acknowledged(qos),
            None => queue.is_durable(),
        };
        if requirements.requires_durable_target()
            && !rules::is_session_entry_durable(true, qos, is_durable)
        {
            return Ok(TargetOutcome::AcceptedAsExtraCopy(
                TransferError::WouldBeTransient,
            ));
        }

        if !requirements.options.allows_transient
            && !holds_for_all_recipients(queue, group, &|id| self.knows_limits(id))
        {
            return Ok(TargetOutcome::AcceptedAsExtraCopy(
                TransferError::UnknownLimits,
            ));
        }
        Ok(TargetOutcome::Kept)
    }

    /// Whether the session's client has connected to this shard, so that its limits are known.
    fn knows_limits(&self, id: QueueId) -> bool {
        self.queues
            .find_session(id)
            .is_some_and(|session| session.connect_count > 0)
    }

    /// Whether the session's current or last connection would send the message to its client.
    fn can_receive(&self, id: QueueId, publish: &RoutedPublish) -> bool {
        let Some(session) = self.queues.find_session(id) else {
            return false;
        };
        let notes = TopicNotes::read(publish.message.notes()).unwrap_or_default();
        let limits = self.sessions.receive_limits.get(&id);
        let mount_point = limits.map_or(&[][..], |limits| &limits.mount_point[..]);
        let bytes_max = limits
            .map_or(u32::MAX, |limits| limits.packet_bytes_max)
            .min(PACKET_BYTES_MAX);
        // A topic outside the mount point becomes empty, and is refused below.
        let topic = notes.topic.strip_prefix(mount_point).unwrap_or_default();
        let ids = session.subscriptions.ids_matching_topic(notes.topic).len();
        let header_bytes = PUBLISH_OVERHEAD_BYTES_MAX
            + topic.len()
            + notes.properties.len()
            + ids * SUBSCRIPTION_ID_BYTES_MAX;
        let packet_bytes = header_bytes as u64 + publish.message.body_bytes();
        if topic.is_empty() || packet_bytes > u64::from(bytes_max) {
            return false;
        }
        session
            .rights
            .as_ref()
            .is_none_or(|rights| rights.may_read(notes.topic))
    }
}

/// Whether `check` holds for each session that may get a message from the queue. For a shared
/// subscription, those are the members that have not lost their read permission.
fn holds_for_all_recipients(
    queue: &Queue,
    group: Option<&SharedSubscriptionGroup>,
    check: &dyn Fn(QueueId) -> bool,
) -> bool {
    match group {
        Some(group) => group
            .members()
            .all(|id| group.is_suspended(id) || check(id)),
        None => check(queue.definition.id),
    }
}

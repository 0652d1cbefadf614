//! Decides whether MQTT sessions and shared subscriptions would keep a replayed message.

use menzil_model::QueueId;

use crate::api::TransferError;
use crate::delivery::RoutedPublish;
use crate::mqtt::{SessionTarget, TopicNotes};
use crate::publish_rules as rules;
use crate::queue::Queue;
use crate::shard::Shard;

/// A session or shared subscription that a message is routed to.
struct Recipient<'a> {
    queue: &'a Queue,
    qos: u8,
    is_connected: bool,
    is_durable: bool,
}

impl Shard {
    /// Whether a session or shared subscription would keep the message. Fails if one is full.
    pub(in crate::shard) fn check_subscribers_keep(
        &self,
        publish: &RoutedPublish,
        needs_disk: bool,
    ) -> Result<bool, TransferError> {
        let qos = TopicNotes::read(publish.message.notes())
            .unwrap_or_default()
            .qos;
        let sessions = publish
            .sessions
            .iter()
            .filter_map(|target| self.session_recipient(target, qos));
        let groups = publish
            .groups
            .iter()
            .filter_map(|(id, _)| self.shared_recipient(*id, qos));
        let queues_qos0 = self.settings.sessions.queue_qos0;
        let mut is_kept = false;
        for recipient in sessions.chain(groups) {
            if rules::drops_offline(recipient.qos, recipient.is_connected, queues_qos0) {
                continue;
            }
            if rules::exceeds_limit(recipient.queue, (0, 0), publish.message.total_bytes()) {
                return Err(TransferError::TargetFull);
            }
            is_kept |= !needs_disk
                || rules::is_session_entry_durable(true, recipient.qos, recipient.is_durable);
        }
        Ok(is_kept && publish.ttl != Some(0))
    }

    fn session_recipient(&self, target: &SessionTarget, qos: u8) -> Option<Recipient<'_>> {
        let queue = self.queues.by_id.get_by_slot(target.slot, target.session)?;
        Some(Recipient {
            queue,
            qos: qos.min(target.options.qos()),
            is_connected: queue.has_consumer_or_mqtt_client(),
            is_durable: queue.is_durable(),
        })
    }

    fn shared_recipient(&self, id: QueueId, qos: u8) -> Option<Recipient<'_>> {
        let queue = self.queues.by_id.get(&id)?;
        let group = self.sessions.shared_subscription_of(&self.queues, id)?;
        Some(Recipient {
            queue,
            qos,
            is_connected: group.has_connected_member() || queue.has_consumer_or_mqtt_client(),
            is_durable: group.is_durable(),
        })
    }
}

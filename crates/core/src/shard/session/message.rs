//! Converts an MQTT PUBLISH to the message that sessions and AMQP queues store.

use std::sync::Arc;

use menzil_model::{Message, QueueId};

use super::bridge::to_amqp_properties;
use crate::delivery::RoutedPublish;
use crate::mqtt::{SessionTarget, TopicPublish, TopicRoute};
use crate::shard::ShardSettings;
use crate::shard::queues::Queues;

/// Builds the message that sessions and queues store.
pub(super) fn build_stored_message(
    queues: &Queues,
    settings: &ShardSettings,
    publisher: QueueId,
    publish: &TopicPublish<'_>,
    route: &TopicRoute,
) -> Message {
    let chunk_bytes = settings.chunk_bytes;
    if !route.has_amqp_binding && route.shared_queues.is_empty() {
        return publish.message(chunk_bytes);
    }
    message_with_amqp_fields(queues, settings, publisher, publish)
}

/// Builds the message with its AMQP exchange, routing key and properties.
pub(crate) fn message_with_amqp_fields(
    queues: &Queues,
    settings: &ShardSettings,
    publisher: QueueId,
    publish: &TopicPublish<'_>,
) -> Message {
    let chunk_bytes = settings.chunk_bytes;
    let key = settings
        .sessions
        .translation
        .key_of(publish.topic)
        .unwrap_or_default();
    let properties = to_amqp_properties(queues, &settings.sessions, publish, Some(publisher));
    let exchange = settings.sessions.exchange_name_for(queues, publisher);
    publish.message_as((exchange, &key, &properties), chunk_bytes)
}

impl RoutedPublish {
    /// Builds a routed but not yet enqueued message from a PUBLISH, addressed to these sessions and
    /// to the queues and shared subscriptions of its route.
    pub(super) fn from_mqtt_publish(
        message: Arc<Message>,
        publish: &TopicPublish<'_>,
        sessions: Vec<SessionTarget>,
        route: &TopicRoute,
    ) -> Self {
        Self {
            message,
            persistent: publish.qos > 0,
            ttl: publish.ttl(),
            priority: 0,
            delay_ms: 0,
            targets: route.queues.clone(),
            sessions,
            shared_queues: route.shared_queues.clone(),
            retain: publish.retain,
            has_viewers: false,
            reply_addresses: Vec::new(),
            unroutable: false,
            is_moved: false,
        }
    }
}

//! Finds the recipients of a delayed message that is due.
//!
//! The first attempt uses the exchange's bindings. If only some queues accept the message, it is
//! *partly routed*, and a retry goes to the remaining queues. Those queues are listed in the
//! message's *notes*, the internal metadata that the broker stores with it. Delayed messages and
//! dead letters use the same format for notes, `DeadLetterMetadata`.

use std::sync::Arc;

use menzil_model::{Message, Name, QueueId};

use crate::arguments::parse_expiration;
use crate::delivery::RoutedPublish;
use crate::headers::{DeadLetterMetadata, negate_delay_header};
use crate::shard::operator::reroute::republished_properties;
use crate::shard::publish::route::{Router, has_atomic_routing};
use crate::shard::session::{Subscribers, with_mqtt_metadata};
use crate::topology::{RoutingKeys, Targets, TrieScratch, add_missing_ingest_queues};

/// The target queues of a delayed message that is due.
pub(super) struct DelayedMessageRoute {
    pub(super) publish: RoutedPublish,
    /// Whether all target queues or none must get the message.
    pub(super) atomic: bool,
    /// Whether other queues accepted the message in an earlier attempt.
    pub(super) is_partly_routed: bool,
}

impl Router<'_> {
    /// Negates a due message's `x-delay` header and routes it. Returns `None` if its routing
    /// keys are invalid.
    pub(super) fn route_delayed_message(
        &self,
        store_id: QueueId,
        is_durable: bool,
        message: &Message,
        targets: &mut Targets,
    ) -> Option<DelayedMessageRoute> {
        let (exchange, _) = store_id.store()?;
        let metadata = DeadLetterMetadata::from_message(message);
        let is_partly_routed = metadata.pending_target_queues().next().is_some();
        // On a retry for the remaining queues, the `x-delay` header is already negated.
        let rewritten_properties = if is_partly_routed {
            None
        } else {
            negate_delay_header(message.properties())
        };

        let encoded = rewritten_properties
            .as_deref()
            .unwrap_or_else(|| message.properties());
        let properties = republished_properties(encoded, is_durable);
        let mut subscribers = Subscribers::default();
        let mut has_viewers = false;
        let queues = if is_partly_routed {
            let queues = metadata.pending_target_queues();
            queues
                .filter(|id| self.queues.by_id.contains_key(id))
                .collect()
        } else {
            let keys = RoutingKeys::new(message.routing_key(), &properties).ok()?;
            let keys = keys.with_extra_keys(metadata.bcc_keys());

            // The results are left in `targets`. The caller handles an empty route.
            let _routed = self.topology.route(exchange, &keys, &properties, targets);
            subscribers =
                self.mqtt_recipients(targets, &keys, &properties, &mut TrieScratch::default());
            has_viewers = self.has_matching_viewer(targets, &keys);
            let mut queues = [targets.queues(), targets.stores()].concat();
            add_missing_ingest_queues(&mut queues, &subscribers.ingest_queues);

            queues
        };

        let ttl = properties.expiration.map(parse_expiration).transpose();
        let message = match &rewritten_properties {
            Some(properties) => with_properties(message, properties, self.settings.chunk_bytes),
            None if is_partly_routed => message
                .clone()
                .with_notes(&metadata.encode_without_pending_queues()),
            None => message.clone(),
        };

        let definition = self.topology.exchange_by_id(exchange);
        Some(DelayedMessageRoute {
            publish: RoutedPublish {
                message: Arc::new(with_mqtt_metadata(message, &subscribers.notes)),
                persistent: properties.is_persistent(),
                ttl: ttl.unwrap_or_default(),
                priority: properties.priority.unwrap_or_default(),
                targets: queues,
                sessions: subscribers.sessions,
                shared_queues: subscribers.groups,
                retain: subscribers.should_retain,
                has_viewers,
                unroutable: false,
                delay_ms: 0,
                // A delayed dead letter is only moving between queues, and so is not deduplicated.
                // A delayed publish reaches its queues for the first time.
                is_moved: metadata.is_dead_letter(),
                reply_addresses: Vec::new(),
            },
            atomic: definition.is_some_and(|definition| has_atomic_routing(&definition.arguments)),
            is_partly_routed,
        })
    }
}

fn with_properties(message: &Message, properties: &[u8], chunk_bytes: usize) -> Message {
    Message::new(
        &Name::truncated_from(message.exchange()),
        &Name::truncated_from(message.routing_key()),
        properties,
        message.body_parts().collect(),
        chunk_bytes,
    )
    .with_notes(message.notes())
}

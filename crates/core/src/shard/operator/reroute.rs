//! Moves a queued message back to its exchange, or a dead letter back to its queue.
//!
//! A *captured* message is an unroutable message that an alternate exchange has put into a queue.
//! It still names the exchange that it was published to, and a dead letter has its origin in
//! `x-death`. Each move is one record (ADR 0011), so after a crash the message is either in its
//! source queue or in its target queues.
//!
//! Such a move is called a *replay*. An *entry* is a message's place in a queue, and an *action* is
//! one replay of many messages that an operator has requested.

use std::sync::Arc;

use menzil_model::{DeliveryTag, ExchangeId, Message, Name, Properties, QueueId, Sequence};

use super::destination::{
    ActionStep, CheckedMessage, FullTargets, MessageSource, TargetRequirements,
};
use crate::api::{
    ChannelKey, Context, Effects, Log, Refusal, ReplayRefusal, TargetName, TransferError,
};
use crate::delivery::{Delivery, RoutedPublish};
use crate::headers::DeadLetterMetadata;
use crate::queue::{Queue, QueueItem};
use crate::shard::Shard;
use crate::shard::publish::route::Router;
use crate::shard::session::with_mqtt_metadata;
use crate::topology::{RoutingKeys, Targets, Topology, TrieScratch, add_missing_ingest_queues};

const PERSISTENT_DELIVERY_MODE: u8 = 2;

/// The reason why a message could not be moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveError {
    /// The message has no route, or its route leads back to its own queue.
    Unroutable,
    /// A target queue or the disk is full, or no target would keep the message: each would discard
    /// it at once, or would hold a durable message only in memory.
    Refused,
}

/// A [`MoveError`] with the details of a refusal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplayError {
    /// See [`MoveError::Unroutable`].
    Unroutable,
    /// See [`MoveError::Refused`].
    Refused(ReplayRefusal),
}

impl From<ReplayError> for MoveError {
    fn from(error: ReplayError) -> Self {
        match error {
            ReplayError::Unroutable => Self::Unroutable,
            ReplayError::Refused(_) => Self::Refused,
        }
    }
}

/// Where a dead letter is replayed to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplayTarget {
    /// Only the queue that dead-lettered it.
    Queue,
    /// All queues that its original exchange routes it to now.
    Exchange,
}

/// The ready entry that a replay removes, and where its message goes.
#[derive(Clone, Copy, Debug)]
pub struct ReplayedEntry<'a> {
    /// The queue that holds the entry.
    pub queue: QueueId,
    /// The entry's place in that queue.
    pub sequence: Sequence,
    /// Whether the message goes to `origin_queue` or through its exchange.
    pub target: ReplayTarget,
    /// The queue that receives the message with [`ReplayTarget::Queue`].
    pub origin_queue: &'a Name,
}

/// The message that a replay stores.
#[derive(Clone, Copy, Debug)]
pub struct ReplayedMessage<'a> {
    /// The message, with its original exchange and routing key.
    pub message: &'a Arc<Message>,
    /// What the operator allows.
    pub options: ReplayOptions,
    /// The action that the message belongs to, or `None` if it is replayed alone.
    pub step: Option<ActionStep>,
    /// The targets that had no room for an earlier message.
    pub full_targets: &'a FullTargets,
    /// Whether the replay has already waited for busy consumers without success.
    pub has_waited_for_consumers: bool,
    /// Whether the message is a captured unroutable message, and not a dead letter.
    pub is_captured: bool,
}

/// The checks of a replay that an operator can relax.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplayOptions {
    /// Whether full targets are left out, and a stream may discard earlier messages of the replay.
    pub allows_full: bool,
    /// Whether a message that is on disk may be replayed although no target keeps it on disk. This
    /// also allows a replay to MQTT clients whose limits are unknown.
    pub allows_transient: bool,
    /// Whether a message is stored although a target may discard it or another message.
    pub allows_discard: bool,
}

impl Shard {
    /// Refuses to route a message through an internal exchange unless the broker itself recorded
    /// that exchange as the message's origin. A client could otherwise reach the exchange by
    /// forging `x-death`.
    #[doc(hidden)]
    pub fn permit_replay_to_exchange(&self, message: &Message) -> Result<(), Refusal> {
        if self.is_internal_exchange(message.exchange())
            && !DeadLetterMetadata::from_message(message).has_verified_origin()
        {
            return Err(Refusal::InternalExchange(Name::truncated_from(
                message.exchange(),
            )));
        }
        Ok(())
    }

    pub(crate) fn is_internal_exchange(&self, name: &[u8]) -> bool {
        self.topology
            .exchange(name)
            .is_some_and(|exchange| exchange.internal)
    }

    /// Routes a message fetched with `basic.get` through its exchange again, to all target queues
    /// or none. On success the delivery is settled; otherwise it stays unacknowledged.
    pub fn reroute(
        &mut self,
        now: u64,
        delivery: (ChannelKey, DeliveryTag),
        message: &Arc<Message>,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Result<(), MoveError> {
        let replayed = ReplayedMessage {
            message,
            options: ReplayOptions::default(),
            step: None,
            full_targets: &FullTargets::default(),
            has_waited_for_consumers: false,
            is_captured: true,
        };
        let (key, tag) = delivery;
        let mut cx = Context { now, log, effects };
        let slot = self.clients.channel_slot(key);
        let delivery = self
            .clients
            .channel(key)
            .and_then(|channel| channel.deliveries.take(tag));
        let (Some(slot), Some(delivery)) = (slot, delivery) else {
            return Err(MoveError::Unroutable);
        };

        let result = self.reroute_delivery(&mut cx, &delivery, replayed);
        if result.is_ok() {
            self.clients
                .release_prefetch(&mut self.queues, key, slot, &delivery);
            self.queues.schedule_queue(delivery.queue);
        } else if let Some(channel) = self.clients.channel(key) {
            // The move failed, so the delivery that was taken above is unacknowledged again.
            channel.deliveries.insert(delivery);
        }
        self.process_pending_work(&mut cx);
        result.map_err(MoveError::from)
    }

    /// Removes a ready entry and stores `message` in its place: in the queue `origin`, or in the
    /// queues that its exchange routes it to, as `target` selects. Returns `None` if the entry is
    /// not ready or has expired, and otherwise the result of the move.
    pub fn replay_dead_letter(
        &mut self,
        now: u64,
        (queue, sequence): (QueueId, Sequence),
        (target, origin): (ReplayTarget, &Name),
        message: &Arc<Message>,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Option<Result<(), MoveError>> {
        let replayed = ReplayedMessage {
            message,
            options: ReplayOptions::default(),
            step: None,
            full_targets: &FullTargets::default(),
            has_waited_for_consumers: false,
            is_captured: false,
        };
        let entry = ReplayedEntry {
            queue,
            sequence,
            target,
            origin_queue: origin,
        };
        self.replay_ready_entry(now, entry, replayed, log, effects)
            .map(|result| result.map(drop).map_err(MoveError::from))
    }

    /// Like [`Shard::replay_dead_letter`], with options. Returns the targets that were left out or
    /// may discard a message.
    ///
    /// The result is `None` if the entry is not ready or has expired.
    #[doc(hidden)]
    pub fn replay_ready_entry(
        &mut self,
        now: u64,
        entry: ReplayedEntry<'_>,
        replayed: ReplayedMessage<'_>,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Option<Result<Vec<TargetName>, ReplayError>> {
        let mut cx = Context { now, log, effects };
        let queue = self
            .queues
            .by_id
            .get(&entry.queue)
            .filter(|queue| !queue.role.is_stream())?;
        let item = queue
            .index
            .find_ready_entry(entry.sequence)
            .filter(|item| !item.has_expired(now))?;
        let message = &self.mark_if_unverified(replayed.message);
        let publish = match entry.target {
            ReplayTarget::Queue => {
                route_to_queue(&self.topology, entry.origin_queue, message, &item)
            }
            ReplayTarget::Exchange => self
                .with_router(|router, targets| router.route_via_exchange(message, &item, targets)),
        };
        let result = publish
            .and_then(|publish| self.replay_entry(&mut cx, entry.queue, &item, publish, replayed));
        self.queues.schedule_queue(entry.queue);
        self.process_pending_work(&mut cx);
        Some(result)
    }

    /// Marks the message's origin as unverified if it names an internal exchange that the broker
    /// itself did not record. Otherwise the next dead-lettering would record the exchange that a
    /// client wrote as the true origin.
    fn mark_if_unverified(&self, message: &Arc<Message>) -> Arc<Message> {
        if self.permit_replay_to_exchange(message).is_ok() {
            return Arc::clone(message);
        }
        let notes = DeadLetterMetadata::from_message(message)
            .with_unverified_origin()
            .encode_without_pending_queues();
        Arc::new(Message::clone(message).with_notes(&notes))
    }

    fn reroute_delivery(
        &mut self,
        cx: &mut Context<'_>,
        delivery: &Delivery,
        replayed: ReplayedMessage<'_>,
    ) -> Result<(), ReplayError> {
        let message = replayed.message;
        let queue = self.queues.by_id.get(&delivery.queue);
        let item = queue
            .and_then(|queue| queue.index.unacked_item(delivery.sequence).copied())
            .ok_or(ReplayError::Unroutable)?;
        let publish =
            self.with_router(|router, targets| router.route_via_exchange(message, &item, targets))?;
        self.replay_entry(cx, delivery.queue, &item, publish, replayed)
            .map(drop)
    }

    /// Settles an entry and puts its message into all of the targets, in one record.
    fn replay_entry(
        &mut self,
        cx: &mut Context<'_>,
        source_queue: QueueId,
        item: &QueueItem,
        publish: RoutedPublish,
        replayed: ReplayedMessage<'_>,
    ) -> Result<Vec<TargetName>, ReplayError> {
        let ReplayedMessage { options, step, .. } = replayed;
        if publish.has_no_recipients() || publish.targets.contains(&source_queue) {
            return Err(ReplayError::Unroutable);
        }
        let requirements = TargetRequirements {
            is_durable: item.durable,
            options,
            step,
            has_waited_for_consumers: replayed.has_waited_for_consumers,
            is_captured: replayed.is_captured,
            replayed_queue: Some(source_queue),
            ..TargetRequirements::default()
        };
        let source = MessageSource::Move(source_queue, item);
        let stored = self
            .check_targets(cx, source, publish, requirements)
            .and_then(|checked| {
                // The message must not overtake an earlier one that a full target refused.
                replayed.full_targets.check(checked.publish())?;
                self.store_checked_message(cx, source, &checked)?;
                Ok(checked)
            });
        match stored {
            Ok(checked) => Ok(self.lossy_target_names(&checked)),
            Err(refused) if refused.error == TransferError::TargetDeleted => {
                Err(ReplayError::Unroutable)
            }
            Err(refused) => Err(ReplayError::Refused(ReplayRefusal {
                error: refused.error,
                queue: refused.target,
                target: refused
                    .target
                    .and_then(|id| Some(name_of_target(self.queues.by_id.get(&id)?))),
            })),
        }
    }

    /// Returns the names of the targets that were left out or may discard a message.
    pub(crate) fn lossy_target_names(&self, checked: &CheckedMessage) -> Vec<TargetName> {
        checked
            .lossy_targets
            .iter()
            .filter_map(|id| self.queues.by_id.get(id))
            .map(name_of_target)
            .collect()
    }
}

fn name_of_target(queue: &Queue) -> TargetName {
    let name = queue.definition.name.clone();
    if let Some(session) = queue.role.session() {
        TargetName::Session(session.client_id.clone())
    } else if queue.role.shared_subscription_filter().is_some() {
        TargetName::SharedSubscription(name)
    } else if queue.role.is_stream() {
        TargetName::Stream(name)
    } else if queue.role.is_database_ingest_queue() {
        TargetName::Collection(name)
    } else if queue.holds_delayed_messages() {
        TargetName::DelayedExchange(name)
    } else {
        TargetName::Queue(name)
    }
}

impl Router<'_> {
    fn route_via_exchange(
        &self,
        message: &Arc<Message>,
        item: &QueueItem,
        targets: &mut Targets,
    ) -> Result<RoutedPublish, ReplayError> {
        let exchange = self
            .topology
            .exchange(message.exchange())
            .ok_or(ReplayError::Unroutable)?
            .id;
        let properties = republished_properties(message.properties(), item.durable);
        // `x-delay` is ignored, because the targets can be checked only in their present state.
        let delay = 0;
        Ok(self.route_republished_message(exchange, message, &properties, delay, targets))
    }

    /// Routes a message that the broker itself republishes, such as a dead letter. The internal
    /// queues in which exchanges retain messages are not included in the targets.
    pub(crate) fn route_republished_message(
        &self,
        exchange: ExchangeId,
        message: &Arc<Message>,
        properties: &Properties<'_>,
        delay: u64,
        targets: &mut Targets,
    ) -> RoutedPublish {
        // An invalid `CC` or `BCC` header was already refused when the message was published.
        let keys = RoutingKeys::new(message.routing_key(), properties)
            .unwrap_or_else(|_| RoutingKeys::one(message.routing_key()))
            .with_extra_keys(DeadLetterMetadata::from_message(message).bcc_keys());
        let _routed = if delay > 0 {
            self.topology
                .route_delayed(exchange, &keys, properties, targets)
        } else {
            self.topology.route(exchange, &keys, properties, targets)
        };

        let subscribers =
            self.mqtt_recipients(targets, &keys, properties, &mut TrieScratch::default());
        let message = if subscribers.notes.is_empty() {
            Arc::clone(message)
        } else {
            Arc::new(with_mqtt_metadata(
                message.as_ref().clone(),
                &subscribers.notes,
            ))
        };

        let mut queues = [targets.queues(), targets.delays()].concat();
        add_missing_ingest_queues(&mut queues, &subscribers.ingest_queues);
        RoutedPublish {
            sessions: subscribers.sessions,
            shared_queues: subscribers.groups,
            has_viewers: self.has_matching_viewer(targets, &keys),
            delay_ms: delay,
            ..build_republish(queues, message, properties)
        }
    }
}

/// Returns the properties by which a message is routed and stored when the broker moves it. A
/// message that was on disk counts as persistent, whatever its delivery mode. The message itself is
/// not changed.
pub(crate) fn republished_properties(stored: &[u8], was_durable: bool) -> Properties<'_> {
    let mut properties = Properties::of_stored(stored);
    if was_durable {
        properties.delivery_mode = Some(PERSISTENT_DELIVERY_MODE);
    }
    properties
}

/// Builds the publish for a message that the broker moves to `targets`.
pub(crate) fn build_republish(
    targets: Vec<QueueId>,
    message: Arc<Message>,
    properties: &Properties<'_>,
) -> RoutedPublish {
    RoutedPublish {
        message,
        persistent: properties.is_persistent(),
        ttl: None,
        priority: properties.priority.unwrap_or_default(),
        targets,
        sessions: Vec::new(),
        shared_queues: Vec::new(),
        retain: false,
        has_viewers: false,
        reply_addresses: Vec::new(),
        unroutable: false,
        delay_ms: 0,
        is_moved: true,
    }
}

fn route_to_queue(
    topology: &Topology,
    name: &Name,
    message: &Arc<Message>,
    item: &QueueItem,
) -> Result<RoutedPublish, ReplayError> {
    let queue = topology.queue(name.as_bytes());
    let properties = republished_properties(message.properties(), item.durable);
    let targets = vec![queue.ok_or(ReplayError::Unroutable)?];
    Ok(build_republish(targets, Arc::clone(message), &properties))
}

//! Finds the blocked backlogs among the recipients of a topic; see `publish::blocked`.
//!
//! Invariant: a publish that deletes a retained message is never blocked.

use menzil_model::fact::Will;
use menzil_model::{ConnectionId, Name, Properties, QueueId};

use super::open::SMALL_WILL_BYTES;
use crate::api::{Body, PublishRef};
use crate::mqtt::{SessionOpen, SessionTarget, TopicNotes, TopicPublish, TopicRoute};
use crate::publish_rules as rules;
use crate::shard::monitoring::{Exemption, PublishBlock};
use crate::shard::queues::QueueRef;
use crate::shard::{PendingPublish, Shard};
use crate::topology::{RoutingKeys, Targets};

/// The parts of a message that decide where it is stored.
#[derive(Clone, Copy)]
struct TopicMessage<'a> {
    topic: &'a [u8],
    qos: u8,
    retain: bool,
    body_bytes: u64,
}

impl Shard {
    /// Returns the block that a session's publish would meet.
    pub(crate) fn find_topic_block(
        &mut self,
        connection: ConnectionId,
        publish: &TopicPublish<'_>,
        body_bytes: u64,
    ) -> Option<PublishBlock> {
        let session_ref = self.clients.session_of(connection)?;
        let mut upgraded = None;
        let publish = self.with_upgraded_qos(publish, &mut upgraded);
        let route = self.cached_or_new_topic_route(session_ref, publish);
        let message = TopicMessage {
            topic: publish.topic,
            qos: publish.qos,
            retain: publish.retain,
            body_bytes,
        };
        let shared_queues = route.shared_queues.iter().map(|(id, _)| id);
        let queues = route.queues.iter().chain(shared_queues).copied();
        let block = self.find_recipient_block(message, queues, &route.sessions);
        if block.is_some() {
            self.record_awaited(&route.queues);
        }
        // The publish that follows uses the same route.
        if block.is_none() || route.is_cacheable() {
            self.queues.session_mut(session_ref)?.route = Some(route);
        }
        block
    }

    /// Returns the block that an AMQP message would meet in `targets` or in its MQTT recipients.
    pub(crate) fn find_routed_block(
        &mut self,
        targets: &Targets,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
        body_bytes: u64,
    ) -> Option<PublishBlock> {
        let mut scratch = std::mem::take(&mut self.sessions.scratch);
        let recipients = self
            .router()
            .mqtt_recipients(targets, keys, properties, &mut scratch);
        self.sessions.scratch = scratch;
        let notes = TopicNotes::read(&recipients.notes).unwrap_or_default();
        let message = TopicMessage {
            topic: notes.topic,
            qos: notes.qos,
            retain: recipients.should_retain,
            body_bytes,
        };
        let queues = targets
            .queues()
            .iter()
            .chain(targets.stores())
            .chain(targets.delays())
            .chain(&recipients.ingest_queues)
            .chain(recipients.groups.iter().map(|(id, _)| id));
        self.find_recipient_block(message, queues.copied(), &recipients.sessions)
    }

    /// Whether a CONNECT must be refused. A will cannot wait, so few are accepted once the block
    /// no longer exempts them. Only the client of the blocked session may have a large one.
    pub(super) fn has_blocked_will(
        &mut self,
        connection: ConnectionId,
        open: &SessionOpen,
    ) -> bool {
        let Some(will) = &open.will else {
            return false;
        };
        let mut block = self.find_will_block(connection, open, will);
        if will.retain {
            let of_retained = self.block_of_retained().or_else(|| self.block_of_quota());
            block = PublishBlock::stricter(block, of_retained);
        }
        let small_count = will.message.total_bytes().div_ceil(SMALL_WILL_BYTES);
        let is_small = small_count <= 1;
        let Some(block) = block.filter(|block| !block.exempts_will(is_small)) else {
            return false;
        };
        let drained = self
            .sessions
            .queue_of_client(&self.queues, &open.client_id)
            .filter(|queue| queue.definition.durable && queue.index.len() > 0)
            .map(|queue| queue.definition.id);
        if is_small && drained.is_some() {
            return false;
        }
        let drains_cause = !block.is_quota && drained.is_some_and(|id| block.is_caused_by(id));
        !((is_small || drains_cause) && self.try_accept_will(small_count))
    }

    /// The session does not exist yet, so the will is routed as a publish to its exchange.
    fn find_will_block(
        &mut self,
        connection: ConnectionId,
        open: &SessionOpen,
        will: &Will,
    ) -> Option<PublishBlock> {
        let settings = &self.settings.sessions;
        let exchange = match &open.exchange {
            Some(name) => name.clone(),
            None => Name::truncated_from(settings.exchange.as_bytes()),
        };
        let topic = TopicNotes::read(will.message.notes())?.topic;
        let Some(routing_key) = settings.translation.key_of(topic) else {
            return self.find_block_of_long_will(topic, will);
        };
        let mut properties = Vec::new();
        Properties {
            delivery_mode: Some(will.qos.min(1) + 1),
            ..Properties::default()
        }
        .write(&mut properties);
        let publish = PublishRef {
            exchange: exchange.as_bytes(),
            routing_key: &routing_key,
            mandatory: false,
            properties: &properties,
            body: Body::Whole(&[]),
        };
        let pending = PendingPublish::Exchange {
            publish: &publish,
            body_bytes: will.message.body_bytes(),
        };
        self.find_publish_block(connection, pending)
    }

    /// A topic name that is too long for a routing key still reaches subscribers and collections.
    fn find_block_of_long_will(&mut self, topic: &[u8], will: &Will) -> Option<PublishBlock> {
        let scratch = &mut self.sessions.scratch;
        let mut route = TopicRoute::default();
        self.ingest
            .find_ingest_queues_by_topic(topic, scratch, &mut route.queues);
        self.sessions
            .tree
            .for_each_subscriber(topic, scratch, |found| route.add_recipient(found));
        let message = TopicMessage {
            topic,
            qos: will.qos,
            retain: false,
            body_bytes: will.message.body_bytes(),
        };
        let shared_queues = route.shared_queues.iter().map(|(id, _)| id);
        let queues = route.queues.iter().chain(shared_queues).copied();
        self.find_recipient_block(message, queues, &route.sessions)
    }

    pub(crate) fn is_session_exempt(&self, session_ref: QueueRef, block: &PublishBlock) -> bool {
        let Some(session) = self.queues.session(session_ref) else {
            return false;
        };
        let has_deliveries = session.in_flight.len() > 0;
        match block.exemption {
            Exemption::Consuming => has_deliveries || session.subscriptions.len() > 0,
            Exemption::Acknowledging => has_deliveries,
            Exemption::Draining => has_deliveries && block.is_caused_by(session_ref.id),
            Exemption::Nobody => false,
        }
    }

    fn find_recipient_block(
        &self,
        message: TopicMessage<'_>,
        queues: impl Iterator<Item = QueueId>,
        sessions: &[SessionTarget],
    ) -> Option<PublishBlock> {
        if message.retain
            && message.body_bytes == 0
            && self.sessions.retained.get(message.topic).is_some()
        {
            return None;
        }
        let sessions = sessions
            .iter()
            .filter(|target| !self.is_dropped_by_blocked_session(target, message))
            .map(|target| target.session);
        let block = self.find_block_among(queues.chain(sessions), message.body_bytes);
        if message.retain && message.body_bytes > 0 {
            let of_retained = match self.sessions.retained.get(message.topic) {
                Some(old) => self.block_of_replacement(old.extent.body_bytes, message.body_bytes),
                None => self.block_of_retained(),
            };
            return PublishBlock::stricter(block, of_retained).or_else(|| self.block_of_quota());
        }
        block
    }

    /// Only blocked sessions are examined, because a lookup would rebuild a dormant session.
    fn is_dropped_by_blocked_session(
        &self,
        target: &SessionTarget,
        message: TopicMessage<'_>,
    ) -> bool {
        message.qos.min(target.options.qos()) == 0
            && self
                .block_of_queue(target.session, message.body_bytes)
                .is_some()
            && self
                .queues
                .by_id
                .get_or_copy(&target.session)
                .is_some_and(|queue| {
                    rules::drops_while_offline(
                        0,
                        queue.has_consumer_or_mqtt_client(),
                        self.settings.sessions.queue_qos0,
                    )
                })
    }
}

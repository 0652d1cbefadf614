//! Finds the blocked backlogs among the recipients of a topic; see `publish::blocked`.
//!
//! Invariant: a publish that deletes a retained message is never blocked.

use menzil_model::{ConnectionId, Properties, QueueId};

use crate::mqtt::{SessionTarget, TopicNotes, TopicPublish};
use crate::publish_rules as rules;
use crate::shard::Shard;
use crate::shard::publish::blocked::PublishBlock;
use crate::shard::queues::QueueRef;
use crate::topology::{RoutingKeys, Targets};

/// The parts of a message that decide where it is stored.
#[derive(Clone, Copy)]
struct TopicMessage<'a> {
    topic: &'a [u8],
    qos: u8,
    retain: bool,
    has_body: bool,
}

impl Shard {
    /// Returns the block that a session's publish would meet.
    pub(crate) fn find_topic_block(
        &mut self,
        connection: ConnectionId,
        publish: &TopicPublish<'_>,
        has_body: bool,
    ) -> Option<PublishBlock> {
        let session_ref = self.clients.session_of(connection)?;
        let route = self.cached_or_new_topic_route(session_ref, publish);
        let message = TopicMessage {
            topic: publish.topic,
            qos: publish.qos,
            retain: publish.retain,
            has_body,
        };
        let shared_queues = route.shared_queues.iter().map(|(id, _)| id);
        let queues = route.queues.iter().chain(shared_queues).copied();
        let block = self.find_recipient_block(message, queues, &route.sessions);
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
        has_body: bool,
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
            has_body,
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

    pub(crate) fn is_session_consuming(&self, session_ref: QueueRef) -> bool {
        self.queues
            .session(session_ref)
            .is_some_and(|session| session.subscriptions.len() + session.in_flight.len() > 0)
    }

    fn find_recipient_block(
        &self,
        message: TopicMessage<'_>,
        queues: impl Iterator<Item = QueueId>,
        sessions: &[SessionTarget],
    ) -> Option<PublishBlock> {
        if message.retain
            && !message.has_body
            && self.sessions.retained.get(message.topic).is_some()
        {
            return None;
        }
        let sessions = sessions
            .iter()
            .filter(|target| !self.is_dropped_by_blocked_session(target, message.qos))
            .map(|target| target.session);
        let block = self.find_block_among(queues.chain(sessions));
        if message.retain && message.has_body && block.as_ref().is_none_or(|block| block.is_quota) {
            return self.backlog_or_quota_block(self.monitoring.retained_block());
        }
        block
    }

    /// Only blocked sessions are examined, because a lookup would rebuild a dormant session.
    fn is_dropped_by_blocked_session(&self, target: &SessionTarget, qos: u8) -> bool {
        self.monitoring.queue_block(target.session).is_some()
            && self
                .queues
                .by_id
                .get_or_copy(&target.session)
                .is_some_and(|queue| {
                    rules::drops_while_offline(
                        qos.min(target.options.qos()),
                        queue.has_consumer_or_mqtt_client(),
                        self.settings.sessions.queue_qos0,
                    )
                })
    }
}

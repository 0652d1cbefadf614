//! Records the steps of traced messages that MQTT clients publish and receive.
//!
//! A *trace* is an operator's request to record selected messages, and a *story* is the list of
//! steps of one such message. The recorder identifies each queue entry of the message by a key
//! that consists of the queue's id and the entry's sequence.

use menzil_model::{ConnectionId, QueueId, Sequence};

use super::bridge::to_amqp_properties;
use crate::api::story::Detail;
use crate::mqtt::{DeliveryFlags, SessionOwner, TopicPublish, TopicRoute, Verdict};
use crate::shard::Shard;
use crate::shard::monitoring::{DeliveryRecipient, RECORDING_COST_STEPS, TraceCandidate};
use crate::shard::queues::Queues;

impl Shard {
    /// Starts the story of a PUBLISH, or of a will if there is no connection. Returns false if no
    /// trace selects it.
    #[inline(never)]
    pub(super) fn begin_mqtt_story(
        &mut self,
        connection: Option<ConnectionId>,
        publisher: QueueId,
        publish: &TopicPublish<'_>,
        route: &TopicRoute,
    ) -> bool {
        let Some(recorder) = self.monitoring.recorder_mut() else {
            return false;
        };
        let settings = &self.settings.sessions;
        let exchange = settings.exchange_name_for(&self.queues, publisher);
        let topic = Some(publish.topic);
        let reaches_queue = |id| {
            route.queues.contains(&id) || route.shared_queues.iter().any(|(queue, _)| *queue == id)
        };
        if !recorder.select_for_tracing(&self.topology, Some(exchange), topic, reaches_queue) {
            return false;
        }

        self.budget.spend(RECORDING_COST_STEPS);
        let key = settings.translation.key_of(publish.topic);
        let properties = to_amqp_properties(&self.queues, settings, publish, None);
        let message = TraceCandidate {
            exchange,
            routing_key: key.as_deref().unwrap_or_default(),
            topic,
            properties: &properties,
            body_bytes: publish.payload_bytes(),
        };
        let owner = self
            .queues
            .find_session(publisher)
            .map(|session| SessionOwner::decode(&session.user));
        let client = match (connection, &owner) {
            (Some(connection), Some(owner)) => Some((connection, owner.name())),
            _ => None,
        };
        let detail = match connection {
            None => Detail::Reason("a will"),
            Some(_) if publish.retain => Detail::Reason("retained"),
            Some(_) => Detail::None,
        };
        recorder.begin_publish(message, client, detail);
        let is_routed = publish.retain || !route.has_no_recipients();
        recorder.record_route(
            &self.topology,
            message,
            route.number,
            is_routed,
            reaches_queue,
        );
        true
    }

    /// Records the outcome of a traced PUBLISH. `verdict` is `None` if no reply is sent.
    #[cold]
    pub(super) fn end_mqtt_story(&mut self, route: &TopicRoute, verdict: Option<Verdict>) {
        if let Some(recorder) = self.monitoring.recorder_mut() {
            if verdict != Some(Verdict::Full) {
                let sessions = route.sessions.iter().map(|target| target.session);
                let recipients =
                    sessions.chain(route.shared_queues.iter().map(|(queue, _)| *queue));
                recorder.record_missed_subscribers(&self.queues, &route.notes, recipients);
            }
            recorder.end_publish(verdict.map(|verdict| verdict != Verdict::Full));
        }
    }

    /// Records that the current PUBLISH overtakes a session's queue, if it is traced.
    #[inline(never)]
    pub(super) fn record_immediate_delivery(
        &mut self,
        connection: ConnectionId,
        id: QueueId,
        route: &TopicRoute,
    ) {
        if let Some(recorder) = self.monitoring.recorder_mut()
            && recorder.is_tracing_publish()
            && let Some(session) = self.queues.find_session(id)
        {
            let owner = SessionOwner::decode(&session.user);
            // Only QoS 0 messages are sent ahead of the queue.
            let to = recipient(connection, &owner, 0);
            recorder.record_direct_delivery(&self.queues, id, &route.notes, &to);
        }
    }

    /// Records the delivery of a session's entry, before it is sent.
    #[inline(never)]
    pub(super) fn record_session_delivery(
        &mut self,
        connection: ConnectionId,
        id: QueueId,
        sequence: Sequence,
    ) {
        let mut key = self.queues.traced_entry_key(id, sequence);
        let Some(recorder) = self.monitoring.recorder_mut() else {
            return;
        };
        if !recorder.is_entry_traced(key) {
            return;
        }

        let Some(session) = self.queues.find_session(id) else {
            return;
        };
        // The client has already sent PUBREC for this entry, so only the PUBREL is sent.
        if session.awaiting_pubcomp.contains(&sequence) {
            return;
        }

        let qos = DeliveryFlags::from_sequence(sequence).qos;
        if qos == 2
            && let Some(assignment) = session.shared_assignments.get(&sequence)
            && !assignment.durable
        {
            // The entry leaves the shared subscription's queue before it is sent.
            recorder.change_entry_key(key, (id, sequence));
            key = (id, sequence);
        }
        let owner = SessionOwner::decode(&session.user);
        recorder.record_delivery(key, &recipient(connection, &owner, qos), false);
    }

    /// Records that a session's client has acknowledged or refused an entry, before it is settled.
    #[inline(never)]
    pub(super) fn record_session_settlement(&mut self, id: QueueId, sequence: Sequence) {
        if let Some(recorder) = self.monitoring.recorder_mut() {
            recorder.record_acknowledgement((id, sequence));
            if DeliveryFlags::from_sequence(sequence).shared {
                recorder.record_acknowledgement(self.queues.traced_entry_key(id, sequence));
            }
        }
    }

    /// Records that a disconnect requeues the entries that were in flight.
    #[cold]
    pub(super) fn record_session_requeues(
        &mut self,
        id: QueueId,
        sequences: impl Iterator<Item = Sequence>,
    ) {
        if let Some(recorder) = self.monitoring.recorder_mut() {
            for sequence in sequences {
                let key = self.queues.traced_entry_key(id, sequence);
                recorder.record_requeue(key, Some("the client disconnected"));
            }
        }
    }
}

impl Queues {
    /// Returns the key under which a session's entry is traced. An entry that a shared subscription
    /// has assigned is traced in the shared subscription's queue.
    fn traced_entry_key(&self, id: QueueId, sequence: Sequence) -> (QueueId, Sequence) {
        if DeliveryFlags::from_sequence(sequence).shared
            && let Some(session) = self.find_session(id)
            && let Some(assignment) = session.shared_assignments.get(&sequence)
        {
            (assignment.group, assignment.group_sequence)
        } else {
            (id, sequence)
        }
    }
}

fn recipient(connection: ConnectionId, owner: &SessionOwner, qos: u8) -> DeliveryRecipient<'_> {
    DeliveryRecipient {
        connection,
        user: owner.name(),
        channel: None,
        detail: Detail::None,
        no_ack: qos == 0,
        is_link: *owner == SessionOwner::bridge(),
    }
}

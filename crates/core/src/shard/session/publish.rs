//! The general path of a PUBLISH: one journal record for all sessions and queues that it reaches.

use std::sync::Arc;

use menzil_model::fact::{Entry, SessionChange};
use menzil_model::{ConnectionId, Fact, Message, QueueId};

use super::super::publish::{AdmissionResult, PendingEntries};
use super::super::queues::Queues;
use super::super::{Shard, ShardSettings};
use super::Sessions;
use super::bridge::to_amqp_properties;
use super::progress::HeldEffects;
use crate::api::{Context, Effects, Log};
use crate::delivery::RoutedPublish;
use crate::memory::SlotIndex;
use crate::mqtt::{
    DeliveryFlags, EndReason, SessionOutput, SessionOwner, SessionTarget, SharedSubscriptionGroup,
    TopicMatch, TopicNotes, TopicPublish, TopicRoute, Verdict,
};
use crate::publish_rules as rules;
use crate::shard::publish::AdmissionChecker;

/// The publisher of a message.
#[derive(Clone, Copy)]
struct Publisher {
    session: QueueId,
    /// The session's slot and connection; `None` for a will.
    client: Option<(SlotIndex, ConnectionId)>,
    /// The message is persistent even with QoS 0.
    force_persistent: bool,
}

impl Shard {
    /// Handles a PUBLISH from a session's client.
    pub fn publish_topic(
        &mut self,
        now: u64,
        connection: ConnectionId,
        publish: &TopicPublish<'_>,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let mut cx = Context { now, log, effects };
        if let Some(at) = self.clients.session_of(connection) {
            self.handle_client_publish(&mut cx, connection, at, publish);
        }
        self.process_pending_work(&mut cx);
    }

    fn handle_client_publish(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        at: (QueueId, SlotIndex),
        publish: &TopicPublish<'_>,
    ) {
        if publish.qos == 2 {
            let receive_max = usize::from(self.settings.sessions.receive_max);
            let Some(session) = self.queues.session(at) else {
                return;
            };
            if let Some(after) = session.received.get(&publish.packet_id).copied() {
                // A duplicate of a message that was already received (MQTT-4.3.3-10).
                self.queues.send_puback_or_pubrec(
                    cx,
                    connection,
                    publish,
                    (Verdict::Accepted, after),
                );
                return;
            }
            // An MQTT bridge is exempt from Receive Maximum: the other broker may send up to 65,535
            // messages at once.
            if session.received.len() >= receive_max
                && SessionOwner::decode(&session.user) != SessionOwner::bridge()
            {
                let output = SessionOutput::Ended(EndReason::TooManyAtOnce);
                cx.send_to_mqtt_client(connection, 0, output);
                self.disconnect_session(cx, connection, true, None);
                return;
            }
        }
        self.queues.counters.published += 1;
        let route = self.cached_or_new_topic_route(at, publish);
        self.budget.spend(route.pattern_steps);
        if let Some(exchange) = route.exchange {
            let copies = route.sessions.len() + route.queues.len() + route.groups.len();
            // A retained message does not count as unroutable.
            self.topology
                .count_publish(exchange, copies.max(publish.retain.into()), false);
        }
        let is_traced = self.watch.must_observe_publishes() && {
            self.watch.observe_mqtt_publish(
                &self.queues,
                &self.sessions,
                &self.settings,
                (connection, at.0),
                publish,
                &route,
            );
            self.begin_mqtt_story(Some(connection), at.0, publish, &route)
        };
        let publisher = Publisher {
            session: at.0,
            client: Some((at.1, connection)),
            force_persistent: false,
        };
        let took_fast_path = !is_traced
            && self.sessions.try_publish_on_mqtt_fast_path(
                &mut self.queues,
                &mut self.clients,
                &self.settings,
                cx,
                connection,
                (publish, &route),
            );
        let (verdict, after) = if took_fast_path {
            (Verdict::Accepted, 0)
        } else {
            let outcome = self.publish_on_mqtt_slow_path(cx, publisher, publish, &route);
            if is_traced {
                self.end_mqtt_story(&route, (publish.qos > 0).then_some(outcome.0));
            }
            outcome
        };
        if let Some(session) = self.queues.session_mut(at) {
            session.route = route.is_cacheable().then_some(route);
            // The packet identifier of a refused message is free at once (MQTT-4.3.3-9).
            if publish.qos == 2 && verdict != Verdict::Full {
                session.received.entry(publish.packet_id).or_insert(after);
            }
        }
        if !took_fast_path {
            self.queues
                .send_puback_or_pubrec(cx, connection, publish, (verdict, after));
        }
        // A client may repeat a refused QoS 2 message, which must still be seen only once.
        if !self.viewers.is_empty() && (publish.qos < 2 || verdict != Verdict::Full) {
            self.show_topic_publish(cx.now, publish);
        }
    }

    /// Publishes the will of a session. No acknowledgement is sent.
    pub(super) fn publish_without_client(
        &mut self,
        cx: &mut Context<'_>,
        session: QueueId,
        publish: &TopicPublish<'_>,
        must_last: bool,
    ) {
        let mut route = Box::default();
        self.find_topic_route(session, publish, &mut route);
        let publisher = Publisher {
            session,
            client: None,
            force_persistent: must_last,
        };
        // Until the removal of the client's record is committed, the next leader could resume the
        // client or publish its will again.
        let after = self.resume.closed_index;
        if after > 0 {
            self.queues
                .hold_transient_deliveries(&route, publish.qos, after);
        }
        let cx = &mut Context {
            now: cx.now,
            log: &mut *cx.log,
            effects: &mut HeldEffects::new(&mut *cx.effects, after),
        };
        let is_traced = self.begin_mqtt_story(None, session, publish, &route);
        self.publish_on_mqtt_slow_path(cx, publisher, publish, &route);
        if is_traced {
            self.end_mqtt_story(&route, None);
        }
        self.show_topic_publish(cx.now, publish);
    }

    /// Returns the route of a PUBLISH, reusing the client's last route if it is still valid.
    pub(super) fn cached_or_new_topic_route(
        &mut self,
        at: (QueueId, SlotIndex),
        publish: &TopicPublish<'_>,
    ) -> Box<TopicRoute> {
        let generation = self.topology.generation();
        let last = self
            .queues
            .session_mut(at)
            .and_then(|session| session.route.take());
        let mut route = match last {
            Some(route) if route.is_valid_for_publish(generation, &publish.notes()) => {
                return route;
            }
            last => last.unwrap_or_default(),
        };
        self.find_topic_route(at.0, publish, &mut route);
        route
    }

    fn find_topic_route(
        &mut self,
        publisher: QueueId,
        publish: &TopicPublish<'_>,
        route: &mut TopicRoute,
    ) {
        self.next_route += 1;
        route.number = self.next_route;
        if route.exchange.is_none() || route.generation != self.topology.generation() {
            let exchange = self.topology.exchange_with_slot(
                self.settings
                    .sessions
                    .exchange_name_for(&self.queues, publisher),
            );
            route.exchange = exchange.map(|(_, slot)| slot);
        }
        route.reset(self.topology.generation(), &publish.notes());
        route.queues = self.route_to_amqp_queues(publisher, publish);
        let sessions = &mut self.sessions;
        route.is_bridged = !route.queues.is_empty();
        route.is_single_use = route.is_bridged && sessions.bridge.was_last_route_random();
        self.ingest.find_ingest_queues_by_topic(
            publish.topic,
            &mut sessions.scratch,
            &mut route.queues,
        );
        sessions.tree.for_each_subscriber(
            publish.topic,
            &mut sessions.scratch,
            |found| match found {
                TopicMatch::Session(one) if one.options.no_local() && one.session == publisher => {}
                TopicMatch::Session(_) | TopicMatch::Group(..) => route.add_recipient(found),
            },
        );
        route.merge_duplicate_sessions();
        self.sessions.remove_forbidden_recipients(
            &self.queues,
            publish.topic,
            &mut route.sessions,
            &mut route.groups,
        );
        if self.sessions.has_patterns {
            self.queues.apply_glob_filters_in_budget(
                &mut self.budget,
                &mut self.watch,
                publish.topic,
                route,
            );
        }
        route.has_durable =
            self.sessions
                .has_durable_recipient(&self.queues, &route.sessions, &route.groups);
    }

    /// Enqueues a message for all recipients. Returns the result for the publisher, and the journal
    /// index that the acknowledgement waits for.
    fn publish_on_mqtt_slow_path(
        &mut self,
        cx: &mut Context<'_>,
        publisher: Publisher,
        publish: &TopicPublish<'_>,
        route: &TopicRoute,
    ) -> (Verdict, u64) {
        let is_will = publisher.client.is_none();
        if route.has_no_recipients() && !publish.retain {
            self.queues.counters.unroutable_dropped += 1;
            self.queues.counters.wills_dropped += u64::from(is_will);
            return (Verdict::NoMatch, 0);
        }
        // If the client resends refused messages, QoS 2 must enqueue for all recipients or for
        // none, or some would get the message twice.
        let connection_of = |(slot, _)| self.queues.session((publisher.session, slot))?.connection;
        let is_atomic = publish.qos == 2
            && publisher
                .client
                .and_then(connection_of)
                .is_some_and(|client| client.repeats_refused);
        let (overtaken, sessions) = if is_atomic && !route.queues.is_empty() {
            (Vec::new(), route.sessions.clone())
        } else {
            self.queues
                .partition_immediate_recipients(&self.clients, publish, route)
        };
        let message = Arc::new(self.stamped_message(cx.now, publisher.session, publish, route));
        let mut outgoing = RoutedPublish::from_mqtt_publish(message, publish, sessions, route);
        outgoing.persistent |= publisher.force_persistent;
        let mut pending = PendingEntries::default();
        let mut admission =
            self.admission_checker()
                .check_admission(cx, &outgoing, is_atomic, &mut pending);
        let is_refused = admission.is_refused();
        self.queues.counters.refused += u64::from(is_refused);
        if is_refused && is_atomic {
            return (Verdict::Full, 0);
        }
        if is_refused && publish.qos > 0 && !is_will {
            admission.remove_ingest_queue_entries();
        }
        let has_any = !overtaken.is_empty() || admission.reaches_a_queue();
        self.queues.counters.routed += u64::from(has_any);
        self.queues.counters.wills_routed += u64::from(has_any && is_will);
        let is_recorded = publisher
            .client
            .is_some_and(|(slot, _)| self.queues.is_session_durable((publisher.session, slot)));
        if publish.qos == 2 && is_recorded && admission.needs_journal_record() && !is_refused {
            admission.companions.push(Fact::Session {
                session: publisher.session,
                change: SessionChange::PacketReceived {
                    packet_id: publish.packet_id,
                },
            });
        }
        // Record that the will was published, or a restart would repeat it to durable recipients.
        let is_lasting_will =
            is_will && admission.is_accepted() && (route.has_durable || !route.queues.is_empty());
        let gone = is_lasting_will.then(|| self.queues.will_removal_record(publisher.session));
        let also = (Vec::from_iter(gone.flatten()), is_lasting_will);
        let after = self.enqueue_message(cx, outgoing.message, admission, &pending, also);
        let committed = rules::delivery_waits_for(after, 0, self.queues.is_replicated);
        for (target, client) in &overtaken {
            if self.watch.recorder.is_some() {
                self.record_immediate_delivery(client.connection, target.session, route);
            }
            self.queues.deliver_publish_directly(
                &mut self.clients,
                cx,
                (publish, route),
                (target, client),
                (0, committed),
            );
        }
        let verdict = match (is_refused, has_any || publish.retain) {
            (true, _) => Verdict::Full,
            (false, true) => Verdict::Accepted,
            (false, false) => Verdict::NoMatch,
        };
        (verdict, after)
    }

    /// Closes the connections of sessions that exceeded a limit.
    pub(crate) fn disconnect_sessions_over_limit(&mut self, cx: &mut Context<'_>) {
        for connection in std::mem::take(&mut self.sessions.pending_disconnects) {
            if self.clients.session_of(connection).is_some() {
                let output = SessionOutput::Ended(EndReason::LimitReached);
                cx.send_to_mqtt_client(connection, 0, output);
                self.disconnect_session(cx, connection, true, None);
            }
        }
    }
}

impl AdmissionChecker<'_> {
    /// Decides which sessions and shared subscriptions accept a message; call it after deciding for
    /// the AMQP queues. The message is written to the journal if a queue stores it, or if it is
    /// persistent and a session or shared subscription is durable.
    pub(crate) fn admit_to_sessions(
        &mut self,
        cx: &Context<'_>,
        outgoing: &RoutedPublish,
        pending: &PendingEntries,
        admission: &mut AdmissionResult,
    ) {
        let in_queues = admission.has_durable_entry();
        let bytes = pending.durable_bytes + outgoing.message.total_bytes();
        let wants_record = outgoing.persistent
            && self.sessions.has_durable_recipient(
                self.queues,
                &outgoing.sessions,
                &outgoing.groups,
            );
        let has_room = in_queues || rules::fits_on_disk(cx.log, wants_record, bytes);
        let is_stored = in_queues || wants_record && has_room;
        for target in &outgoing.sessions {
            if wants_record
                && !has_room
                && self
                    .queues
                    .is_session_durable((target.session, target.slot))
            {
                admission.is_disk_full = true;
                admission.refused_by.push(target.session);
                continue;
            }
            if let Some(entry) = self.admit_to_session(cx, outgoing, pending, target, is_stored) {
                admission.entries.push(entry);
            }
        }
        for group in &outgoing.groups {
            if wants_record
                && !has_room
                && self
                    .sessions
                    .is_shared_subscription_durable(self.queues, *group)
            {
                admission.is_disk_full = true;
                admission.refused_by.push(group.0);
            } else if let Some(entry) =
                self.admit_to_shared_subscription(cx.now, outgoing, pending, *group, is_stored)
            {
                admission.entries.push(entry);
            }
        }
    }

    /// Decides whether a session accepts a message. Returns `None` if the session is full, or for
    /// QoS 0 if the client is offline and such messages are not queued.
    fn admit_to_session(
        &mut self,
        cx: &Context<'_>,
        outgoing: &RoutedPublish,
        pending: &PendingEntries,
        target: &SessionTarget,
        is_stored: bool,
    ) -> Option<Entry> {
        let queue = self.queues.by_id.get_by_slot(target.slot, target.session)?;
        let session = queue.role.session()?;
        let published = TopicNotes::read(outgoing.message.notes()).unwrap_or_default();
        let qos = published.qos.min(target.options.qos());
        let is_connected = session.connection.is_some();
        if rules::drops_offline(qos, is_connected, self.settings.sessions.queue_qos0) {
            self.queues
                .count_qos0_dropped_offline((target.session, target.slot));
            return None;
        }
        let flags = DeliveryFlags {
            qos,
            retain: outgoing.retain && target.options.retain_as_published(),
            sent: false,
            shared: false,
        };
        let (before, bytes_before) = pending.count_and_size_of(target.session);
        let next = queue.sequence_for_new_message(flags.to_bits(), cx.now, before);
        let is_next = before == 0
            && self
                .clients
                .connection_ready_for_delivery(queue, next)
                .is_some();
        let bytes = outgoing.message.total_bytes();
        if !is_next && rules::is_session_full(queue, (before, bytes_before), bytes) {
            let client = session.connection;
            if let Some(queue) = self
                .queues
                .by_id
                .get_by_slot_mut(target.slot, target.session)
            {
                queue.counters.refused += 1;
            }
            self.watch.record_session_limit_discard(
                self.queues,
                self.sessions,
                &self.settings.sessions,
                target.session,
                before,
                1,
            );
            let disconnects = self.settings.sessions.limit == super::SessionLimit::Disconnect;
            if let Some(client) = client.filter(|_| disconnects) {
                self.sessions.pending_disconnects.push(client.connection);
            }
            return None;
        }
        let sent = is_next && qos > 0;
        let flags = DeliveryFlags { sent, ..flags };
        let sequence = queue.sequence_for_new_message(flags.to_bits(), cx.now, before);
        if qos == 0 {
            self.sessions.qos0.add(queue, sequence, bytes);
        }
        Some(Entry {
            queue: target.session,
            sequence,
            expires_at: queue.expires_at(cx.now, outgoing.ttl),
            durable: rules::is_session_entry_durable(is_stored, qos, queue.is_durable()),
        })
    }
}

impl Queues {
    /// Sends PUBACK or PUBREC to the publisher, unless the QoS is 0.
    pub(super) fn send_puback_or_pubrec(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        publish: &TopicPublish<'_>,
        (verdict, after): (Verdict, u64),
    ) {
        if publish.qos == 0 {
            return;
        }
        match verdict {
            Verdict::Accepted | Verdict::NoMatch => self.counters.confirmed += 1,
            Verdict::Full => self.counters.nacked += 1,
        }
        let output = SessionOutput::Published {
            packet_id: publish.packet_id,
            qos: publish.qos,
            verdict,
        };
        cx.send_to_mqtt_client(connection, after, output);
    }

    /// Counts a QoS 0 message that is dropped because the client is offline.
    pub(super) fn count_qos0_dropped_offline(&mut self, at: (QueueId, SlotIndex)) {
        self.counters.session_offline_dropped += 1;
        if let Some(session) = self.session_mut(at) {
            session.dropped_offline += 1;
        }
    }
}

impl Shard {
    /// As [`build_stored_message`], with the server's stamps if the message reaches a queue.
    #[inline]
    fn stamped_message(
        &self,
        now: u64,
        publisher: QueueId,
        publish: &TopicPublish<'_>,
        route: &TopicRoute,
    ) -> Message {
        let queues = &self.queues;
        let settings = &self.settings;
        let message = build_stored_message(queues, settings, publisher, publish, route);
        if !route.is_bridged || settings.rules.stamps.is_none() {
            return message;
        }
        let session = queues
            .by_id
            .get(&publisher)
            .and_then(|queue| queue.role.session());
        let client_id = session.map(|session| &*session.client_id);
        let Some(properties) = settings.stamped(now, message.properties(), client_id) else {
            return message;
        };
        let envelope = (message.exchange(), message.routing_key(), &*properties);
        publish.message_as(envelope, settings.chunk_bytes)
    }
}

/// Builds the message that sessions and queues store.
pub(super) fn build_stored_message(
    queues: &Queues,
    settings: &ShardSettings,
    publisher: QueueId,
    publish: &TopicPublish<'_>,
    route: &TopicRoute,
) -> Message {
    let chunk_bytes = settings.chunk_bytes;
    if !route.is_bridged && route.groups.is_empty() {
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

impl Sessions {
    /// Whether any of these sessions or shared subscriptions is durable.
    fn has_durable_recipient(
        &self,
        queues: &Queues,
        sessions: &[SessionTarget],
        groups: &[(QueueId, SlotIndex)],
    ) -> bool {
        let mut sessions = sessions.iter();
        sessions.any(|target| queues.is_session_durable((target.session, target.slot)))
            || groups
                .iter()
                .any(|group| self.is_shared_subscription_durable(queues, *group))
    }

    /// Whether a shared subscription's messages are written to the journal.
    fn is_shared_subscription_durable(
        &self,
        queues: &Queues,
        (id, _): (QueueId, SlotIndex),
    ) -> bool {
        self.shared_subscription_of(queues, id)
            .is_some_and(SharedSubscriptionGroup::is_durable)
    }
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
            delay: 0,
            targets: route.queues.clone(),
            sessions,
            groups: route.groups.clone(),
            retain: publish.retain,
            is_viewed: false,
            replies: Vec::new(),
            unroutable: false,
            is_moved: false,
        }
    }
}

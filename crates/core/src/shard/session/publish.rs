//! The general (slow) path of a PUBLISH, which writes one journal record for all sessions and
//! queues that the message reaches.
//!
//! A publish is routed, admitted by each recipient according to its limits, and then enqueued. Each
//! output waits for the commit of a journal index, called `after`, where 0 means no wait. A *story*
//! is the list of steps that is recorded for a traced message, and a *viewer* is a client of the
//! HTTP API that gets copies of messages.

use std::sync::Arc;

use menzil_model::fact::{Entry, SessionChange};
use menzil_model::{ConnectionId, Fact, Message, QueueId};

use super::Sessions;
use super::bridge::to_amqp_properties;
use super::fast_path::DirectPublish;
use super::progress::DeferredEffects;
use crate::api::{Context, Effects, Log};
use crate::delivery::RoutedPublish;
use crate::memory::SlotIndex;
use crate::mqtt::{
    DeliveryFlags, EndReason, SessionOutput, SessionOwner, SessionTarget, SharedSubscriptionGroup,
    TopicMatch, TopicNotes, TopicPublish, TopicRoute, Verdict,
};
use crate::publish_rules as rules;
use crate::shard::publish::{AdmissionChecker, AdmissionResult, PendingEntries, SourceChanges};
use crate::shard::queues::{QueueRef, Queues};
use crate::shard::{Shard, ShardSettings};

/// The publisher of a message.
#[derive(Clone, Copy)]
struct Publisher {
    session: QueueId,
    /// The session's slot if its client sent the message; `None` for a will.
    slot: Option<SlotIndex>,
    /// The message is persistent even with QoS 0.
    force_persistent: bool,
}

impl Publisher {
    /// Returns the session whose client sent the message, or `None` for a will.
    fn client_session(self) -> Option<QueueRef> {
        Some(QueueRef {
            id: self.session,
            slot: self.slot?,
        })
    }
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
        if let Some(session_ref) = self.clients.session_of(connection) {
            self.handle_client_publish(&mut cx, connection, session_ref, publish);
        }
        self.process_pending_work(&mut cx);
    }

    fn handle_client_publish(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        session_ref: QueueRef,
        publish: &TopicPublish<'_>,
    ) {
        if publish.qos == 2 && !self.admit_qos2_publish(cx, connection, session_ref, publish) {
            return;
        }

        self.queues.counters.published += 1;
        let route = self.cached_or_new_topic_route(session_ref, publish);
        self.budget.spend(route.pattern_matching_cost);
        if let Some(exchange) = route.exchange {
            let copies = route.sessions.len() + route.queues.len() + route.shared_queues.len();
            // A retained message does not count as unroutable.
            let copies = if publish.retain {
                copies.max(1)
            } else {
                copies
            };
            self.topology.count_publish(exchange, copies, false);
        }

        let mut is_traced = false;
        if self.monitoring.must_observe_publishes() {
            self.observe_mqtt_publish(connection, session_ref.id, publish, &route);
            is_traced = self.begin_mqtt_story(Some(connection), session_ref.id, publish, &route);
        }

        let publisher = Publisher {
            session: session_ref.id,
            slot: Some(session_ref.slot),
            force_persistent: false,
        };
        // The fast path records no steps for a trace. It sends the acknowledgement itself.
        let took_fast_path =
            !is_traced && self.try_publish_on_mqtt_fast_path(cx, connection, publish, &route);
        let (verdict, after) = if took_fast_path {
            (Verdict::Accepted, 0)
        } else {
            let (verdict, after) = self.publish_on_mqtt_slow_path(cx, publisher, publish, &route);
            if is_traced {
                self.end_mqtt_story(&route, (publish.qos > 0).then_some(verdict));
            }
            (verdict, after)
        };
        if let Some(session) = self.queues.session_mut(session_ref) {
            session.route = route.is_cacheable().then_some(route);
            // The packet identifier of a refused message is free at once (MQTT-4.3.3-9).
            if publish.qos == 2 && verdict != Verdict::Full {
                session
                    .awaiting_pubrel
                    .entry(publish.packet_id)
                    .or_insert(after);
            }
        }

        if !took_fast_path {
            self.queues
                .send_puback_or_pubrec(cx, connection, publish, verdict, after);
        }
        // A client may repeat a refused QoS 2 message, which must still be seen only once.
        if !self.viewers.is_empty() && (publish.qos < 2 || verdict != Verdict::Full) {
            self.copy_mqtt_publish_to_viewers(cx.now, publish);
        }
    }

    /// Checks the packet identifier of a QoS 2 PUBLISH. Returns false, after answering the client,
    /// if the message is a duplicate or exceeds Receive Maximum.
    fn admit_qos2_publish(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        session_ref: QueueRef,
        publish: &TopicPublish<'_>,
    ) -> bool {
        let Some(session) = self.queues.session(session_ref) else {
            return false;
        };
        if let Some(after) = session.awaiting_pubrel.get(&publish.packet_id).copied() {
            // A duplicate of a message that was already received (MQTT-4.3.3-10).
            self.queues
                .send_puback_or_pubrec(cx, connection, publish, Verdict::Accepted, after);
            return false;
        }

        // An MQTT bridge is exempt from Receive Maximum: the other broker may send up to 65,535
        // messages at once.
        if session.awaiting_pubrel.len() >= usize::from(self.settings.sessions.receive_max)
            && SessionOwner::decode(&session.user) != SessionOwner::bridge()
        {
            let output = SessionOutput::Ended(EndReason::TooManyAtOnce);
            cx.send_to_mqtt_client(connection, 0, output);
            let with_will = true;
            self.disconnect_session(cx, connection, with_will, None);
            return false;
        }
        true
    }

    /// Publishes the will of a session. No acknowledgement is sent.
    pub(super) fn publish_without_client(
        &mut self,
        cx: &mut Context<'_>,
        session: QueueId,
        publish: &TopicPublish<'_>,
        force_persistent: bool,
    ) {
        let mut route = Box::default();
        self.find_topic_route(session, publish, &mut route);
        let publisher = Publisher {
            session,
            slot: None,
            force_persistent,
        };

        // In a cluster, deliveries of the will wait until the end of the connection is committed.
        // Before that, the next leader could resume the connection or publish the will again.
        let after = self.resumption.closed_index();
        if after > 0 {
            self.queues
                .defer_transient_deliveries(&route, publish.qos, after);
        }

        let cx = &mut Context {
            now: cx.now,
            log: &mut *cx.log,
            effects: &mut DeferredEffects::new(&mut *cx.effects, after),
        };
        let is_traced = self.begin_mqtt_story(None, session, publish, &route);
        self.publish_on_mqtt_slow_path(cx, publisher, publish, &route);
        if is_traced {
            self.end_mqtt_story(&route, None);
        }
        self.copy_mqtt_publish_to_viewers(cx.now, publish);
    }

    /// Returns the route of a PUBLISH, reusing the client's last route if it is still valid.
    pub(super) fn cached_or_new_topic_route(
        &mut self,
        session_ref: QueueRef,
        publish: &TopicPublish<'_>,
    ) -> Box<TopicRoute> {
        let generation = self.topology.generation();
        let last = self
            .queues
            .session_mut(session_ref)
            .and_then(|session| session.route.take());
        let mut route = match last {
            Some(route) if route.is_valid_for_publish(generation, &publish.notes()) => {
                return route;
            }
            last => last.unwrap_or_default(),
        };
        self.find_topic_route(session_ref.id, publish, &mut route);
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
        route.has_amqp_binding = !route.queues.is_empty();
        route.is_single_use = route.has_amqp_binding && sessions.bridge.was_last_route_random();
        self.ingest.find_ingest_queues_by_topic(
            publish.topic,
            &mut sessions.scratch,
            &mut route.queues,
        );
        sessions.tree.for_each_subscriber(
            publish.topic,
            &mut sessions.scratch,
            |found| match found {
                TopicMatch::Session(subscriber)
                    if subscriber.options.no_local() && subscriber.session == publisher => {}
                TopicMatch::Session(_) | TopicMatch::SharedSubscription(..) => {
                    route.add_recipient(found)
                }
            },
        );
        route.merge_duplicate_sessions();
        self.sessions.remove_forbidden_recipients(
            &self.queues,
            publish.topic,
            &mut route.sessions,
            &mut route.shared_queues,
        );
        if self.sessions.has_patterns {
            self.queues.apply_glob_filters_in_budget(
                &mut self.budget,
                &mut self.monitoring,
                publish.topic,
                route,
            );
        }
        route.has_durable_recipient = self.sessions.has_durable_recipient(
            &self.queues,
            &route.sessions,
            &route.shared_queues,
        );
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
        let is_will = publisher.slot.is_none();
        if route.has_no_recipients() && !publish.retain {
            self.queues.counters.unroutable_dropped += 1;
            if is_will {
                self.queues.counters.wills_dropped += 1;
            }
            return (Verdict::NoMatch, 0);
        }

        // If the client resends refused messages, QoS 2 must enqueue for all recipients or for
        // none, or some would get the message twice.
        let is_atomic = publish.qos == 2
            && publisher
                .client_session()
                .and_then(|session_ref| self.queues.session(session_ref)?.connection)
                .is_some_and(|client| client.repeats_refused);
        // A queue may still refuse an atomic publish, so no session gets such a message ahead of
        // admission.
        let (immediate, sessions) = if is_atomic && !route.queues.is_empty() {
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
        if is_refused {
            self.queues.counters.refused += 1;
        }

        if is_refused && is_atomic {
            return (Verdict::Full, 0);
        }
        if is_refused && publish.qos > 0 && !is_will {
            // The publisher may send the refused message again, which would store it twice in the
            // database.
            admission.remove_ingest_queue_entries();
        }

        let has_recipient = !immediate.is_empty() || admission.reaches_a_queue();
        if has_recipient {
            self.queues.counters.routed += 1;
            if is_will {
                self.queues.counters.wills_routed += 1;
            }
        }

        // The packet identifier is stored with the message, to detect a duplicate after a crash.
        let is_publisher_durable = publisher
            .client_session()
            .is_some_and(|session_ref| self.queues.is_session_durable(session_ref));
        if publish.qos == 2
            && is_publisher_durable
            && admission.needs_journal_record()
            && !is_refused
        {
            admission.accompanying_facts.push(Fact::Session {
                session: publisher.session,
                change: SessionChange::PacketReceived {
                    packet_id: publish.packet_id,
                },
            });
        }

        // Record that the will was published, or a restart would repeat it to durable recipients.
        let is_durable_will = is_will
            && admission.is_accepted()
            && (route.has_durable_recipient || !route.queues.is_empty());
        let mut facts = Vec::new();
        if is_durable_will {
            facts.extend(self.queues.will_removal_fact(publisher.session));
        }

        let after = self.enqueue_message(
            cx,
            outgoing.message,
            admission,
            &pending,
            SourceChanges {
                facts,
                is_durable: is_durable_will,
            },
        );

        let direct = DirectPublish {
            publish,
            route,
            commit_index: rules::delivery_commit_index(after, 0, self.queues.is_replicated),
        };
        for (target, client) in &immediate {
            if self.monitoring.has_recorder() {
                self.record_immediate_delivery(client.connection, target.session, route);
            }
            self.queues
                .deliver_publish_directly(&mut self.clients, cx, &direct, target, client, 0);
        }

        let verdict = if is_refused {
            Verdict::Full
        } else if has_recipient || publish.retain {
            Verdict::Accepted
        } else {
            Verdict::NoMatch
        };
        (verdict, after)
    }

    /// Closes the connections of sessions that exceeded a limit.
    pub(crate) fn disconnect_sessions_over_limit(&mut self, cx: &mut Context<'_>) {
        for connection in std::mem::take(&mut self.sessions.pending_disconnects) {
            if self.clients.session_of(connection).is_some() {
                let output = SessionOutput::Ended(EndReason::LimitReached);
                cx.send_to_mqtt_client(connection, 0, output);
                let with_will = true;
                self.disconnect_session(cx, connection, with_will, None);
            }
        }
    }

    /// Builds the message like [`build_stored_message`]. If it reaches an AMQP queue, adds the
    /// *stamps*, which are the properties that the server is configured to set on incoming
    /// messages.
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
        if !route.has_amqp_binding || settings.rules.publish_interceptors.is_none() {
            return message;
        }
        let session = queues.find_session(publisher);
        let client_id = session.map(|session| &*session.client_id);
        let Some(properties) =
            settings.apply_publish_interceptors(now, message.properties(), client_id)
        else {
            return message;
        };
        let envelope = (message.exchange(), message.routing_key(), &*properties);
        publish.message_as(envelope, settings.chunk_bytes)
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
        let is_stored_by_queue = admission.has_durable_entry();
        let bytes = pending.durable_bytes + outgoing.message.total_bytes();
        let wants_record = outgoing.persistent
            && self.sessions.has_durable_recipient(
                self.queues,
                &outgoing.sessions,
                &outgoing.shared_queues,
            );
        let has_room = is_stored_by_queue || rules::fits_on_disk(cx.log, wants_record, bytes);
        let is_stored = is_stored_by_queue || wants_record && has_room;
        let is_disk_full = wants_record && !has_room;

        for target in &outgoing.sessions {
            if is_disk_full && self.queues.is_session_durable(target.session_ref()) {
                admission.is_disk_full = true;
                admission.refused_by.push(target.session);
                continue;
            }
            if let Some(entry) = self.admit_to_session(cx, outgoing, pending, target, is_stored) {
                admission.entries.push(entry);
            }
        }

        for &(id, slot) in &outgoing.shared_queues {
            if is_disk_full
                && self
                    .sessions
                    .is_shared_subscription_durable(self.queues, id)
            {
                admission.is_disk_full = true;
                admission.refused_by.push(id);
            } else if let Some(entry) = self.admit_to_shared_subscription(
                cx.now,
                outgoing,
                pending,
                QueueRef { id, slot },
                is_stored,
            ) {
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
        if rules::drops_while_offline(qos, is_connected, self.settings.sessions.queue_qos0) {
            self.queues.count_qos0_dropped_offline(target.session_ref());
            return None;
        }

        let flags = DeliveryFlags {
            qos,
            retain: outgoing.retain && target.options.retain_as_published(),
            was_sent_on_arrival: false,
            shared: false,
        };
        let pending_totals = pending.totals_of(target.session);
        let next = queue.sequence_for_new_message(flags.to_bits(), cx.now, pending_totals.count);
        let can_send_now = pending_totals.count == 0
            && self
                .clients
                .connection_ready_for_delivery(queue, next)
                .is_some();
        let bytes = outgoing.message.total_bytes();
        if !can_send_now && rules::is_session_full(queue, pending_totals, bytes) {
            let client = session.connection;
            if let Some(queue) = self
                .queues
                .by_id
                .get_by_slot_mut(target.slot, target.session)
            {
                queue.counters.refused += 1;
            }
            self.monitoring.record_session_limit_discard(
                self.queues,
                self.sessions,
                &self.settings.sessions,
                target.session,
                pending_totals.count,
                1,
            );
            let disconnects = self.settings.sessions.limit == super::SessionLimit::Disconnect;
            if disconnects && let Some(client) = client {
                self.sessions.pending_disconnects.push(client.connection);
            }
            return None;
        }

        let sent = can_send_now && qos > 0;
        let flags = DeliveryFlags {
            was_sent_on_arrival: sent,
            ..flags
        };
        let sequence =
            queue.sequence_for_new_message(flags.to_bits(), cx.now, pending_totals.count);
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
        verdict: Verdict,
        after: u64,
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
    pub(super) fn count_qos0_dropped_offline(&mut self, session_ref: QueueRef) {
        self.counters.session_offline_dropped += 1;
        if let Some(session) = self.session_mut(session_ref) {
            session.dropped_offline += 1;
        }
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

impl Sessions {
    /// Whether any of these sessions or shared subscriptions is durable.
    fn has_durable_recipient(
        &self,
        queues: &Queues,
        sessions: &[SessionTarget],
        groups: &[(QueueId, SlotIndex)],
    ) -> bool {
        sessions
            .iter()
            .any(|target| queues.is_session_durable(target.session_ref()))
            || groups
                .iter()
                .any(|(id, _)| self.is_shared_subscription_durable(queues, *id))
    }

    /// Whether a shared subscription's messages are written to the journal.
    fn is_shared_subscription_durable(&self, queues: &Queues, id: QueueId) -> bool {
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
            shared_queues: route.shared_queues.clone(),
            retain: publish.retain,
            has_viewers: false,
            reply_addresses: Vec::new(),
            unroutable: false,
            is_moved: false,
        }
    }
}

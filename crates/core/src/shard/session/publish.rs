//! The general (slow) path of a PUBLISH, which writes one journal record for all sessions and
//! queues that the message reaches.
//!
//! A publish is routed, admitted by each recipient according to its limits, and then enqueued. Each
//! output waits for the commit of a journal index, called `after`.
//!
//! A *story* is the list of steps that is recorded for a traced message. A *viewer* is a client of
//! the HTTP API that gets copies of messages.

use std::sync::Arc;

use menzil_model::fact::SessionChange;
use menzil_model::{ConnectionId, Fact, Message, QueueId};

use super::fast_path::{DirectPublish, NO_PACKET_ID};
use super::message::build_stored_message;
use super::progress::DeferredEffects;
use super::{DepartureReason, NO_WAIT, WillAction};
use crate::api::{Context, Effects, Log};
use crate::delivery::RoutedPublish;
use crate::memory::SlotIndex;
use crate::mqtt::{
    EndReason, SessionConnection, SessionOutput, SessionOwner, SessionTarget, TopicMatch,
    TopicPublish, TopicRoute, Verdict,
};
use crate::publish_rules as rules;
use crate::shard::Shard;
use crate::shard::publish::{AdmissionResult, PendingEntries, SourceChanges};
use crate::shard::queues::{QueueRef, Queues};

/// The publisher of a message.
#[derive(Clone, Copy)]
struct Publisher {
    session: QueueId,
    /// The session's slot if its client sent the message; `None` for a will.
    slot: Option<SlotIndex>,
    /// The QoS of the PUBLISH, which is below that of an upgraded message.
    qos: u8,
    /// The message is persistent even with QoS 0.
    force_persistent: bool,
}

impl Publisher {
    fn is_will(self) -> bool {
        self.slot.is_none()
    }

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
        let mut upgraded = None;
        let message = self.with_upgraded_qos(publish, &mut upgraded);
        let route = self.cached_or_new_topic_route(session_ref, message);
        self.budget.spend(route.pattern_matching_cost);
        self.budget.spend_on_recipients(route.sessions.len());
        self.count_publish_on_mqtt_exchange(publish, &route);

        let mut is_traced = false;
        if self.monitoring.must_observe_publishes() {
            self.observe_mqtt_publish(connection, session_ref.id, message, &route);
            is_traced = self.begin_mqtt_story(Some(connection), session_ref.id, publish, &route);
        }

        let publisher = Publisher {
            session: session_ref.id,
            slot: Some(session_ref.slot),
            qos: publish.qos,
            force_persistent: false,
        };
        // The fast path records no steps for a trace. It sends the acknowledgement itself.
        let took_fast_path = !is_traced
            && message.qos == publish.qos
            && self.try_publish_on_mqtt_fast_path(cx, connection, publish, &route);
        let (verdict, after) = if took_fast_path {
            (Verdict::Accepted, NO_WAIT)
        } else {
            let (verdict, after) = self.publish_on_mqtt_slow_path(cx, publisher, message, &route);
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
        // A client may repeat a refused QoS 2 message, and viewers must see that message only once.
        if !self.viewers.is_empty() && (publish.qos < 2 || verdict != Verdict::Full) {
            self.copy_mqtt_publish_to_viewers(cx.now, publish);
        }
    }

    /// Returns the message that a PUBLISH becomes. With QoS 2, each subscriber gets it with the QoS
    /// of its subscription. `storage` holds the changed copy.
    #[inline]
    pub(super) fn with_upgraded_qos<'a, 'b>(
        &self,
        publish: &'a TopicPublish<'b>,
        storage: &'a mut Option<TopicPublish<'b>>,
    ) -> &'a TopicPublish<'b> {
        if self.settings.rules.upgrades_qos {
            storage.insert(TopicPublish { qos: 2, ..*publish })
        } else {
            publish
        }
    }

    #[inline]
    fn count_publish_on_mqtt_exchange(&mut self, publish: &TopicPublish<'_>, route: &TopicRoute) {
        if let Some(exchange) = route.exchange {
            let copies = route.sessions.len() + route.queues.len() + route.shared_queues.len();
            // A retained message does not count as unroutable.
            let copies = if publish.retain {
                copies.max(1)
            } else {
                copies
            };
            let mandatory = false;
            self.topology.count_publish(exchange, copies, mandatory);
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
            cx.send_to_mqtt_client(connection, NO_WAIT, output);
            let reason = DepartureReason::QuotaExceeded;
            self.disconnect_session(cx, connection, reason, WillAction::Publish, None);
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
        let publisher = Publisher {
            session,
            slot: None,
            qos: publish.qos,
            force_persistent,
        };
        let mut upgraded = None;
        let publish = self.with_upgraded_qos(publish, &mut upgraded);
        let mut route = Box::default();
        self.find_topic_route(session, publish, &mut route);
        self.observe_will(publish, &route);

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
        self.add_subscribers_to_topic_route(publisher, publish, route);
    }

    /// Adds the sessions and shared subscriptions that match the topic and may read it.
    #[inline]
    fn add_subscribers_to_topic_route(
        &mut self,
        publisher: QueueId,
        publish: &TopicPublish<'_>,
        route: &mut TopicRoute,
    ) {
        let sessions = &mut self.sessions;
        sessions.tree.for_each_subscriber(
            publish.topic,
            &mut sessions.scratch,
            |found| match found {
                TopicMatch::Session(subscriber)
                    if subscriber.options.no_local() && subscriber.session == publisher => {}
                TopicMatch::Session(_) | TopicMatch::SharedSubscription(..) => {
                    route.add_recipient(found);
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
        if self.sessions.has_redis_patterns {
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
        if route.has_no_recipients() && !publish.retain {
            self.queues.count_unroutable_mqtt_publish(publisher);
            return (Verdict::NoMatch, NO_WAIT);
        }

        let is_atomic = self.is_atomic_mqtt_publish(publisher);
        // A queue may still refuse an atomic publish, so no session gets it before admission.
        let must_enqueue = (is_atomic && !route.queues.is_empty())
            || rules::must_share_body(publish.payload_bytes(), route.sessions.len());
        let (immediate, sessions) = if must_enqueue {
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
            if is_atomic {
                return (Verdict::Full, NO_WAIT);
            }
            if publisher.qos > 0 && !publisher.is_will() {
                // The publisher may send the refused message again, which would store it twice in a
                // database. So the ingest queues, which feed databases, do not get it now.
                admission.remove_ingest_queue_entries();
            }
        }

        if publish.retain {
            self.record_retained_publisher(publisher.session, &mut admission);
        }

        let has_recipient = !immediate.is_empty() || admission.reaches_a_queue();
        if has_recipient {
            self.queues.count_routed_mqtt_publish(publisher);
        }

        if publisher.qos == 2 && !is_refused {
            self.store_packet_id_with_message(publisher, publish, &mut admission);
        }
        let changes = self.will_removal_changes(publisher, route, &admission);
        let after = self.enqueue_message(cx, outgoing.message, admission, &pending, changes);
        self.deliver_to_immediate_recipients(cx, publish, route, &immediate, after);

        if is_refused {
            (Verdict::Full, after)
        } else if has_recipient || publish.retain {
            (Verdict::Accepted, after)
        } else {
            (Verdict::NoMatch, after)
        }
    }

    /// Whether the message must be enqueued for all recipients or for none. That applies to QoS 2
    /// if the client resends refused messages, because some recipients would otherwise get it
    /// twice.
    #[inline]
    fn is_atomic_mqtt_publish(&self, publisher: Publisher) -> bool {
        publisher.qos == 2
            && publisher
                .client_session()
                .and_then(|session_ref| self.queues.session(session_ref)?.connection)
                .is_some_and(|client| client.repeats_refused)
    }

    /// Adds the packet identifier to the message's journal record if the publisher's session is
    /// durable, so that a duplicate is detected after a crash.
    fn store_packet_id_with_message(
        &self,
        publisher: Publisher,
        publish: &TopicPublish<'_>,
        admission: &mut AdmissionResult,
    ) {
        let is_publisher_durable = publisher
            .client_session()
            .is_some_and(|session_ref| self.queues.is_session_durable(session_ref));
        if is_publisher_durable && admission.needs_journal_record() {
            admission.accompanying_facts.push(Fact::Session {
                session: publisher.session,
                change: SessionChange::PacketReceived {
                    packet_id: publish.packet_id,
                },
            });
        }
    }

    /// Returns the changes which record that a will was published, so that a restart does not
    /// repeat it to durable recipients, and a backup does not count it as a client's write. They are
    /// empty for any other message.
    #[inline]
    fn will_removal_changes(
        &self,
        publisher: Publisher,
        route: &TopicRoute,
        admission: &AdmissionResult,
    ) -> SourceChanges {
        let is_durable_will = publisher.is_will()
            && admission.is_accepted()
            && (route.has_durable_recipient
                || !route.queues.is_empty()
                || admission.needs_journal_record());
        let mut facts = Vec::new();
        if is_durable_will {
            facts.extend(self.queues.will_removal_fact(publisher.session));
        }
        SourceChanges {
            facts,
            is_durable: is_durable_will,
        }
    }

    /// Sends the message with QoS 0 to the sessions that receive it ahead of their queued messages.
    #[inline]
    fn deliver_to_immediate_recipients(
        &mut self,
        cx: &mut Context<'_>,
        publish: &TopicPublish<'_>,
        route: &TopicRoute,
        recipients: &[(SessionTarget, SessionConnection)],
        after: u64,
    ) {
        // The 0 says that no separate journal record has to mark the message as delivered.
        let direct = DirectPublish {
            publish,
            route,
            commit_index: rules::delivery_commit_index(after, 0, self.queues.is_replicated),
        };
        for (target, client) in recipients {
            if self.monitoring.has_recorder() {
                self.record_immediate_delivery(client.connection, target.session, route);
            }
            self.queues.deliver_publish_directly(
                &mut self.clients,
                cx,
                &direct,
                target,
                client,
                NO_PACKET_ID,
            );
        }
    }

    /// Closes the connections of sessions that exceeded a limit.
    pub(crate) fn disconnect_sessions_over_limit(&mut self, cx: &mut Context<'_>) {
        for connection in std::mem::take(&mut self.sessions.pending_disconnects) {
            if self.clients.session_of(connection).is_some() {
                let output = SessionOutput::Ended(EndReason::LimitReached);
                cx.send_to_mqtt_client(connection, NO_WAIT, output);
                let reason = DepartureReason::QuotaExceeded;
                self.disconnect_session(cx, connection, reason, WillAction::Publish, None);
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

    #[inline]
    fn count_unroutable_mqtt_publish(&mut self, publisher: Publisher) {
        self.counters.unroutable_dropped += 1;
        if publisher.is_will() {
            self.counters.wills_dropped += 1;
        }
    }

    #[inline]
    fn count_routed_mqtt_publish(&mut self, publisher: Publisher) {
        self.counters.routed += 1;
        if publisher.is_will() {
            self.counters.wills_routed += 1;
        }
    }

    /// Counts a QoS 0 message that is dropped because the client is offline.
    pub(super) fn count_qos0_dropped_offline(&mut self, session_ref: QueueRef) {
        self.counters.session_offline_dropped += 1;
        if let Some(session) = self
            .by_id
            .offline_dormant_mut(session_ref.slot, session_ref.id)
        {
            session.count_dropped_offline();
        } else if let Some(session) = self.session_mut(session_ref) {
            session.dropped_offline += 1;
        }
    }
}

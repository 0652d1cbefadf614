//! The general path of a PUBLISH: one record for all sessions and queues that it reaches.

use std::sync::Arc;

use menzil_model::fact::{Entry, SessionChange};
use menzil_model::{ConnectionId, Fact, Message, QueueId};

use super::super::Shard;
use super::super::publish::{Admission, Pending};
use crate::api::{Context, Effects, Log};
use crate::delivery::HeldPublish;
use crate::memory::SlotIndex;
use crate::mqtt::{
    DeliveryFlags, EndReason, Group, SessionOutput, SessionOwner, SessionTarget, TopicMatch,
    TopicNotes, TopicPublish, TopicRoute, Verdict,
};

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
        if let Some(at) = self.session_of(connection) {
            self.publish_from(&mut cx, (connection, at), publish);
        }
        self.process_pending(&mut cx);
    }

    fn publish_from(
        &mut self,
        cx: &mut Context<'_>,
        (connection, at): (ConnectionId, (QueueId, SlotIndex)),
        publish: &TopicPublish<'_>,
    ) {
        if publish.qos == 2 {
            let receive_max = usize::from(self.settings.sessions.receive_max);
            let Some(session) = self.session(at) else {
                return;
            };
            if let Some(after) = session.received.get(&publish.packet_id).copied() {
                // A duplicate of a message that was already received (MQTT-4.3.3-10).
                self.acknowledge_topic_publish(cx, connection, publish, (Verdict::Accepted, after));
                return;
            }
            // A bridge is exempt: the other broker may send up to 65,535 messages at once.
            if session.received.len() >= receive_max
                && SessionOwner::decode(&session.user) != SessionOwner::bridge()
            {
                let output = SessionOutput::Ended(EndReason::TooManyAtOnce);
                cx.send_session(connection, 0, output);
                self.disconnect_session(cx, connection, (true, None));
                return;
            }
        }
        self.queues.counters.published += 1;
        let route = self.topic_route(at, publish);
        self.budget.spend(route.pattern_steps);
        if let Some(exchange) = route.exchange {
            let copies = route.sessions.len() + route.queues.len() + route.groups.len();
            // A retained message does not count as unroutable.
            self.topology
                .count_publish(exchange, copies.max(publish.retain.into()), false);
        }
        if self.watch.observes_publishes() {
            self.observe_topic_publish((connection, at.0), publish, &route);
        }
        let publisher = Publisher {
            session: at.0,
            client: Some((at.1, connection)),
            force_persistent: false,
        };
        let took_fast_path = self.publish_topic_fast(cx, connection, publish, &route);
        let (verdict, after) = if took_fast_path {
            (Verdict::Accepted, 0)
        } else {
            self.publish_topic_general(cx, publisher, publish, &route)
        };
        if let Some(session) = self.session_mut(at) {
            session.route = route.is_cacheable().then_some(route);
            // The packet identifier of a refused message is free at once (MQTT-4.3.3-9).
            if publish.qos == 2 && verdict != Verdict::Full {
                session.received.entry(publish.packet_id).or_insert(after);
            }
        }
        if !took_fast_path {
            self.acknowledge_topic_publish(cx, connection, publish, (verdict, after));
        }
    }

    /// Sends PUBACK or PUBREC to the publisher, unless the QoS is 0.
    pub(super) fn acknowledge_topic_publish(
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
            Verdict::Accepted | Verdict::NoMatch => self.queues.counters.confirmed += 1,
            Verdict::Full => self.queues.counters.nacked += 1,
        }
        let output = SessionOutput::Published {
            packet_id: publish.packet_id,
            qos: publish.qos,
            verdict,
        };
        cx.send_session(connection, after, output);
    }

    /// Publishes the will of a session. No acknowledgement is sent.
    pub(super) fn publish_for_session(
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
        self.publish_topic_general(cx, publisher, publish, &route);
    }

    /// Returns the route of a PUBLISH, reusing the client's last route if it is still valid.
    pub(super) fn topic_route(
        &mut self,
        at: (QueueId, SlotIndex),
        publish: &TopicPublish<'_>,
    ) -> Box<TopicRoute> {
        let generation = self.topology.generation();
        let last = self
            .session_mut(at)
            .and_then(|session| session.route.take());
        let mut route = match last {
            Some(route) if route.is_valid_for(generation, &publish.notes()) => {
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
            let exchange = self
                .topology
                .exchange_with_slot(self.session_exchange(publisher));
            route.exchange = exchange.map(|(_, place)| place);
        }
        route.reset(self.topology.generation(), &publish.notes());
        route.queues = self.bridged_queues(publisher, publish);
        let sessions = &mut self.sessions;
        route.is_bridged = !route.queues.is_empty();
        route.is_single_use = route.is_bridged && sessions.bridge.was_random();
        (self.ingest).find(publish.topic, &mut sessions.scratch, &mut route.queues);
        sessions
            .tree
            .find(publish.topic, &mut sessions.scratch, |found| match found {
                TopicMatch::Session(one) if one.options.no_local() && one.session == publisher => {}
                TopicMatch::Session(_) | TopicMatch::Group(..) => route.add(found),
            });
        route.merge();
        self.retain_permitted(publish.topic, &mut route.sessions, &mut route.groups);
        if self.sessions.has_patterns {
            self.match_patterns_in_budget(publish.topic, route);
        }
        route.has_durable = self.has_durable_recipient(&route.sessions, &route.groups);
    }

    /// Enqueues a message for all recipients. Returns the result for the publisher, and the journal
    /// index that the acknowledgement waits for.
    fn publish_topic_general(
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
        // If the client resends refused messages, exactly-once needs all recipients or none.
        let link = |(place, _)| self.session((publisher.session, place))?.connection;
        let is_atomic = publish.qos == 2
            && publisher
                .client
                .and_then(link)
                .is_some_and(|link| link.repeats_refused);
        let (overtaken, sessions) = if is_atomic && !route.queues.is_empty() {
            (Vec::new(), route.sessions.clone())
        } else {
            self.split_overtaking_targets(publish, route)
        };
        let message = Arc::new(self.message_of_topic(publisher.session, publish, route));
        let mut held = HeldPublish::of_topic(message, publish, sessions, route);
        held.persistent |= publisher.force_persistent;
        let mut pending = Pending::default();
        let mut intake = self.check_admission(cx, &held, is_atomic, &mut pending);
        let is_refused = intake.is_refused();
        self.queues.counters.refused += u64::from(is_refused);
        if is_refused && is_atomic {
            return (Verdict::Full, 0);
        }
        if is_refused && publish.qos > 0 && !is_will {
            intake.withdraw_from_backlogs();
        }
        let has_any = !overtaken.is_empty() || intake.reaches_a_queue();
        self.queues.counters.routed += u64::from(has_any);
        self.queues.counters.wills_routed += u64::from(has_any && is_will);
        let is_recorded = publisher
            .client
            .is_some_and(|(place, _)| self.is_session_recorded((publisher.session, place)));
        if publish.qos == 2 && is_recorded && intake.is_written() && !is_refused {
            intake.companions.push(Fact::Session {
                session: publisher.session,
                change: SessionChange::PacketReceived {
                    packet_id: publish.packet_id,
                },
            });
        }
        // Record that the will was published, or a restart would repeat it to durable recipients.
        let is_lasting_will =
            is_will && intake.is_accepted() && (route.has_durable || !route.queues.is_empty());
        let gone = is_lasting_will.then(|| self.will_removed_fact(publisher.session));
        let also = (Vec::from_iter(gone.flatten()), is_lasting_will);
        let after = self.enqueue_message(cx, held.message, intake, &pending, also);
        // A new leader may discard the record, so in a cluster no copy precedes its commit.
        let committed = after * u64::from(self.queues.is_replicated);
        for (target, link) in &overtaken {
            self.deliver_topic_directly(cx, (publish, route), (target, link), (0, committed));
        }
        let verdict = match (is_refused, has_any || publish.retain) {
            (true, _) => Verdict::Full,
            (false, true) => Verdict::Accepted,
            (false, false) => Verdict::NoMatch,
        };
        (verdict, after)
    }

    /// Builds the message that sessions and queues store.
    pub(super) fn message_of_topic(
        &self,
        publisher: QueueId,
        publish: &TopicPublish<'_>,
        route: &TopicRoute,
    ) -> Message {
        let chunk_bytes = self.settings.chunk_bytes;
        if !route.is_bridged && route.groups.is_empty() {
            return publish.message(chunk_bytes);
        }
        self.bridged_message(publisher, publish)
    }

    /// Builds the message with its AMQP exchange, routing key and properties.
    pub(in super::super) fn bridged_message(
        &self,
        publisher: QueueId,
        publish: &TopicPublish<'_>,
    ) -> Message {
        let chunk_bytes = self.settings.chunk_bytes;
        let key = self.key_of_topic(publish.topic).unwrap_or_default();
        let properties = self.amqp_properties(publish, Some(publisher));
        let exchange = self.session_exchange(publisher);
        publish.message_as((exchange, &key, &properties), chunk_bytes)
    }

    /// Decides which sessions and groups accept a message; call it after deciding for the queues.
    /// The message is written to the journal if a queue stores it, or if it is persistent and a
    /// session or group is durable.
    pub(in super::super) fn admit_to_sessions(
        &mut self,
        cx: &Context<'_>,
        held: &HeldPublish,
        pending: &Pending,
        intake: &mut Admission,
    ) {
        let in_queues = intake.is_stored();
        let bytes = pending.durable_bytes + held.message.total_bytes();
        let wants_record =
            held.persistent && self.has_durable_recipient(&held.sessions, &held.groups);
        let has_room = in_queues || !wants_record || cx.log.has_room(bytes);
        let is_stored = in_queues || wants_record && has_room;
        for target in &held.sessions {
            if wants_record && !has_room && self.is_session_recorded((target.session, target.slot))
            {
                intake.is_disk_full = true;
                intake.refused_by.push(target.session);
                continue;
            }
            if let Some(entry) = self.admit_to_session(cx, held, pending, (target, is_stored)) {
                intake.entries.push(entry);
            }
        }
        for group in &held.groups {
            if wants_record && !has_room && self.is_group_durable(*group) {
                intake.is_disk_full = true;
                intake.refused_by.push(group.0);
            } else if let Some(entry) =
                self.admit_to_group(cx.now, held, pending, (*group, is_stored))
            {
                intake.entries.push(entry);
            }
        }
    }

    /// Whether any of these sessions or groups is durable.
    fn has_durable_recipient(
        &self,
        sessions: &[SessionTarget],
        groups: &[(QueueId, SlotIndex)],
    ) -> bool {
        let mut sessions = sessions.iter();
        sessions.any(|target| self.is_session_recorded((target.session, target.slot)))
            || groups.iter().any(|group| self.is_group_durable(*group))
    }

    /// Whether a group's messages are written to the journal.
    fn is_group_durable(&self, (id, _): (QueueId, SlotIndex)) -> bool {
        self.group_of(id).is_some_and(Group::is_durable)
    }

    /// Decides whether a session accepts a message. Returns `None` if the session is full, or for
    /// QoS 0 if the client is offline and such messages are not queued.
    fn admit_to_session(
        &mut self,
        cx: &Context<'_>,
        held: &HeldPublish,
        pending: &Pending,
        (target, is_stored): (&SessionTarget, bool),
    ) -> Option<Entry> {
        let queue = self.queues.by_id.at(target.slot, target.session)?;
        let session = queue.role.session()?;
        let published = TopicNotes::read(held.message.notes()).unwrap_or_default();
        let qos = published.qos.min(target.options.qos());
        if qos == 0 && session.connection.is_none() && !self.settings.sessions.queue_qos0 {
            self.drop_offline((target.session, target.slot));
            return None;
        }
        let grant = DeliveryFlags {
            qos,
            retain: held.retain && target.options.retain_as_published(),
            sent: false,
            shared: false,
        };
        let (before, bytes_before) = pending.load_of(target.session);
        let place = queue.sequence_for(grant.bits(), cx.now, before);
        let is_next = before == 0 && self.ready_connection(queue, place).is_some();
        let is_over = !is_next
            && queue.would_exceed_limit(before + 1, bytes_before + held.message.total_bytes());
        if is_over && !queue.drops_head_for(held.message.total_bytes()) {
            let link = session.connection;
            if let Some(queue) = self.queues.by_id.at_mut(target.slot, target.session) {
                queue.counters.refused += 1;
            }
            self.record_session_limit(target.session, before, 1);
            let disconnects = self.settings.sessions.limit == super::SessionLimit::Disconnect;
            if let Some(link) = link.filter(|_| disconnects) {
                self.sessions.pending_disconnects.push(link.connection);
            }
            return None;
        }
        let sent = is_next && qos > 0;
        let grant = DeliveryFlags { sent, ..grant };
        let sequence = queue.sequence_for(grant.bits(), cx.now, before);
        if qos == 0 {
            (self.sessions.qos0).add(queue, sequence, held.message.total_bytes());
        }
        Some(Entry {
            queue: target.session,
            sequence,
            expires_at: queue.expires_at(cx.now, held.ttl),
            // QoS 0 is at most once, and a durable entry could be sent again after a crash.
            durable: is_stored && qos > 0 && queue.definition.durable,
        })
    }

    /// Counts a QoS 0 message that is dropped because the client is offline.
    pub(super) fn drop_offline(&mut self, at: (QueueId, SlotIndex)) {
        self.queues.counters.session_offline_dropped += 1;
        if let Some(session) = self.session_mut(at) {
            session.dropped_offline += 1;
        }
    }

    /// Closes the connections of sessions that exceeded a limit.
    pub(in super::super) fn disconnect_over_limit(&mut self, cx: &mut Context<'_>) {
        for connection in std::mem::take(&mut self.sessions.pending_disconnects) {
            if self.session_of(connection).is_some() {
                let output = SessionOutput::Ended(EndReason::LimitReached);
                cx.send_session(connection, 0, output);
                self.disconnect_session(cx, connection, (true, None));
            }
        }
    }
}

impl HeldPublish {
    /// A PUBLISH for these sessions, and for the queues and groups of its route.
    pub(super) fn of_topic(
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
            replies: Vec::new(),
            unroutable: false,
            is_moved: false,
        }
    }
}

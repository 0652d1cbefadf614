//! The broker's status topics under `$SYS/`.
//!
//! These topics are retained only in memory, are sent with QoS 0, bypass AMQP queues and are not
//! counted as publishes, so an idle broker writes nothing for them.

use std::sync::Arc;

use menzil_model::QueueId;

use super::Sessions;
use super::message::build_stored_message;
use crate::api::{Body, Context, Effects, Log};
use crate::delivery::RoutedPublish;
use crate::mqtt::{Options, SessionTarget, Subscriptions, TopicPublish, TopicRoute, matches};
use crate::publish_rules as rules;
use crate::shard::Shard;
use crate::shard::monitoring::summary::QUEUES_COUNTED;
use crate::shard::publish::{AdmissionResult, PendingEntries, SourceChanges};
use crate::shard::queues::QueueRef;

/// The placeholder for the publishing session of a message that the broker publishes itself.
const NO_PUBLISHER: QueueId = QueueId(0);

/// Statistics of all sessions of a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionStats {
    /// The number of sessions.
    pub sessions: u64,
    /// Sessions whose client is connected.
    pub connected: u64,
    /// Subscriptions that are not shared.
    pub subscriptions: u64,
    /// Shared subscriptions.
    pub shared_subscriptions: u64,
    /// Messages in sessions, plus ready messages in shared subscriptions.
    pub messages: u64,
    /// The payload size of the ready messages.
    pub payload_bytes: u64,
}

impl SessionStats {
    fn add_session(&mut self, is_connected: bool, subscriptions: &Subscriptions) {
        let shared = subscriptions.shared_subscription_filters().count();
        self.sessions += 1;
        if is_connected {
            self.connected += 1;
        }
        self.subscriptions += (subscriptions.len() - shared) as u64;
        self.shared_subscriptions += shared as u64;
    }
}

impl Shard {
    /// Sets a topic under `$SYS/`, and publishes the value if it changed.
    pub fn set_system_topic(
        &mut self,
        now: u64,
        (topic, value): (&str, &str),
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let previous = self.sessions.system.insert(topic.into(), value.into());
        if previous.as_deref() != Some(value) {
            self.publish_system_message(now, topic, value, log, effects);
        }
    }

    /// Publishes a message under `$SYS/` that later subscribers do not get.
    #[doc(hidden)]
    pub fn publish_system_message(
        &mut self,
        now: u64,
        topic: &str,
        value: &str,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let sessions = &mut self.sessions;
        let mut route = sessions.system_route(topic);
        self.ingest.find_ingest_queues_by_topic(
            topic.as_bytes(),
            &mut sessions.scratch,
            &mut route.queues,
        );
        let mut cx = Context { now, log, effects };
        self.publish_system_topic(&mut cx, topic, value, route);
        // Clients of the HTTP API that watch the topic get a copy too.
        self.copy_mqtt_publish_to_viewers(now, &system_publish(topic, value));
        self.process_pending_work(&mut cx);
    }

    /// Sends a new subscription the matching `$SYS/` topics, as retained messages.
    pub(super) fn send_system_topics(
        &mut self,
        cx: &mut Context<'_>,
        session_ref: QueueRef,
        filter: &[u8],
    ) {
        // The map is taken out temporarily, because publishing borrows the whole shard.
        let system = std::mem::take(&mut self.sessions.system);
        for (topic, value) in system
            .iter()
            .filter(|(topic, _)| matches(filter, topic.as_bytes()))
        {
            let mut route = TopicRoute::default();
            route.sessions.push(SessionTarget {
                session: session_ref.id,
                slot: session_ref.slot,
                options: Options::RETAIN_AS_PUBLISHED,
            });
            self.publish_system_topic(cx, topic, value, route);
        }
        self.sessions.system = system;
    }

    /// Enqueues a `$SYS/` value for the recipients in `route`, leaving out offline sessions.
    fn publish_system_topic(
        &mut self,
        cx: &mut Context<'_>,
        topic: &str,
        value: &str,
        mut route: TopicRoute,
    ) {
        route
            .sessions
            .retain(|target| self.has_connected_client(target));
        self.enqueue_system_message(cx, &system_publish(topic, value), route);
    }

    pub(super) fn has_connected_client(&self, target: &SessionTarget) -> bool {
        self.queues
            .session_unless_offline_dormant(target.session_ref())
            .is_some_and(|session| session.connection.is_some())
    }

    /// Returns the number of recipients that had room for the message.
    pub(super) fn enqueue_system_message(
        &mut self,
        cx: &mut Context<'_>,
        publish: &TopicPublish<'_>,
        mut route: TopicRoute,
    ) -> usize {
        let message = Arc::new(build_stored_message(
            &self.queues,
            &self.settings,
            NO_PUBLISHER,
            publish,
            &route,
        ));
        let sessions = std::mem::take(&mut route.sessions);
        let outgoing = RoutedPublish::from_mqtt_publish(message, publish, sessions, &route);
        let pending = PendingEntries::default();
        let mut admission = AdmissionResult::default();
        self.admission_checker()
            .admit_to_sessions(cx, &outgoing, &pending, &mut admission);

        // A `$SYS/` message never displaces a client's message.
        admission.entries.retain(|entry| {
            let queue = self.queues.by_id.get(&entry.queue);
            queue.is_some_and(|queue| {
                !rules::exceeds_limit(queue, rules::PendingTotals::NONE, publish.total_bytes())
            })
        });
        // The only queues in this route are those that feed the database.
        for ingest_queue in &outgoing.targets {
            let bytes = outgoing.message.total_bytes();
            self.admission_checker().check_ingest_queue_accepts(
                cx,
                *ingest_queue,
                &outgoing,
                &pending,
                bytes,
                &mut admission,
            );
        }

        let entries = admission.entries.len();
        self.enqueue_message(
            cx,
            outgoing.message,
            admission,
            &pending,
            SourceChanges::default(),
        );
        entries
    }

    /// Adds the sessions in [`QUEUES_COUNTED`] slots of the queue table, starting at `from`, to
    /// `stats`. Returns false if there are no more to count.
    pub fn count_sessions(&self, from: usize, stats: &mut SessionStats) -> bool {
        if self.sessions.clients.is_empty() {
            return false;
        }
        let Some(queues) = self.queues.by_id.values_in_slots(from, QUEUES_COUNTED) else {
            return false;
        };
        // Dormant sessions are stored apart in a compact form.
        for session in self.queues.by_id.dormant_in_slots(from, QUEUES_COUNTED) {
            let backlog = session.backlog();
            stats.messages += backlog.count;
            stats.payload_bytes += backlog.body_bytes;
            stats.add_session(session.is_connected(), &session.subscriptions);
        }
        for queue in queues {
            if queue.role.session().is_none() && queue.role.shared_subscription_filter().is_none() {
                continue;
            }
            stats.messages += queue.index.ready_count();
            stats.payload_bytes += queue.index.ready_bytes();
            if let Some(session) = queue.role.session() {
                stats.add_session(session.connection.is_some(), &session.subscriptions);
                stats.messages += queue.index.unsettled_count();
            }
        }
        true
    }
}

impl Sessions {
    /// Returns the sessions and shared subscriptions whose filters match a topic.
    pub(super) fn system_route(&mut self, topic: &str) -> TopicRoute {
        let mut route = TopicRoute::default();
        self.tree
            .for_each_subscriber(topic.as_bytes(), &mut self.scratch, |found| {
                route.add_recipient(found);
            });
        route.merge_duplicate_sessions();
        route
    }

    /// Returns the last value of each topic under `$SYS/`.
    pub(crate) fn system_topics(&self) -> impl Iterator<Item = TopicPublish<'_>> {
        self.system
            .iter()
            .map(|(topic, value)| system_publish(topic, value))
    }
}

pub(super) fn system_publish<'a>(topic: &'a str, value: &'a str) -> TopicPublish<'a> {
    TopicPublish {
        packet_id: 0,
        qos: 0,
        retain: true,
        topic: topic.as_bytes(),
        properties: &[],
        expiry: None,
        payload: Body::Whole(value.as_bytes()),
    }
}

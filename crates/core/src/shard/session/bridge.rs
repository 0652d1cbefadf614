//! Routing between MQTT and AMQP through one exchange. A session may use another exchange for both
//! directions, but all sessions still share one topic tree.
//!
//! Messages cannot loop. An MQTT publish reaches sessions only through the subscription tree, and
//! queues only through the exchange. An AMQP publish to the exchange reaches sessions by its
//! routing key, translated to a topic.
//!
//! A *group* is a shared subscription. An *ingest queue* holds messages that wait to be written to
//! a database.

use std::borrow::Cow;

use menzil_model::{Message, Properties, QueueId, Value};

use super::{SessionSettings, Sessions};
use crate::memory::SlotIndex;
use crate::mqtt::{
    PublisherIdentity, RETAIN_HEADER, SessionOwner, SessionTarget, TopicMatch, TopicNotes,
    TopicPublish, TopicRoute, as_valid_mqtt_string, from_amqp, to_amqp,
};
use crate::routing::Route;
use crate::shard::ingest::DatabaseIngestState;
use crate::shard::publish::route::Router;
use crate::shard::queues::Queues;
use crate::shard::{DiscardReason, Shard};
use crate::topology::{RouteDependency, RoutingKeys, Targets, TrieScratch};

/// Reusable buffers for routing MQTT publishes through the exchange.
#[derive(Debug, Default)]
pub(super) struct ExchangeRoutingBuffers {
    targets: Targets,
}

impl ExchangeRoutingBuffers {
    /// Whether an exchange chose at random for the last PUBLISH, so its route must not be cached.
    pub(super) fn was_last_route_random(&self) -> bool {
        matches!(self.targets.route_dependency(), RouteDependency::Chance)
    }
}

/// The MQTT recipients of an AMQP message.
#[derive(Debug, Default)]
pub(crate) struct Subscribers {
    pub(crate) sessions: Vec<SessionTarget>,
    pub(crate) groups: Vec<(QueueId, SlotIndex)>,
    /// The database ingest queues whose rules match the message's topic.
    pub(crate) ingest_queues: Vec<QueueId>,
    /// The message's MQTT metadata, as encoded `TopicNotes`; empty if its routing key is not a
    /// valid topic or has no recipient.
    pub(crate) notes: Vec<u8>,
    /// Whether the message becomes the retained message of its topic.
    pub(crate) should_retain: bool,
    /// The CPU time spent on matching Redis clients' glob patterns, in steps of [`crate::budget`].
    pattern_steps: u64,
}

impl Subscribers {
    pub(crate) fn is_empty(&self) -> bool {
        self.sessions.is_empty() && self.groups.is_empty() && self.ingest_queues.is_empty()
    }
}

impl Shard {
    /// Returns the queues that a PUBLISH reaches through the exchange.
    pub(super) fn route_to_amqp_queues(
        &mut self,
        publisher: QueueId,
        publish: &TopicPublish<'_>,
    ) -> Vec<QueueId> {
        let name = self
            .settings
            .sessions
            .exchange_name_for(&self.queues, publisher);
        let Some(exchange) = self.topology.exchange(name).map(|exchange| exchange.id) else {
            return Vec::new();
        };
        if !self.topology.can_route(exchange) {
            return Vec::new();
        }

        let Some(key) = self.settings.sessions.translation.key_of(publish.topic) else {
            self.queues.counters.topics_without_key += 1;
            self.monitoring
                .record_discard(&self.queues, publisher, DiscardReason::TopicLength, 1);
            return Vec::new();
        };

        let encoded = to_amqp_properties(&self.queues, &self.settings.sessions, publish, None);
        let properties = Properties::of_stored(&encoded);
        let mut targets = std::mem::take(&mut self.sessions.bridge.targets);
        let keys = RoutingKeys::one(&key);
        // Only the queues that routing adds to `targets` are needed here.
        let _routed = self.measure_routing(exchange, &mut targets, |router, targets| {
            let session = router.queues.by_id.get(&publisher);
            let client = session.and_then(|queue| queue.role.session()?.connection);
            let connection = client.map(|client| client.connection);
            let is_delayed = false;
            router.route_for_publisher(
                connection,
                exchange,
                &keys,
                &properties,
                is_delayed,
                targets,
            )
        });
        // The stores are the internal queues in which exchanges retain messages for replay.
        let queues = targets
            .queues()
            .iter()
            .chain(targets.stores())
            .copied()
            .collect();
        self.sessions.bridge.targets = targets;
        queues
    }

    /// Adds the MQTT recipients of an AMQP message to its route.
    pub(crate) fn add_mqtt_recipients_to_route(
        &mut self,
        targets: &Targets,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
        route: &mut Route,
    ) {
        // A message with a routing header may have to be retained even if it has no subscribers.
        if !self.sessions.has_topic_subscribers(&self.ingest) && route.has_no_routing_header {
            return;
        }
        let mut scratch = std::mem::take(&mut self.sessions.scratch);
        let recipients = self
            .router()
            .mqtt_recipients(targets, keys, properties, &mut scratch);
        self.sessions.scratch = scratch;
        self.budget.spend(recipients.pattern_steps);
        for ingest_queue in recipients.ingest_queues {
            if !route.target_queues().any(|queue| queue == ingest_queue) {
                // Insert at the front: the queues of retained and delayed messages must stay last.
                route
                    .targets
                    .insert(0, (ingest_queue, SlotIndex::default()));
            }
        }
        route.shared_queues = recipients.groups;
        route.sessions = recipients.sessions;
        route.mqtt_metadata = recipients.notes;
        route.retains = recipients.should_retain;
    }
}

impl Router<'_> {
    /// Returns the MQTT recipients of an AMQP message that was routed to `targets`.
    pub(crate) fn mqtt_recipients(
        &self,
        targets: &Targets,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
        scratch: &mut TrieScratch,
    ) -> Subscribers {
        let mut recipients = Subscribers {
            should_retain: has_retain_header(properties),
            ..Subscribers::default()
        };
        if !self.sessions.has_topic_subscribers(self.ingest) && !recipients.should_retain {
            return recipients;
        }

        let settings = &self.settings.sessions;
        let has_passed_default = self.passed_through(targets, settings.exchange.as_bytes());
        let is_bridged = has_passed_default
            || settings
                .other_exchanges
                .iter()
                .any(|other| self.passed_through(targets, other.as_bytes()));
        if !is_bridged {
            recipients.should_retain = false;
            return recipients;
        }

        // A message can have several routing keys. It gets the topic of the first one that has a
        // recipient or, if it is retained, of the first one that is a valid topic.
        let translation = settings.translation;
        let mut route = TopicRoute::default();
        let mut message_topic: Option<Cow<'_, [u8]>> = None;
        for key in keys.iter() {
            let Some(topic) = translation
                .topic_of(key)
                .filter(|topic| may_amqp_publish_to_topic(topic))
            else {
                continue;
            };
            let count_before = route.sessions.len() + recipients.groups.len();
            self.add_topic_subscribers(&topic, scratch, &mut route, &mut recipients);
            if !settings.other_exchanges.is_empty() {
                self.remove_subscribers_of_other_exchanges(targets, &mut route, &mut recipients);
            }
            let has_ingest_queue = has_passed_default
                && self.ingest.find_ingest_queues_by_topic(
                    &topic,
                    scratch,
                    &mut recipients.ingest_queues,
                );
            let has_new_recipient =
                has_ingest_queue || route.sessions.len() + recipients.groups.len() > count_before;
            if message_topic.is_none() && (has_new_recipient || recipients.should_retain) {
                message_topic = Some(topic);
            }
        }

        self.finish_recipients(&mut recipients, route, message_topic.as_deref(), properties);
        recipients
    }

    /// Whether the message that was routed to `targets` passed through the named exchange.
    fn passed_through(&self, targets: &Targets, name: &[u8]) -> bool {
        let exchange = self.topology.exchange(name);
        exchange.is_some_and(|exchange| targets.passed_through_exchange(self.topology, exchange.id))
    }

    /// Adds the matching sessions to `route`, and the matching shared subscriptions to
    /// `recipients`.
    fn add_topic_subscribers(
        &self,
        topic: &[u8],
        scratch: &mut TrieScratch,
        route: &mut TopicRoute,
        recipients: &mut Subscribers,
    ) {
        self.sessions
            .tree
            .for_each_subscriber(topic, scratch, |found| match found {
                TopicMatch::Session(subscriber) => route.sessions.push(SessionTarget {
                    session: subscriber.session,
                    slot: subscriber.slot,
                    options: subscriber.options,
                }),
                TopicMatch::SharedSubscription(queue, slot) => {
                    recipients.groups.push((queue, slot));
                }
            });
    }

    /// Removes the subscribers whose exchange the message did not pass through.
    fn remove_subscribers_of_other_exchanges(
        &self,
        targets: &Targets,
        route: &mut TopicRoute,
        recipients: &mut Subscribers,
    ) {
        let settings = &self.settings.sessions;
        let is_reached = |session| {
            self.passed_through(targets, settings.exchange_name_for(self.queues, session))
        };
        route.sessions.retain(|target| is_reached(target.session));
        recipients.groups.retain(|(queue, _)| {
            self.sessions
                .any_group_member_matches(self.queues, *queue, is_reached)
        });
    }

    /// Moves the sessions of `route` to `recipients`, removes duplicate and forbidden recipients,
    /// and encodes the message's MQTT metadata.
    fn finish_recipients(
        &self,
        recipients: &mut Subscribers,
        mut route: TopicRoute,
        message_topic: Option<&[u8]>,
        properties: &Properties<'_>,
    ) {
        route.merge_duplicate_sessions();
        if let Some(topic) = message_topic {
            self.sessions.remove_forbidden_recipients(
                self.queues,
                topic,
                &mut route.sessions,
                &mut recipients.groups,
            );
            if self.sessions.has_redis_patterns {
                // A routing key is so short that matching it against one session's Redis glob
                // patterns cannot exceed the shard's CPU budget.
                recipients.pattern_steps = self.queues.apply_glob_filters(topic, &mut route);
            }
        }

        recipients.sessions = route.sessions;
        recipients.groups.sort_unstable_by_key(|(queue, _)| *queue);
        recipients.groups.dedup_by_key(|(queue, _)| *queue);

        let Some(topic) = message_topic else {
            recipients.should_retain = false;
            return;
        };
        let settings = &self.settings.sessions;
        let notes = TopicNotes {
            qos: u8::from(properties.is_persistent()),
            topic,
            others: &[],
            properties: &from_amqp(
                properties,
                settings.translation,
                settings.exchange.as_bytes(),
            ),
        };
        notes.write(&mut recipients.notes);
    }
}

impl SessionSettings {
    /// Returns the name of the exchange that connects the session to AMQP.
    pub(super) fn exchange_name_for(&self, queues: &Queues, session: QueueId) -> &[u8] {
        for exchange in &self.other_exchanges {
            let chosen = match queues.by_id.dormant(session) {
                Some(dormant) => dormant.exchange.as_ref(),
                None => queues
                    .find_session(session)
                    .and_then(|session| session.state.exchange.as_ref()),
            };
            if chosen == Some(exchange) {
                return exchange.as_bytes();
            }
        }
        self.exchange.as_bytes()
    }
}

impl Sessions {
    /// Whether the predicate holds for any member of the shared subscription that owns `queue`.
    fn any_group_member_matches(
        &self,
        queues: &Queues,
        queue: QueueId,
        predicate: impl FnMut(QueueId) -> bool,
    ) -> bool {
        let group = self.shared_subscription_of(queues, queue);
        group.is_some_and(|group| group.members().any(predicate))
    }

    #[inline]
    fn has_topic_subscribers(&self, ingest: &DatabaseIngestState) -> bool {
        !self.tree.is_empty() || ingest.has_topic_rules()
    }
}

/// Converts a PUBLISH's properties to AMQP. `publisher` is the session that the sender headers
/// name. It is `None` if the result is used for routing, because one cached route serves all
/// messages with the same topic and properties.
pub(super) fn to_amqp_properties(
    queues: &Queues,
    settings: &SessionSettings,
    publish: &TopicPublish<'_>,
    publisher: Option<QueueId>,
) -> Vec<u8> {
    let owner;
    let sender = if settings.sender_headers
        && let Some(id) = publisher
        && let Some(session) = queues.find_session(id)
    {
        owner = SessionOwner::decode(&session.user);
        Some(PublisherIdentity {
            client_id: &session.client_id,
            user: owner.name().as_bytes(),
            topic: publish.topic,
        })
    } else {
        None
    };
    to_amqp(
        publish.qos,
        publish.expiry,
        publish.properties,
        settings.translation,
        sender,
    )
}

/// Sets the MQTT metadata (encoded `TopicNotes`) of a message, and keeps its other metadata.
pub(crate) fn with_mqtt_metadata(message: Message, notes: &[u8]) -> Message {
    let Some(topic_notes) = TopicNotes::read(notes) else {
        return message;
    };
    let others = match TopicNotes::read(message.notes()) {
        Some(before) => before.others.to_vec(),
        None => message.notes().to_vec(),
    };
    let mut encoded = Vec::new();
    let merged = TopicNotes {
        others: &others,
        ..topic_notes
    };
    merged.write(&mut encoded);
    message.with_notes(&encoded)
}

/// Whether AMQP clients may publish to the topic. `$SYS` is reserved for the broker.
pub(crate) fn may_amqp_publish_to_topic(topic: &[u8]) -> bool {
    as_valid_mqtt_string(topic).is_some() && topic != b"$SYS" && !topic.starts_with(b"$SYS/")
}

pub(crate) fn has_retain_header(properties: &Properties<'_>) -> bool {
    let mut headers = properties.header_fields();
    headers.any(|(name, value)| name == RETAIN_HEADER && matches!(value, Value::Bool(true)))
}

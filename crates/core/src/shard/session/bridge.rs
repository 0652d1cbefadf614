//! Routing between MQTT and AMQP through one exchange. A session may use another exchange for both
//! directions, but all sessions still share one topic tree.
//!
//! Messages cannot loop. An MQTT publish reaches sessions only through the subscription tree, and
//! queues only through the exchange. An AMQP publish to the exchange reaches sessions by its
//! routing key, translated to a topic.

use std::borrow::Cow;

use menzil_model::{Message, Name, Properties, QueueId, Value};

use super::super::ingest::DatabaseIngestState;
use super::super::queues::Queues;
use super::super::{DiscardReason, Shard};
use super::{SessionSettings, Sessions};
use crate::memory::SlotIndex;
use crate::mqtt::{
    PublisherIdentity, RETAIN_HEADER, SessionOwner, SessionTarget, TopicMatch, TopicNotes,
    TopicPublish, TopicRoute, as_valid_mqtt_string, from_amqp, to_amqp,
};
use crate::routing::Route;
use crate::shard::publish::route::Router;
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
    pub(crate) backlogs: Vec<QueueId>,
    /// The message's MQTT metadata, as encoded `TopicNotes`; empty if its routing key is not a
    /// valid topic or has no recipient.
    pub(crate) notes: Vec<u8>,
    pub(crate) retains: bool,
    /// The CPU time spent on matching Redis clients' glob patterns, in steps of [`crate::budget`].
    pattern_steps: u64,
}

impl Subscribers {
    pub(crate) fn is_empty(&self) -> bool {
        self.sessions.is_empty() && self.groups.is_empty() && self.backlogs.is_empty()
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
            self.watch
                .record_discard(&self.queues, publisher, DiscardReason::TopicLength, 1);
            return Vec::new();
        };
        let properties = to_amqp_properties(&self.queues, &self.settings.sessions, publish, None);
        let properties = Properties::of_stored(&properties);
        let mut targets = std::mem::take(&mut self.sessions.bridge.targets);
        let keys = RoutingKeys::one(&key);
        let _somewhere = self.measure_routing(exchange, &mut targets, |router, targets| {
            let session = router.queues.by_id.get(&publisher);
            let client = session.and_then(|queue| queue.role.session()?.connection);
            let from = client.map(|client| client.connection);
            router.route_for_publisher(from, (exchange, &keys, &properties), false, targets)
        });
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
        routed_by: (&RoutingKeys<'_>, &Properties<'_>),
        route: &mut Route,
    ) {
        if !self.sessions.has_topic_subscribers(&self.ingest) && route.is_plain {
            return;
        }
        let mut scratch = std::mem::take(&mut self.sessions.scratch);
        let found = self
            .router()
            .mqtt_recipients(targets, routed_by, &mut scratch);
        self.sessions.scratch = scratch;
        self.budget.spend(found.pattern_steps);
        for backlog in found.backlogs {
            if !route.target_queues().any(|queue| queue == backlog) {
                // Insert at the front: the queues of retained and delayed messages must stay last.
                route.targets.insert(0, (backlog, SlotIndex::default()));
            }
        }
        route.groups = found.groups;
        route.sessions = found.sessions;
        route.notes = found.notes;
        route.retains = found.retains;
    }
}

impl Router<'_> {
    /// Returns the MQTT recipients of an AMQP message that was routed to `targets`.
    pub(crate) fn mqtt_recipients(
        &self,
        targets: &Targets,
        (keys, properties): (&RoutingKeys<'_>, &Properties<'_>),
        scratch: &mut TrieScratch,
    ) -> Subscribers {
        let mut found = Subscribers {
            retains: has_retain_header(properties),
            ..Subscribers::default()
        };
        if !self.sessions.has_topic_subscribers(self.ingest) && !found.retains {
            return found;
        }
        let has_passed = |name: &[u8]| {
            let exchange = self.topology.exchange(name);
            exchange
                .is_some_and(|exchange| targets.passed_through_exchange(self.topology, exchange.id))
        };
        let others = &self.settings.sessions.other_exchanges;
        let has_passed_default = has_passed(self.settings.sessions.exchange.as_bytes());
        let is_bridged =
            has_passed_default || others.iter().any(|other| has_passed(other.as_bytes()));
        if !is_bridged {
            found.retains = false;
            return found;
        }
        let translation = self.settings.sessions.translation;
        let mut route = TopicRoute::default();
        let mut first: Option<Cow<'_, [u8]>> = None;
        for key in keys.iter() {
            let Some(topic) = translation
                .topic_of(key)
                .filter(|topic| may_amqp_publish_to_topic(topic))
            else {
                continue;
            };
            let before = route.sessions.len() + found.groups.len();
            self.sessions
                .tree
                .for_each_subscriber(&topic, scratch, |one| match one {
                    TopicMatch::Session(subscriber) => route.sessions.push(SessionTarget {
                        session: subscriber.session,
                        slot: subscriber.slot,
                        options: subscriber.options,
                    }),
                    TopicMatch::Group(queue, slot) => found.groups.push((queue, slot)),
                });
            if !others.is_empty() {
                let is_there = |session| {
                    has_passed(
                        self.settings
                            .sessions
                            .exchange_name_for(self.queues, session),
                    )
                };
                route.sessions.retain(|target| is_there(target.session));
                found.groups.retain(|(queue, _)| {
                    self.sessions
                        .any_group_member_matches(self.queues, *queue, is_there)
                });
            }
            let is_stored = has_passed_default
                && self
                    .ingest
                    .find_ingest_queues_by_topic(&topic, scratch, &mut found.backlogs);
            let has_more = is_stored || route.sessions.len() + found.groups.len() > before;
            if first.is_none() && (has_more || found.retains) {
                first = Some(topic);
            }
        }
        route.merge_duplicate_sessions();
        if let Some(topic) = &first {
            self.sessions.remove_forbidden_recipients(
                self.queues,
                topic,
                &mut route.sessions,
                &mut found.groups,
            );
            if self.sessions.has_patterns {
                // A routing key is so short that matching it against one session's Redis glob
                // patterns cannot exceed the shard's CPU budget.
                found.pattern_steps = self.queues.apply_glob_filters(topic, &mut route);
            }
        }
        found.sessions = route.sessions;
        found.groups.sort_unstable_by_key(|(queue, _)| *queue);
        found.groups.dedup_by_key(|(queue, _)| *queue);
        match first {
            None => found.retains = false,
            Some(topic) => TopicNotes {
                qos: u8::from(properties.is_persistent()),
                topic: &topic,
                others: &[],
                properties: &from_amqp(
                    properties,
                    translation,
                    self.settings.sessions.exchange.as_bytes(),
                ),
            }
            .write(&mut found.notes),
        }
        found
    }
}

impl SessionSettings {
    /// Returns the name of the exchange that connects the session to AMQP.
    pub(super) fn exchange_name_for(&self, queues: &Queues, session: QueueId) -> &[u8] {
        let rules = self;
        let own = || {
            queues
                .by_id
                .get(&session)?
                .role
                .session()?
                .state
                .exchange
                .as_ref()
        };
        let other = rules
            .other_exchanges
            .iter()
            .find(|other| Some(*other) == own());
        other.map_or(rules.exchange.as_bytes(), Name::as_bytes)
    }
}

impl Sessions {
    /// Whether the predicate holds for any member of the shared subscription that owns `queue`.
    fn any_group_member_matches(
        &self,
        queues: &Queues,
        queue: QueueId,
        holds: impl FnMut(QueueId) -> bool,
    ) -> bool {
        let group = self.shared_subscription_of(queues, queue);
        group.is_some_and(|group| group.members().any(holds))
    }

    #[inline]
    fn has_topic_subscribers(&self, ingest: &DatabaseIngestState) -> bool {
        !self.tree.is_empty() || ingest.has_topic_rules()
    }
}

/// Converts a PUBLISH's properties to AMQP. For routing, `publisher` is `None`, because one cached
/// route serves all messages with the same topic and properties.
pub(super) fn to_amqp_properties(
    queues: &Queues,
    settings: &SessionSettings,
    publish: &TopicPublish<'_>,
    publisher: Option<QueueId>,
) -> Vec<u8> {
    let translation = settings.translation;
    let terms = (publish.qos, publish.expiry);
    let session = publisher
        .filter(|_| settings.sender_headers)
        .and_then(|id| queues.by_id.get(&id)?.role.session());
    let owner = session.map(|session| SessionOwner::decode(&session.user));
    let sender = session
        .zip(owner.as_ref())
        .map(|(session, owner)| PublisherIdentity {
            client_id: &session.client_id,
            user: owner.name().as_bytes(),
            topic: publish.topic,
        });
    to_amqp(terms, publish.properties, translation, sender)
}

/// Sets the MQTT metadata (encoded `TopicNotes`) of a message, and keeps its other metadata.
pub(crate) fn with_mqtt_metadata(message: Message, notes: &[u8]) -> Message {
    let Some(of_topic) = TopicNotes::read(notes) else {
        return message;
    };
    let others = match TopicNotes::read(message.notes()) {
        Some(before) => before.others.to_vec(),
        None => message.notes().to_vec(),
    };
    let mut written = Vec::new();
    let others = others.as_slice();
    TopicNotes { others, ..of_topic }.write(&mut written);
    message.with_notes(&written)
}

/// Whether AMQP clients may publish to the topic. `$SYS` is reserved for the broker.
pub(crate) fn may_amqp_publish_to_topic(topic: &[u8]) -> bool {
    as_valid_mqtt_string(topic).is_some() && topic != b"$SYS" && !topic.starts_with(b"$SYS/")
}

pub(crate) fn has_retain_header(properties: &Properties<'_>) -> bool {
    let mut headers = properties.header_fields();
    headers.any(|(name, value)| name == RETAIN_HEADER && matches!(value, Value::Bool(true)))
}

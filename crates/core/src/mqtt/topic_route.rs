//! The recipients of an MQTT PUBLISH, cached for the next publish to the same topic.

use menzil_model::QueueId;
use menzil_model::wire::is_same;

use super::tree::TopicMatch;
use crate::api::mqtt::{Options, TopicNotes};
use crate::memory::SlotIndex;
use crate::topology::ExchangeSlot;

/// A session that receives a PUBLISH.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SessionTarget {
    pub(crate) session: QueueId,
    pub(crate) slot: SlotIndex,
    /// The highest QoS of the matching subscriptions, and whether any has Retain As Published.
    pub(crate) options: Options,
}

/// The recipients of a topic, cached for the next publish to it.
#[derive(Clone, Debug, Default)]
pub(crate) struct TopicRoute {
    /// Identifies the topic and properties, so that connections can cache their encoding.
    pub(crate) number: u64,
    /// The version of the exchanges, bindings and subscriptions when the route was computed.
    pub(crate) generation: u64,
    /// The exchange whose counters include the publish.
    pub(crate) exchange: Option<ExchangeSlot>,
    /// The encoded MQTT metadata of the route's messages, which ends with the topic and properties.
    pub(crate) notes: Vec<u8>,
    qos: u8,
    /// The position in `notes` at which the topic begins.
    topic_start: usize,
    /// The position in `notes` at which the properties begin.
    properties_start: usize,
    /// The receiving sessions, sorted by id, without duplicates.
    pub(crate) sessions: Vec<SessionTarget>,
    /// The receiving AMQP queues and the internal queues of messages for a database, without
    /// duplicates.
    pub(crate) queues: Vec<QueueId>,
    /// Whether any of `queues` is reached through a binding of the AMQP exchange.
    pub(crate) has_amqp_binding: bool,
    /// The queues of the receiving shared subscriptions, without duplicates.
    pub(crate) shared_queues: Vec<(QueueId, SlotIndex)>,
    /// Whether any receiving session or member of a shared subscription is durable.
    pub(crate) has_durable_recipient: bool,
    /// The route depended on a random choice or on the shard's remaining CPU budget, so it must not
    /// be cached.
    pub(crate) is_single_use: bool,
    /// The CPU cost of matching one message against the patterns of Redis clients, in the steps of
    /// [`crate::budget`].
    pub(crate) pattern_matching_cost: u64,
}

impl TopicRoute {
    /// Whether the route is still valid, and is for this topic, QoS and properties.
    #[inline]
    pub(crate) fn is_valid_for_publish(&self, generation: u64, notes: &TopicNotes<'_>) -> bool {
        let properties = self.notes.get(self.properties_start..).unwrap_or_default();
        self.generation == generation
            && self.qos == notes.qos
            && self.notes.get(self.topic_start..self.properties_start) == Some(notes.topic)
            && is_same(properties, notes.properties)
    }

    /// Whether the route may be reused for the next publish, and is small enough for an idle client
    /// to keep.
    #[inline]
    pub(crate) fn is_cacheable(&self) -> bool {
        !self.is_single_use && self.notes.len() <= CACHED_NOTES_BYTES_MAX
    }

    pub(crate) fn has_no_recipients(&self) -> bool {
        self.sessions.is_empty() && self.queues.is_empty() && self.shared_queues.is_empty()
    }

    /// Resets the route for another topic, keeping its allocations.
    pub(crate) fn reset(&mut self, generation: u64, notes: &TopicNotes<'_>) {
        self.generation = generation;
        self.qos = notes.qos;
        self.notes.clear();
        notes.write(&mut self.notes);
        self.properties_start = self.notes.len() - notes.properties.len();
        self.topic_start = self.properties_start - notes.topic.len();
        self.sessions.clear();
        self.queues.clear();
        self.shared_queues.clear();
        self.has_durable_recipient = false;
        self.pattern_matching_cost = 0;
    }

    pub(crate) fn add_recipient(&mut self, found: TopicMatch) {
        match found {
            TopicMatch::Session(subscriber) => self.sessions.push(SessionTarget {
                session: subscriber.session,
                slot: subscriber.slot,
                options: subscriber.options,
            }),
            TopicMatch::SharedSubscription(queue, slot) => self.shared_queues.push((queue, slot)),
        }
    }

    /// Merges the matching subscriptions of each session into one target.
    pub(crate) fn merge_duplicate_sessions(&mut self) {
        // A strictly ascending list has no duplicates.
        if self.sessions.is_sorted_by(|a, b| a.session < b.session) {
            return;
        }
        self.sessions.sort_by_key(|target| target.session);
        self.sessions.dedup_by(|later, earlier| {
            let is_duplicate = later.session == earlier.session;
            if is_duplicate {
                let qos = later.options.qos().max(earlier.options.qos());
                let merged = if later.options.retain_as_published()
                    || earlier.options.retain_as_published()
                {
                    Options::RETAIN_AS_PUBLISHED
                } else {
                    Options::default()
                };
                earlier.options = merged.with_qos(qos);
            }
            is_duplicate
        });
    }
}

/// The largest encoded metadata with which a route is still cached.
const CACHED_NOTES_BYTES_MAX: usize = 4096;

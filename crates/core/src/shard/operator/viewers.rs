//! Gives viewers copies of the messages that are published to their topics (ADR 0042).
//!
//! A *viewer* is a subscription to MQTT topics through the HTTP API. It does not count as a
//! recipient of a message. Each matching viewer gets a copy in its buffer, with a payload that may
//! be truncated. A copy's *notes* hold its topic name, QoS and MQTT properties.
//!
//! Invariant: a copy is made after the shard has decided where the message goes. Nothing here
//! writes to the journal or sends output to a client.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use menzil_model::{Message, Properties};

use crate::api::mqtt::viewer::{
    OVERHEAD_BYTES, ViewedMessage, ViewedMessages, ViewerId, ViewerOptions, copy_body_prefix,
};
use crate::api::{Body, ChannelKey};
use crate::delivery::{ChannelMode, Transaction};
use crate::headers::DeadLetterMetadata;
use crate::mqtt::{TopicNotes, TopicPublish, TopicRights, VIEWER_BYTES_MAX, Viewers, from_amqp};
use crate::shard::publish::route::Router;
use crate::shard::session::{has_retain_header, may_amqp_publish_to_topic};
use crate::shard::{Shard, ShardSettings};
use crate::topology::{RoutingKeys, Targets};

impl Shard {
    /// Adds a viewer. If it asks for retained messages, it gets those under `$SYS/` here; the
    /// caller reads the others from the journal.
    #[doc(hidden)]
    pub fn add_viewer(&mut self, now: u64, options: ViewerOptions) -> ViewerId {
        let wants_retained = options.wants_retained;
        let id = self.viewers.add(options);
        // A cached route records whether any viewer matches it.
        self.topology.invalidate_routes();
        if wants_retained {
            self.copy_system_topics_to_viewer(now, id);
        }
        id
    }

    /// Removes a viewer with its copies.
    #[doc(hidden)]
    pub fn remove_viewer(&mut self, id: ViewerId) {
        self.viewers.remove(id);
        self.topology.invalidate_routes();
    }

    /// Removes all viewers, because the node no longer leads the shard.
    #[doc(hidden)]
    pub fn clear_viewers(&mut self) {
        self.viewers = Viewers::default();
    }

    /// Takes the copies in a viewer's buffer, and replaces its topic permissions by `rights`.
    /// Returns `None` if the viewer does not exist. The caller must wait for the journal to commit
    /// before it sends the copies.
    #[doc(hidden)]
    pub fn take_viewed_messages(
        &mut self,
        id: ViewerId,
        rights: Option<Arc<TopicRights>>,
    ) -> Option<ViewedMessages> {
        self.viewers.take_messages(id, rights)
    }

    /// Gives viewers copies of an MQTT publish.
    #[cold]
    pub(crate) fn copy_mqtt_publish_to_viewers(&mut self, now: u64, publish: &TopicPublish<'_>) {
        let viewer_ids = self.viewers.matching_topic(publish.topic);
        self.copy_mqtt_publish_to(&viewer_ids, now, publish);
    }

    pub(crate) fn copy_mqtt_publish_to(
        &mut self,
        viewer_ids: &[ViewerId],
        now: u64,
        publish: &TopicPublish<'_>,
    ) {
        let received_at = self.settings.to_wall_clock(now);
        self.viewers.buffer_message(viewer_ids, |bytes_max| {
            copy_publish(publish, bytes_max, received_at)
        });
    }

    /// Gives viewers copies of an AMQP message for which [`Router::has_matching_viewer`] is true.
    #[cold]
    pub(crate) fn copy_message_to_viewers(&mut self, now: u64, message: &Message) {
        let properties = Properties::of_stored(message.properties());
        let sessions = &self.settings.sessions;
        let mqtt_properties = from_amqp(
            &properties,
            sessions.translation,
            sessions.exchange.as_bytes(),
        );
        let received_at = self.settings.to_wall_clock(now);
        for (topic, viewer_ids) in self.viewers_of_message(message) {
            // The copy of a persistent message has QoS 1, and the copy of a transient message has
            // QoS 0.
            let notes = TopicNotes {
                qos: u8::from(properties.is_persistent()),
                topic: &topic,
                others: &[],
                properties: &mqtt_properties,
            };
            self.viewers
                .buffer_message(&viewer_ids, |bytes_max| ViewedMessage {
                    notes: encode_notes(&notes),
                    retain: has_retain_header(&properties),
                    payload: copy_body_prefix(message.body_parts(), bytes_max),
                    payload_bytes: message.body_bytes(),
                    received_at,
                });
        }
    }

    /// Gives viewers copies of a message that was published on a channel and has no recipient.
    ///
    /// In a transaction, the message is kept until the commit. Such messages have their own size
    /// limit, so that a viewer cannot make a transaction fail. Beyond that limit, copies count as
    /// dropped.
    #[cold]
    pub(crate) fn copy_unroutable_to_viewers(
        &mut self,
        now: u64,
        key: ChannelKey,
        message: Message,
    ) {
        let Some(transaction) = self.transaction_of(key) else {
            return self.copy_message_to_viewers(now, &message);
        };
        transaction.viewer_only_bytes += message.total_bytes() + OVERHEAD_BYTES as u64;
        if transaction.viewer_only_bytes <= VIEWER_BYTES_MAX as u64 {
            transaction.viewer_messages.push(Arc::new(message));
            return;
        }
        for (_, viewer_ids) in self.viewers_of_message(&message) {
            self.viewers.count_dropped(&viewer_ids);
        }
    }

    fn transaction_of(&mut self, key: ChannelKey) -> Option<&mut Transaction> {
        match &mut self.clients.channel(key)?.mode {
            ChannelMode::Transaction(transaction) => Some(transaction),
            ChannelMode::Plain | ChannelMode::Confirm { .. } => None,
        }
    }

    fn copy_system_topics_to_viewer(&mut self, now: u64, id: ViewerId) {
        let received_at = self.settings.to_wall_clock(now);
        for publish in self.sessions.system_topics() {
            if self.viewers.matching_topic(publish.topic).contains(&id) {
                self.viewers.buffer_message(&[id], |bytes_max| {
                    copy_publish(&publish, bytes_max, received_at)
                });
            }
        }
    }

    /// Groups the viewers of a message by topic. With `CC` or `BCC`, each viewer sees the message
    /// once, under the first key that it matches.
    fn viewers_of_message(&self, message: &Message) -> Vec<(Vec<u8>, Vec<ViewerId>)> {
        let properties = Properties::of_stored(message.properties());
        let keys = RoutingKeys::new(message.routing_key(), &properties)
            .unwrap_or_else(|_| RoutingKeys::one(message.routing_key()))
            .with_extra_keys(DeadLetterMetadata::from_message(message).bcc_keys());
        let mut groups: Vec<(Vec<u8>, Vec<ViewerId>)> = Vec::new();
        for topic in keys.iter().filter_map(|key| topic_of(&self.settings, key)) {
            let mut viewer_ids = self.viewers.matching_topic(&topic);
            viewer_ids.retain(|id| groups.iter().all(|(_, earlier)| !earlier.contains(id)));
            if !viewer_ids.is_empty() {
                groups.push((topic.into_owned(), viewer_ids));
            }
        }
        groups
    }
}

impl Router<'_> {
    /// Whether the message that was just routed to `targets` passed through the MQTT exchange with
    /// a key that a viewer's filter matches.
    #[inline]
    pub(crate) fn has_matching_viewer(&self, targets: &Targets, keys: &RoutingKeys<'_>) -> bool {
        !self.viewers.is_empty() && self.matches_a_viewer(targets, keys)
    }

    #[cold]
    fn matches_a_viewer(&self, targets: &Targets, keys: &RoutingKeys<'_>) -> bool {
        let exchange = self
            .topology
            .exchange(self.settings.sessions.exchange.as_bytes());
        let mut topics = keys.iter().filter_map(|key| topic_of(self.settings, key));
        exchange.is_some_and(|exchange| targets.passed_through_exchange(self.topology, exchange.id))
            && topics.any(|topic| self.viewers.has_filter_for(&topic))
    }
}

/// Translates a routing key into an MQTT topic name. Returns `None` if there is no such topic name,
/// or if AMQP clients may not publish to it.
fn topic_of<'a>(settings: &ShardSettings, key: &'a [u8]) -> Option<Cow<'a, [u8]>> {
    let topic = settings.sessions.translation.topic_of(key)?;
    may_amqp_publish_to_topic(&topic).then_some(topic)
}

fn copy_publish(publish: &TopicPublish<'_>, bytes_max: usize, received_at: u64) -> ViewedMessage {
    ViewedMessage {
        notes: encode_notes(&publish.notes()),
        retain: publish.retain,
        payload: match publish.payload {
            Body::Whole(body) => copy_body_prefix([body], bytes_max),
            Body::Parts(parts) => copy_body_prefix(parts, bytes_max),
        },
        payload_bytes: publish.payload_bytes(),
        received_at,
    }
}

fn encode_notes(notes: &TopicNotes<'_>) -> Bytes {
    let mut encoded = Vec::new();
    notes.write(&mut encoded);
    encoded.into_boxed_slice().into()
}

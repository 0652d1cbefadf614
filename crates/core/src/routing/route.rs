//! The route of a channel's last publish, reused for the next one.
//!
//! Invariant: it is valid while the topology's generation is unchanged, for publishes whose
//! exchange, routing key and property list are identical byte for byte.

use menzil_model::{Name, QueueId};

use super::route_cache::CachedRoute;
use crate::api::PublishRef;
use crate::memory::SlotIndex;
use crate::mqtt::SessionTarget;
use crate::topology::ExchangeSlot;

/// The result of routing one publish.
#[derive(Debug, Default)]
pub(crate) struct Route {
    /// The publish's properties, exchange and routing key, concatenated.
    envelope: Vec<u8>,
    properties_bytes: usize,
    exchange_bytes: usize,
    generation: u64,
    /// A unique number for this combination of properties, exchange and routing key.
    pub(crate) number: u64,
    /// The exchange whose counters are updated.
    pub(crate) exchange: ExchangeSlot,
    /// The distinct target queues with their slot indexes, in the order first reached, followed by
    /// the internal queues in which exchanges retain the message.
    pub(crate) targets: Vec<(QueueId, SlotIndex)>,
    /// The MQTT sessions that receive the message.
    pub(crate) sessions: Vec<SessionTarget>,
    /// The queues of MQTT shared subscriptions that receive the message.
    pub(crate) groups: Vec<(QueueId, SlotIndex)>,
    /// The message's encoded MQTT metadata; empty if the routing key maps to no topic.
    pub(crate) notes: Vec<u8>,
    /// The message becomes the retained message of its topic.
    pub(crate) retains: bool,
    /// How many of `targets` are internal queues in which exchanges retain messages for replay.
    pub(crate) stores: usize,
    /// The direct reply-to addresses that receive the message.
    pub(crate) replies: Vec<Name>,
    pub(crate) persistent: bool,
    pub(crate) ttl: Option<u64>,
    /// The message's priority; 0 if it has none.
    pub(crate) priority: u8,
    pub(crate) has_priority: bool,
    /// The delay in milliseconds; 0 if no delayed-message exchange holds the message.
    pub(crate) delay: u64,
    /// The message must enter all target queues or none.
    pub(crate) atomic: bool,
    /// The properties to store, if they differ from the published ones.
    pub(crate) stored_properties: Option<Vec<u8>>,
    /// The properties with the direct reply-to address filled in, if the message requests one.
    pub(crate) reply_to_properties: Option<Vec<u8>>,
    /// No target has a length limit or deduplicates, so all accept the message without a check.
    pub(crate) is_unlimited: bool,
    /// At least one target writes the message to the journal.
    pub(crate) is_durable: bool,
    /// The message or a target queue has a TTL, or the message may not get a target queue's default
    /// sequence.
    pub(crate) has_ttl_or_order: bool,
    /// The message has no headers, so the exchange and routing key alone determine the route.
    pub(crate) is_plain: bool,
    /// The fast path applies: all targets are queues that store the message unchanged and without
    /// checks.
    pub(crate) is_fast_path: bool,
}

impl Route {
    /// Whether this route is valid for the publish.
    #[inline]
    pub(crate) fn is_valid_for_publish(&self, generation: u64, publish: &PublishRef<'_>) -> bool {
        let (properties, exchange, routing_key) = self.properties_exchange_and_key();
        self.generation == generation
            && routing_key == publish.routing_key
            && properties == publish.properties
            && exchange == publish.exchange
    }

    /// Splits `envelope` into properties, exchange and routing key.
    #[inline]
    fn properties_exchange_and_key(&self) -> (&[u8], &[u8], &[u8]) {
        let properties_end = self.properties_bytes.min(self.envelope.len());
        let (properties, rest) = self.envelope.split_at(properties_end);
        let (exchange, routing_key) = rest.split_at(self.exchange_bytes.min(rest.len()));
        (properties, exchange, routing_key)
    }

    /// Whether the publish has the same properties as the last one, so that they need no parsing.
    #[inline]
    pub(crate) fn has_same_properties(&self, publish: &PublishRef<'_>) -> bool {
        let (properties, ..) = self.properties_exchange_and_key();
        self.number != 0 && properties == publish.properties
    }

    /// Resets the route for another publish by the same user, reusing its buffers. Returns true if
    /// the properties are unchanged, so that their parsed values remain valid.
    #[inline]
    pub(crate) fn reset_for_publish(
        &mut self,
        number: u64,
        generation: u64,
        publish: &PublishRef<'_>,
    ) -> bool {
        let same_properties = self.has_same_properties(publish);
        self.number = number;
        self.generation = generation;
        self.targets.clear();
        self.stores = 0;
        self.replies.clear();
        self.sessions.clear();
        self.groups.clear();
        self.notes.clear();
        self.retains = false;
        self.is_fast_path = false;
        let (_, exchange, _) = self.properties_exchange_and_key();
        if same_properties && exchange == publish.exchange {
            let prefix = self.properties_bytes + self.exchange_bytes;
            self.envelope.truncate(prefix);
        } else {
            self.envelope.clear();
            self.envelope.extend_from_slice(publish.properties);
            self.envelope.extend_from_slice(publish.exchange);
            self.properties_bytes = publish.properties.len();
            self.exchange_bytes = publish.exchange.len();
        }
        self.envelope.extend_from_slice(publish.routing_key);
        same_properties
    }

    /// Whether the message reaches no queue or MQTT session that clients consume from.
    #[inline]
    pub(crate) fn is_unroutable(&self) -> bool {
        self.targets.len() == self.stores && self.sessions.is_empty() && self.groups.is_empty()
    }

    #[inline]
    pub(crate) fn recipient_count(&self) -> usize {
        self.targets.len() - self.stores
            + self.sessions.len()
            + self.groups.len()
            + self.replies.len()
    }

    pub(crate) fn target_queues(&self) -> impl Iterator<Item = QueueId> + '_ {
        self.targets.iter().map(|(queue, _)| *queue)
    }

    /// Finishes the route by deciding whether the fast path applies.
    #[inline]
    pub(crate) fn update_fast_path_eligibility(&mut self) {
        self.is_fast_path = self.is_unlimited
            && self.reply_to_properties.is_none()
            && self.stored_properties.is_none()
            && self.replies.is_empty()
            && self.notes.is_empty()
            && !self.is_unroutable();
    }

    /// Fills in the route from a cache entry.
    #[inline]
    pub(crate) fn fill_from_cached_route(&mut self, cached: CachedRoute) {
        self.targets.push((cached.queue, cached.slot));
        self.exchange = cached.exchange;
        self.atomic = cached.atomic;
        self.set_target_summary(&cached);
    }

    /// Combines what is known about the target queues with the message's properties.
    #[inline]
    pub(crate) fn set_target_summary(&mut self, targets: &CachedRoute) {
        self.is_unlimited = targets.is_unlimited;
        self.is_durable = targets.writes_message_to_journal(self.persistent);
        self.has_ttl_or_order = self.ttl.is_some()
            || targets.has_ttl_or_order
            || self.has_priority && targets.is_quorum;
    }

    /// Prevents reuse of the route, because an identical publish may be routed differently.
    pub(crate) fn mark_uncacheable(&mut self) {
        self.generation = NEVER;
    }

    /// Whether the route is small and simple enough to keep until the next publish.
    pub(crate) fn is_cacheable(&self) -> bool {
        self.envelope.capacity() <= ENVELOPE_BYTES_MAX
            && self.targets.capacity() <= TARGETS_MAX
            && self.sessions.capacity() <= TARGETS_MAX
            && self.stored_properties.is_none()
            && self.reply_to_properties.is_none()
            && self.replies.is_empty()
    }
}

/// A version number that the topology never reaches, so a route with it is never valid.
const NEVER: u64 = u64::MAX;

/// The most bytes of properties, exchange and routing key in a route that is kept for reuse. It is
/// small because every publishing channel keeps a route.
const ENVELOPE_BYTES_MAX: usize = 1024;
const TARGETS_MAX: usize = 64;

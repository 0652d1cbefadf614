//! The route of a channel's last publish, reused for the next one.
//!
//! Invariant: a route is valid while the topology's generation is unchanged, for publishes whose
//! exchange, routing key and property list are identical byte for byte. If its targets depend only
//! on the exchange and the routing key, the targets are also valid for any other plain message (see
//! below) with that exchange and key.
//!
//! The *generation* is the version number of the topology. A *plain* message has no header that
//! affects routing, such as `CC`. The *fast path* is a shorter publishing procedure for routes that
//! need no special handling.

use menzil_model::wire::is_same;
use menzil_model::{Name, QueueId};

use super::properties::EntryProperties;
use super::route_cache::{CachedRoute, TargetSummary};
use crate::api::PublishRef;
use crate::memory::SlotIndex;
use crate::mqtt::SessionTarget;
use crate::topology::ExchangeSlot;

/// The result of routing one publish.
#[derive(Debug, Default)]
pub(crate) struct Route {
    /// The publish's properties (or [`UNKNOWN_PROPERTIES`]), exchange and routing key,
    /// concatenated.
    envelope: Vec<u8>,
    /// The length of the properties in `envelope`.
    properties_bytes: usize,
    /// The length of the exchange name in `envelope`.
    exchange_bytes: usize,
    generation: u64,
    /// How often the properties have changed since they were last copied to `envelope`.
    property_changes: u8,
    /// A unique number for this combination of properties, exchange and routing key.
    pub(crate) envelope_id: u64,
    /// The exchange whose counters are updated.
    pub(crate) exchange: ExchangeSlot,
    /// The distinct target queues with their slot indexes, in the order first reached, followed by
    /// the internal queues in which exchanges retain the message.
    pub(crate) targets: Vec<(QueueId, SlotIndex)>,
    /// The MQTT sessions that receive the message.
    pub(crate) sessions: Vec<SessionTarget>,
    /// The queues of MQTT shared subscriptions that receive the message.
    pub(crate) shared_queues: Vec<(QueueId, SlotIndex)>,
    /// The message's encoded MQTT metadata; empty if the routing key maps to no topic.
    pub(crate) mqtt_metadata: Vec<u8>,
    /// Whether the message becomes the MQTT retained message of its topic.
    pub(crate) retains: bool,
    /// Whether a viewer, which observes messages without being a recipient, gets a copy. The fast
    /// path makes no such copies.
    pub(crate) has_viewers: bool,
    /// How many of `targets` are internal queues in which exchanges retain messages for replay.
    pub(crate) retention_store_count: usize,
    /// The direct reply-to addresses that receive the message.
    pub(crate) reply_addresses: Vec<Name>,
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
    pub(crate) summary: TargetSummary,
    /// At least one target writes the message to the journal.
    pub(crate) is_durable: bool,
    /// Whether the message or a target queue has a TTL, or the message's place in a queue may
    /// differ from arrival order, as with priorities.
    pub(crate) has_ttl_or_order: bool,
    /// The message has no routing header; see [`super::is_routing_header`].
    pub(crate) has_no_routing_header: bool,
    /// Every plain message with this exchange and routing key has these targets.
    pub(crate) depends_on_key_only: bool,
    /// The fast path applies: all targets are queues that store the message unchanged, and check
    /// nothing but their length limits.
    pub(crate) is_fast_path: bool,
}

/// Which parts of a route are valid for a publish.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RouteMatch {
    /// The exchange, the routing key and the topology are unchanged.
    pub(crate) has_same_key: bool,
    /// The properties are unchanged, so that they need no parsing.
    pub(crate) has_same_properties: bool,
}

impl RouteMatch {
    /// Whether the route is valid as it is.
    #[inline]
    pub(crate) fn is_complete(self) -> bool {
        self.has_same_key && self.has_same_properties
    }
}

impl Route {
    /// Compares the route, which must have been computed before, with a publish.
    #[inline]
    pub(crate) fn compare(&self, generation: u64, publish: &PublishRef<'_>) -> RouteMatch {
        let (properties, exchange, routing_key) = self.properties_exchange_and_key();
        RouteMatch {
            has_same_key: self.generation == generation
                && routing_key == publish.routing_key
                && is_same(exchange, publish.exchange),
            has_same_properties: properties == publish.properties,
        }
    }

    /// Splits `envelope` into properties, exchange and routing key.
    #[inline]
    fn properties_exchange_and_key(&self) -> (&[u8], &[u8], &[u8]) {
        let properties_end = self.properties_bytes.min(self.envelope.len());
        let (properties, rest) = self.envelope.split_at(properties_end);
        let (exchange, routing_key) = rest.split_at(self.exchange_bytes.min(rest.len()));
        (properties, exchange, routing_key)
    }

    /// Resets the route for another publish by the same user, reusing its buffers.
    pub(crate) fn reset_for_publish(&mut self, generation: u64, publish: &PublishRef<'_>) {
        self.write_envelope(publish.properties, publish);
        self.clear_targets(generation);
    }

    /// Replaces the targets with the cached route of the publish's exchange and routing key.
    #[inline]
    pub(crate) fn apply_cached_route(
        &mut self,
        generation: u64,
        publish: &PublishRef<'_>,
        cached: CachedRoute,
    ) {
        self.write_exchange_and_key(publish);
        self.clear_targets(generation);
        self.fill_from_cached_route(cached);
        self.update_fast_path_eligibility();
    }

    /// Replaces the properties with those of a plain message, and keeps the targets.
    ///
    /// Properties that have just changed will probably change again, so copying them for the next
    /// comparison is usually wasted. They are copied only once in [`CHANGES_PER_COPY`] changes, and
    /// are otherwise recorded as [`UNKNOWN_PROPERTIES`].
    #[inline]
    pub(crate) fn replace_properties(
        &mut self,
        properties: EntryProperties,
        publish: &PublishRef<'_>,
    ) {
        self.set_entry_properties(properties);
        // The summary is unchanged, but the flags derived from it also depend on the properties.
        self.set_target_summary(self.summary);
        self.has_no_routing_header = true;
        self.property_changes += 1;
        if self.property_changes == CHANGES_PER_COPY {
            self.property_changes = 0;
            self.write_envelope(publish.properties, publish);
        } else if self.has_copied_properties() {
            self.write_envelope(UNKNOWN_PROPERTIES, publish);
        }
    }

    #[inline]
    fn has_copied_properties(&self) -> bool {
        self.properties_bytes != UNKNOWN_PROPERTIES.len()
    }

    #[inline]
    pub(crate) fn set_entry_properties(&mut self, properties: EntryProperties) {
        self.persistent = properties.persistent;
        self.ttl = properties.ttl;
        self.priority = properties.priority.unwrap_or_default();
        self.has_priority = properties.priority.is_some();
    }

    fn write_envelope(&mut self, properties: &[u8], publish: &PublishRef<'_>) {
        let is_short_enough = properties.len() <= PROPERTIES_BYTES_MAX;
        let properties = if is_short_enough {
            properties
        } else {
            UNKNOWN_PROPERTIES
        };
        self.envelope.clear();
        self.envelope
            .reserve_exact(properties.len() + publish.exchange.len() + publish.routing_key.len());
        self.envelope.extend_from_slice(properties);
        self.properties_bytes = properties.len();
        self.write_exchange_and_key(publish);
    }

    #[inline]
    fn write_exchange_and_key(&mut self, publish: &PublishRef<'_>) {
        self.envelope.truncate(self.properties_bytes);
        self.envelope
            .reserve_exact(publish.exchange.len() + publish.routing_key.len());
        if !publish.exchange.is_empty() {
            self.envelope.extend_from_slice(publish.exchange);
        }
        self.envelope.extend_from_slice(publish.routing_key);
        self.exchange_bytes = publish.exchange.len();
    }

    #[inline]
    fn clear_targets(&mut self, generation: u64) {
        self.generation = generation;
        self.targets.clear();
        self.retention_store_count = 0;
        self.reply_addresses.clear();
        self.sessions.clear();
        self.shared_queues.clear();
        self.mqtt_metadata.clear();
        self.retains = false;
        self.has_viewers = false;
        self.delay = 0;
        self.depends_on_key_only = false;
        self.is_fast_path = false;
    }

    /// Whether the message reaches no queue or MQTT session that clients consume from.
    #[inline]
    pub(crate) fn is_unroutable(&self) -> bool {
        self.targets.len() == self.retention_store_count
            && self.sessions.is_empty()
            && self.shared_queues.is_empty()
    }

    #[inline]
    pub(crate) fn recipient_count(&self) -> usize {
        self.targets.len() - self.retention_store_count
            + self.sessions.len()
            + self.shared_queues.len()
            + self.reply_addresses.len()
    }

    pub(crate) fn target_queues(&self) -> impl Iterator<Item = QueueId> + Clone + '_ {
        self.targets.iter().map(|(queue, _)| *queue)
    }

    /// Finishes the route by deciding whether the fast path applies.
    #[inline]
    pub(crate) fn update_fast_path_eligibility(&mut self) {
        self.is_fast_path = self.summary.allows_fast_path
            && self.reply_to_properties.is_none()
            && self.stored_properties.is_none()
            && self.reply_addresses.is_empty()
            && self.mqtt_metadata.is_empty()
            && !self.has_viewers
            && !self.is_unroutable();
    }

    /// Fills in the route from a cache entry.
    #[inline]
    pub(crate) fn fill_from_cached_route(&mut self, cached: CachedRoute) {
        self.targets.push((cached.queue, cached.slot));
        self.exchange = cached.exchange;
        self.atomic = cached.atomic;
        self.depends_on_key_only = true;
        self.set_target_summary(cached.summary);
    }

    /// Combines what is known about the target queues with the message's properties.
    #[inline]
    pub(crate) fn set_target_summary(&mut self, summary: TargetSummary) {
        self.summary = summary;
        self.is_durable = summary.writes_message_to_journal(self.persistent);
        self.has_ttl_or_order = self.ttl.is_some()
            || summary.has_ttl_or_order
            || (self.has_priority && summary.is_quorum);
    }

    /// Prevents reuse of the route, because an identical publish may be routed differently.
    pub(crate) fn mark_uncacheable(&mut self) {
        self.generation = INVALID_GENERATION;
    }

    /// Whether the route is small and simple enough to keep until the next publish.
    pub(crate) fn is_cacheable(&self) -> bool {
        self.targets.capacity() <= TARGETS_MAX
            && self.sessions.capacity() <= TARGETS_MAX
            && self.stored_properties.is_none()
            && self.reply_to_properties.is_none()
            && self.reply_addresses.is_empty()
    }
}

/// A version number that the topology never reaches, so a route with it is never valid.
const INVALID_GENERATION: u64 = u64::MAX;

/// A placeholder for properties that were not copied. It never equals a real property list, because
/// every list starts with two bytes of flags.
const UNKNOWN_PROPERTIES: &[u8] = &[0xff];

/// Properties that keep changing are copied once in this many publishes, to notice when they start
/// to repeat.
const CHANGES_PER_COPY: u8 = 32;

/// The longest property list that is copied. It is short because every publishing channel keeps a
/// route.
const PROPERTIES_BYTES_MAX: usize = 1024;

/// A route with room for more queues or sessions than this is not kept.
const TARGETS_MAX: usize = 64;

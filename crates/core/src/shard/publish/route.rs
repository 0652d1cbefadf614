//! Computes and caches the route of a publish: its target queues and the relevant properties.
//!
//! A message is *plain* if it has no header that changes its routing, such as `CC` or `BCC`.
//!
//! There are two caches. Each channel keeps the route of its last publish, and the shard's *route
//! cache* maps an exchange and a routing key to a single queue. Both are valid for one *generation*
//! of the topology, which advances when routing may have changed.
//!
//! A *store* is the internal queue in which an exchange retains messages for replay. A *viewer* is
//! a client of the HTTP API that gets copies of messages. The *fast path* handles simple publishes,
//! and the *general path* handles all others.

use menzil_model::{ConnectionId, ExchangeId, Name, Properties, QueueId};
use smallvec::SmallVec;

use crate::api::{ChannelKey, DIRECT_REPLY_TO, Object, PublishRef, Refusal};
use crate::headers::message_delay_ms;
use crate::memory::SlotIndex;
use crate::mqtt::Viewers;
use crate::publish_rules as rules;
use crate::routing::{
    CachedRoute, EntryProperties, Route, RouteMatch, TargetSummary, is_routing_header,
};
use crate::shard::ingest::DatabaseIngestState;
use crate::shard::session::Sessions;
use crate::shard::{CAPTURE_PREFIX, Clients, Queues, Shard, ShardSettings};
use crate::topology::{
    RouteDependency, Routed, RoutingKeys, Targets, Topology, TrieScratch, strip_bcc,
};

/// The parts of a shard that determine which queues and MQTT subscribers a message reaches.
pub(crate) struct Router<'a> {
    pub(crate) topology: &'a Topology,
    pub(crate) queues: &'a Queues,
    pub(crate) clients: &'a Clients,
    pub(crate) sessions: &'a Sessions,
    pub(crate) viewers: &'a Viewers,
    pub(crate) ingest: &'a DatabaseIngestState,
    pub(crate) settings: &'a ShardSettings,
}

/// The parts of a publish that decide which queues it reaches.
struct RouteRequest<'a, 'keys> {
    exchange: ExchangeId,
    keys: &'a RoutingKeys<'keys>,
    properties: &'a Properties<'a>,
    publisher: ConnectionId,
    mandatory: bool,
}

impl Shard {
    #[inline]
    pub(crate) fn router(&self) -> Router<'_> {
        Router {
            topology: &self.topology,
            queues: &self.queues,
            clients: &self.clients,
            sessions: &self.sessions,
            viewers: &self.viewers,
            ingest: &self.ingest,
            settings: &self.settings,
        }
    }

    /// Takes the channel's last route if it is valid for this publish or can be adapted to it, and
    /// otherwise computes a new one.
    pub(crate) fn cached_or_new_route(
        &mut self,
        key: ChannelKey,
        slot: SlotIndex,
        publish: &PublishRef<'_>,
    ) -> Result<Box<Route>, Refusal> {
        let channel = self.clients.channels.get_by_slot_mut(slot, key);
        let mut route = match channel.and_then(|channel| channel.route.take()) {
            Some(mut route) => {
                if self.reuse_route(key, publish, &mut route) {
                    return Ok(route);
                }
                route
            }
            None => Box::default(),
        };
        // Each distinct route gets a new number, which protocols use as the cache key of encoded
        // deliveries.
        self.next_route += 1;
        route.envelope_id = self.next_route;
        route.reset_for_publish(self.topology.generation(), publish);
        self.find_route(key, publish, &mut route)?;
        route.update_fast_path_eligibility();
        Ok(route)
    }

    /// Makes the channel's last route valid for this publish without consulting the topology.
    /// Returns false, and leaves the route as it is, if that is not possible.
    #[expect(
        clippy::inline_always,
        reason = "identical messages need only the comparison"
    )]
    #[inline(always)]
    pub(crate) fn reuse_route(
        &mut self,
        key: ChannelKey,
        publish: &PublishRef<'_>,
        route: &mut Route,
    ) -> bool {
        let matched = route.compare(self.topology.generation(), publish);
        matched.is_complete() || self.try_adapt_route(key, publish, route, matched)
    }

    /// Adapts the channel's last route to a plain message that has other properties, or whose
    /// exchange and routing key are in the route cache. Returns false, with the route unchanged, if
    /// [`Shard::find_route`] must compute it or may refuse the publish.
    #[inline(never)]
    fn try_adapt_route(
        &mut self,
        key: ChannelKey,
        publish: &PublishRef<'_>,
        route: &mut Route,
        matched: RouteMatch,
    ) -> bool {
        let generation = self.topology.generation();
        let has_same_targets = matched.has_same_key && route.depends_on_key_only;
        let cached = if has_same_targets {
            None
        } else {
            let address = (publish.exchange, publish.routing_key);
            let Some(cached) = self.route_cache.find(generation, address) else {
                return false;
            };
            Some(cached)
        };
        if !matched.has_same_properties {
            let Some(properties) = self.clients.read_plain_properties(key, publish) else {
                return false;
            };
            route.replace_properties(properties, publish);
        } else if !route.has_no_routing_header {
            return false;
        }

        if let Some(cached) = cached {
            route.apply_cached_route(generation, publish, cached);
        }
        self.next_route += 1;
        route.envelope_id = self.next_route;
        true
    }

    /// Validates a publish and fills in its route, from the route cache or the topology.
    fn find_route(
        &mut self,
        key: ChannelKey,
        publish: &PublishRef<'_>,
        route: &mut Route,
    ) -> Result<(), Refusal> {
        let exchange = self.resolve_route_exchange(publish, route)?;

        let mut is_plain = true;
        let (_, property_list) = Properties::split(publish.properties);
        let properties = Properties::parse_with_header_names(property_list, |name| {
            is_plain &= !is_routing_header(name);
        })
        .unwrap_or_default();
        route.has_no_routing_header = is_plain;
        let with_reply_to = self.clients.rewrite_reply_to_property(key, &properties)?;
        route.set_entry_properties(EntryProperties::parse(&properties)?);
        let keys = if is_plain {
            RoutingKeys::one(publish.routing_key)
        } else {
            RoutingKeys::new(publish.routing_key, &properties)?
        };

        if let Some(given) = properties.user_id {
            self.clients.check_user_id_property(key, given)?;
        }
        let current_properties = with_reply_to.as_deref().unwrap_or(publish.properties);
        route.stored_properties = if is_plain {
            None
        } else {
            strip_bcc(current_properties)
        };
        route.reply_to_properties = with_reply_to;
        // Only the default exchange routes to direct reply-to addresses.
        if publish.exchange.is_empty() {
            self.clients.find_reply_consumers(keys.iter(), route);
        }

        let generation = self.topology.generation();
        let address = (publish.exchange, publish.routing_key);
        if is_plain && let Some(cached) = self.route_cache.find(generation, address) {
            route.fill_from_cached_route(cached);
            return Ok(());
        }

        let request = RouteRequest {
            exchange,
            keys: &keys,
            properties: &properties,
            publisher: key.connection,
            mandatory: publish.mandatory,
        };
        let dependency = self.fill_route_from_topology(&request, route);
        let summary = self.queues.summarize_target_queues(route);
        route.set_target_summary(summary);
        self.cache_route_if_possible(publish, route, dependency, summary);
        Ok(())
    }

    /// Looks up the exchange of a publish, checks that clients may publish to it, and records it in
    /// the route.
    #[inline]
    fn resolve_route_exchange(
        &self,
        publish: &PublishRef<'_>,
        route: &mut Route,
    ) -> Result<ExchangeId, Refusal> {
        let Some((definition, slot)) = self.topology.exchange_with_slot(publish.exchange) else {
            let name = Name::truncated_from(publish.exchange);
            return Err(Refusal::NotFound(Object::Exchange(name)));
        };
        if definition.internal {
            return Err(Refusal::InternalExchange(Name::truncated_from(
                publish.exchange,
            )));
        }
        route.exchange = slot;
        route.atomic = has_atomic_routing(&definition.arguments);
        Ok(definition.id)
    }

    /// Adds the target queues and MQTT subscribers to the route. Returns what the result depends
    /// on.
    #[inline]
    fn fill_route_from_topology(
        &mut self,
        request: &RouteRequest<'_, '_>,
        route: &mut Route,
    ) -> RouteDependency {
        let mut targets = std::mem::take(&mut self.targets);
        let dependency = self.measure_routing(request.exchange, &mut targets, |router, targets| {
            router.find_target_queues(request, route, targets)
        });
        self.add_mqtt_recipients_to_route(&targets, request.keys, request.properties, route);
        route.has_viewers = self.router().has_matching_viewer(&targets, request.keys);
        route.depends_on_key_only = route.has_no_routing_header
            && !route.has_viewers
            && dependency == RouteDependency::Keys
            && !targets.used_headers()
            && route.mqtt_metadata.is_empty()
            && route.reply_addresses.is_empty();
        self.targets = targets;
        dependency
    }

    /// Adds a route to the route cache if it leads to one queue and depends only on the routing
    /// key.
    #[inline]
    fn cache_route_if_possible(
        &mut self,
        publish: &PublishRef<'_>,
        route: &mut Route,
        dependency: RouteDependency,
        summary: TargetSummary,
    ) {
        // `Chance` means that an identical publish may be routed differently, so even the channel
        // must not reuse the route.
        if dependency == RouteDependency::Chance {
            route.mark_uncacheable();
        } else if route.depends_on_key_only
            && route.retention_store_count == 0
            && let [(queue, slot)] = *route.targets
        {
            let cached = CachedRoute {
                exchange: route.exchange,
                queue,
                slot,
                summary,
                atomic: route.atomic,
            };
            let generation = self.topology.generation();
            let address = (publish.exchange, publish.routing_key);
            self.route_cache.insert(generation, address, cached);
        }
    }

    /// Calls `route` with the router and the shard's reusable buffer for targets.
    pub(crate) fn with_router<T>(
        &mut self,
        route: impl FnOnce(Router<'_>, &mut Targets) -> T,
    ) -> T {
        let mut targets = std::mem::take(&mut self.targets);
        let found = route(self.router(), &mut targets);
        self.targets = targets;
        found
    }
}

impl Router<'_> {
    /// Finds the target queues in the topology. Returns which parts of the publish the result
    /// depends on, which decides whether the route can be cached.
    fn find_target_queues(
        &self,
        request: &RouteRequest<'_, '_>,
        route: &mut Route,
        targets: &mut Targets,
    ) -> RouteDependency {
        let RouteRequest {
            exchange,
            keys,
            properties,
            publisher,
            ..
        } = *request;
        if !route.has_no_routing_header {
            route.delay = message_delay_ms(properties).unwrap_or_default();
        }

        let _routed = self.route_for_publisher(
            Some(publisher),
            exchange,
            keys,
            properties,
            route.delay > 0,
            targets,
        );
        let found = targets.queues().iter().chain(targets.stores());
        // The slots are placeholders, which `summarize_target_queues` fills in.
        route
            .targets
            .extend(found.map(|queue| (*queue, SlotIndex::default())));
        route.retention_store_count = targets.stores().len();
        let dependency = targets.route_dependency();
        if targets.delays().is_empty() {
            route.delay = 0;
            return dependency;
        }

        self.add_delay_queues(request, route, targets);
        // The result depends on `mandatory`, which is not part of a route, so the route cannot be
        // cached. `Chance` prevents caching, although nothing was chosen at random.
        RouteDependency::Chance
    }

    /// Adds the queues in which a delayed message waits to the route, unless the message must be
    /// returned to its publisher.
    fn add_delay_queues(
        &self,
        request: &RouteRequest<'_, '_>,
        route: &mut Route,
        targets: &mut Targets,
    ) {
        let RouteRequest {
            exchange,
            keys,
            properties,
            mandatory,
            ..
        } = *request;
        let topology = self.topology;
        let delays: SmallVec<[QueueId; 2]> = targets.delays().into();
        // For a mandatory publish, check now whether the message would be routable without the
        // delay.
        if mandatory && targets.queues().is_empty() {
            let is_unroutable = topology.route(exchange, keys, properties, targets)
                == Routed::Nowhere
                && self
                    .mqtt_recipients(targets, keys, properties, &mut TrieScratch::default())
                    .is_empty();

            // Route with the delay again: the caller uses `targets` to find MQTT subscribers.
            let _routed = topology.route_delayed(exchange, keys, properties, targets);
            if is_unroutable {
                // The delay queues are left out of the route, so the message is returned.
                return;
            }
        }
        route
            .targets
            .extend(delays.iter().map(|queue| (*queue, SlotIndex::default())));
    }
}

impl Queues {
    /// Looks up the target queues and notes whether any has limits, a TTL or durability.
    fn summarize_target_queues(&self, route: &mut Route) -> TargetSummary {
        let mut summary = TargetSummary {
            allows_fast_path: true,
            ..TargetSummary::default()
        };
        for (id, target_slot) in &mut route.targets {
            let slot = self.by_id.slot_of(id);
            *target_slot = slot.unwrap_or_default();
            let Some(queue) = slot.and_then(|slot| self.by_id.get_by_slot(slot, *id)) else {
                summary.allows_fast_path = false;
                continue;
            };

            // A capture queue collects unroutable messages, and only the general path records them
            // as such.
            let is_capture_queue = queue.has_length_limit()
                && queue
                    .definition
                    .name
                    .as_bytes()
                    .starts_with(CAPTURE_PREFIX.as_bytes());
            summary.allows_fast_path &= rules::allows_fast_path(*id, queue) && !is_capture_queue;
            summary.has_limit |= queue.has_length_limit();
            summary.is_durable |= queue.is_durable();
            summary.is_quorum |= queue.settings.persists_all_messages();
            summary.has_ttl_or_order |= queue.settings.message_ttl.is_some();
            summary.has_ttl_or_order |= !queue.order.uses_default_sequence();
        }
        summary
    }
}

impl Clients {
    /// Stores the route in the channel for its next publish.
    pub(crate) fn cache_route_in_channel(
        &mut self,
        key: ChannelKey,
        slot: SlotIndex,
        route: Box<Route>,
    ) {
        if let Some(channel) = self.channels.get_by_slot_mut(slot, key)
            && route.is_cacheable()
        {
            channel.route = Some(route);
        }
    }

    /// Reads the properties of a publish in one pass. Returns `None` if the message is not plain,
    /// must be modified, or may be refused.
    #[inline]
    fn read_plain_properties(
        &self,
        key: ChannelKey,
        publish: &PublishRef<'_>,
    ) -> Option<EntryProperties> {
        let mut is_plain = true;
        let (_, property_list) = Properties::split(publish.properties);
        let properties = Properties::parse_with_header_names(property_list, |name| {
            is_plain &= !is_routing_header(name);
        })
        .ok()?;
        if !is_plain || properties.reply_to == Some(DIRECT_REPLY_TO) {
            return None;
        }
        if let Some(given) = properties.user_id {
            self.check_user_id_property(key, given).ok()?;
        }
        EntryProperties::parse(&properties).ok()
    }

    /// Checks that the `user_id` property names the connection's user, unless that user may
    /// impersonate others.
    pub(crate) fn check_user_id_property(
        &self,
        key: ChannelKey,
        given: &[u8],
    ) -> Result<(), Refusal> {
        if let Some(connection) = self.connections.get(&key.connection)
            && !connection.is_impersonator
            && connection.user.as_bytes() != given
        {
            return Err(Refusal::UserId {
                given: Name::truncated_from(given),
                user: connection.user.clone(),
            });
        }
        Ok(())
    }
}

/// Whether an exchange's arguments require that all target queues accept a message, or none.
pub(crate) fn has_atomic_routing(arguments: &menzil_model::Table) -> bool {
    matches!(
        arguments.find(b"atomic-routing"),
        Some(menzil_model::Value::Bool(true))
    )
}

//! Computes and caches the route of a publish: its target queues and the relevant properties.

use menzil_model::{ExchangeId, Name, Properties, QueueId};
use smallvec::SmallVec;

use super::ingest::DatabaseIngestState;
use super::session::Sessions;
use super::{Clients, Queues, Shard, ShardSettings};
use crate::api::{ChannelKey, Object, PublishRef, Refusal};
use crate::arguments::parse_expiration;
use crate::headers::message_delay_ms;
use crate::memory::SlotIndex;
use crate::publish_rules as rules;
use crate::routing::{CachedRoute, Route, RouteCache};
use crate::topology::{
    RouteDependency, Routed, RoutingKeys, Targets, Topology, TrieScratch, strip_bcc,
};

/// The parts of a shard that determine which queues and MQTT subscribers a message reaches.
pub(super) struct Router<'a> {
    pub(super) topology: &'a Topology,
    pub(super) queues: &'a Queues,
    pub(super) clients: &'a Clients,
    pub(super) sessions: &'a Sessions,
    pub(super) ingest: &'a DatabaseIngestState,
    pub(super) settings: &'a ShardSettings,
}

impl Shard {
    #[inline]
    pub(super) fn router(&self) -> Router<'_> {
        Router {
            topology: &self.topology,
            queues: &self.queues,
            clients: &self.clients,
            sessions: &self.sessions,
            ingest: &self.ingest,
            settings: &self.settings,
        }
    }

    /// Takes the channel's last route if it is valid for this publish, and otherwise computes a new
    /// one.
    pub(super) fn cached_or_new_route(
        &mut self,
        (key, slot): (ChannelKey, SlotIndex),
        publish: &PublishRef<'_>,
    ) -> Result<Box<Route>, Refusal> {
        let open = self.clients.channels.get_by_slot_mut(slot, key);
        let generation = self.topology.generation();
        let mut route = match open.and_then(|open| open.route.take()) {
            Some(route) if route.is_valid_for_publish(generation, publish) => return Ok(route),
            last => last.unwrap_or_default(),
        };
        self.next_route += 1;
        let knows_properties = route.reset_for_publish(self.next_route, generation, publish);
        if !(knows_properties
            && route.is_plain
            && find_cached_route(&self.route_cache, &self.topology, publish, &mut route))
        {
            self.find_route(key, publish, &mut route)?;
        }
        route.update_fast_path_eligibility();
        Ok(route)
    }

    fn find_route(
        &mut self,
        key: ChannelKey,
        publish: &PublishRef<'_>,
        route: &mut Route,
    ) -> Result<(), Refusal> {
        let Some((exchange, slot)) = self.topology.exchange_with_slot(publish.exchange) else {
            let name = Name::cut(publish.exchange);
            return Err(Refusal::NotFound(Object::Exchange(name)));
        };
        if exchange.internal {
            return Err(Refusal::InternalExchange(Name::cut(publish.exchange)));
        }
        route.exchange = slot;
        route.atomic = has_atomic_routing(&exchange.arguments);
        let exchange = exchange.id;
        let properties = Properties::of_stored(publish.properties);
        let named = self.clients.rewrite_reply_to_property(key, &properties)?;
        route.ttl = properties.expiration.map(parse_expiration).transpose()?;
        route.persistent = properties.is_persistent();
        route.priority = properties.priority.unwrap_or_default();
        route.has_priority = properties.priority.is_some();
        route.is_plain = properties.headers.is_none();
        let keys = RoutingKeys::new(publish.routing_key, &properties)?;
        if let Some(given) = properties.user_id {
            self.clients.check_user_id_property(key, given)?;
        }
        let as_named = named.as_deref().unwrap_or(publish.properties);
        route.stored_properties = properties.headers.and_then(|_| strip_bcc(as_named));
        route.reply_to_properties = named;
        if publish.exchange.is_empty() {
            self.clients.find_reply_consumers(keys.iter(), route);
        }
        if route.is_plain && find_cached_route(&self.route_cache, &self.topology, publish, route) {
            return Ok(());
        }
        let mut targets = std::mem::take(&mut self.targets);
        let request = (exchange, &keys, &properties);
        let grounds = self.measure_routing(exchange, &mut targets, |router, targets| {
            router.find_target_queues(request, (key, publish.mandatory), route, targets)
        });
        self.add_mqtt_recipients_to_route(&targets, (&keys, &properties), route);
        self.targets = targets;
        let known = self.queues.summarize_target_queues(route);
        route.set_target_summary(&known);
        match (grounds, route.targets.as_slice()) {
            (RouteDependency::Chance, _) => route.mark_uncacheable(),
            (RouteDependency::Keys, [_])
                if route.is_plain && route.stores == 0 && route.notes.is_empty() =>
            {
                let key = (publish.exchange, publish.routing_key);
                self.route_cache
                    .insert(self.topology.generation(), key, known);
            }
            (RouteDependency::Keys | RouteDependency::Properties, _) => {}
        }
        Ok(())
    }

    /// Calls `route` with the router and the shard's reusable buffer for targets.
    pub(super) fn with_router<T>(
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
        (exchange, keys, properties): (ExchangeId, &RoutingKeys<'_>, &Properties<'_>),
        (from, mandatory): (ChannelKey, bool),
        route: &mut Route,
        targets: &mut Targets,
    ) -> RouteDependency {
        route.delay = message_delay_ms(properties).unwrap_or_default();
        let topology = self.topology;
        let request = (exchange, keys, properties);
        let _routed =
            self.route_for_publisher(Some(from.connection), request, route.delay > 0, targets);
        let found = targets.queues().iter().chain(targets.stores());
        (route.targets).extend(found.map(|queue| (*queue, SlotIndex::default())));
        route.stores = targets.stores().len();
        let grounds = targets.route_dependency();
        if targets.delays().is_empty() {
            route.delay = 0;
            return grounds;
        }
        let delays: SmallVec<[QueueId; 2]> = targets.delays().into();
        // For a mandatory publish, check now whether the message would be routable without the
        // delay.
        if mandatory && targets.queues().is_empty() {
            let is_nowhere = topology.route(exchange, keys, properties, targets) == Routed::Nowhere
                && self
                    .mqtt_recipients(targets, (keys, properties), &mut TrieScratch::default())
                    .is_empty();
            // Route with the delay again: the caller uses `targets` to find MQTT subscribers.
            let _routed = topology.route_delayed(exchange, keys, properties, targets);
            if is_nowhere {
                return RouteDependency::Chance;
            }
        }
        (route.targets).extend(delays.iter().map(|queue| (*queue, SlotIndex::default())));
        // The result depends on `mandatory`, which is not part of a route, so it cannot be cached.
        RouteDependency::Chance
    }
}

impl Queues {
    /// Looks up the target queues and notes whether any has limits, a TTL or durability. With a
    /// single target, the result can be stored in the route cache.
    fn summarize_target_queues(&self, route: &mut Route) -> CachedRoute {
        let mut known = CachedRoute {
            exchange: route.exchange,
            queue: QueueId(0),
            slot: SlotIndex::default(),
            is_unlimited: true,
            is_durable: false,
            is_quorum: false,
            has_ttl_or_order: false,
            atomic: route.atomic,
        };
        for (id, at) in &mut route.targets {
            let slot = self.by_id.slot_of(id);
            *at = slot.unwrap_or_default();
            (known.queue, known.slot) = (*id, *at);
            let Some(queue) = slot.and_then(|slot| self.by_id.get_by_slot(slot, *id)) else {
                known.is_unlimited = false;
                continue;
            };
            known.is_unlimited &= rules::accepts_all(*id, queue);
            known.is_durable |= queue.is_durable();
            known.is_quorum |= queue.settings.persists_all_messages();
            known.has_ttl_or_order |= queue.settings.message_ttl.is_some();
            known.has_ttl_or_order |= !queue.order.uses_default_sequence();
        }
        known
    }
}

impl Clients {
    /// Stores the route in the channel for its next publish.
    pub(super) fn cache_route_in_channel(
        &mut self,
        (key, slot): (ChannelKey, SlotIndex),
        route: Box<Route>,
    ) {
        if let Some(channel) = self.channels.get_by_slot_mut(slot, key)
            && route.is_cacheable()
        {
            channel.route = Some(route);
        }
    }

    /// Checks that the `user_id` property names the connection's user, unless it may impersonate.
    fn check_user_id_property(&self, key: ChannelKey, given: &[u8]) -> Result<(), Refusal> {
        match self
            .connections
            .get(&key.connection)
            .filter(|connection| !connection.is_impersonator)
            .map(|connection| &connection.user)
        {
            Some(user) if user.as_bytes() != given => Err(Refusal::UserId {
                given: Name::cut(given),
                user: user.clone(),
            }),
            _ => Ok(()),
        }
    }
}

pub(super) fn has_atomic_routing(arguments: &menzil_model::Table) -> bool {
    matches!(
        arguments.find(b"atomic-routing"),
        Some(menzil_model::Value::Bool(true))
    )
}

/// Fills `route` from the route cache. Returns false on a cache miss.
#[inline]
fn find_cached_route(
    route_cache: &RouteCache,
    topology: &Topology,
    publish: &PublishRef<'_>,
    route: &mut Route,
) -> bool {
    let generation = topology.generation();
    let cached = route_cache.find(generation, (publish.exchange, publish.routing_key));
    cached
        .map(|cached| route.fill_from_cached_route(cached))
        .is_some()
}

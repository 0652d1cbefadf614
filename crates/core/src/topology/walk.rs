//! Routes one message from its exchange to a set of queues.
//!
//! The topology cannot change during routing. Each exchange is visited once, in the order first
//! reached, so cycles terminate. The alternate exchange is used if an exchange has no matching
//! destination. A matching exchange counts as a destination even if it routes the message nowhere.
//!
//! A *slot* is the index of a queue or exchange in the topology's table of nodes.
//!
//! The event and trace exchanges route only messages from the broker itself. Any other message
//! stops there, whether it arrives through a binding, an alternate exchange or dead-lettering.

use menzil_model::fact::{Destination, ExchangeKind};
use menzil_model::{ExchangeId, Properties, QueueId, StorePurpose, Value};

use super::carbon_copy::RoutingKeys;
use super::index::{BindingIndex, BindingMatchBuffers, IndexedBinding};
use super::node::{Exchange, TopologyNode};
use super::random::SplitMix;
use super::visited::VisitedSet;
use super::{Topology, federation};

/// Whether a message was routed to a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Routed {
    /// The message reached at least one queue.
    Somewhere,
    /// The message is unroutable: it is dropped, or returned if mandatory.
    Nowhere,
}

/// What a route depends on, besides the topology.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteDependency {
    /// The route depends only on the message's exchange, routing keys and headers.
    Keys,
    /// The route also depends on a header or property that a consistent hash exchange hashes.
    Properties,
    /// A random choice: an identical message may be routed differently.
    Chance,
}

/// A predicate for whether a queue has a consumer on the publisher's cluster node.
pub(crate) type HasLocalConsumer<'a> = &'a dyn Fn(QueueId) -> bool;

/// The result of routing a message, with working buffers. The caller reuses it between publishes,
/// so that routing does not allocate.
#[derive(Clone, Debug, Default)]
pub struct Targets {
    reached: ReachedDestinations,
    scratch: BindingMatchBuffers,
}

/// The kind of message that is routed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RouteMode {
    /// An ordinary message, which passes through delayed exchanges without waiting.
    Plain,
    /// A message with a delay, which stops at a delayed exchange.
    Delayed,
    /// An event or trace that the broker publishes to one of its own exchanges.
    BrokerEvent,
}

/// The queues and exchanges that the message has reached so far.
#[derive(Clone, Debug, Default)]
struct ReachedDestinations {
    /// The slots of the reached nodes.
    visited: VisitedSet,
    queues: Vec<QueueId>,
    /// The internal queues in which the visited exchanges retain messages for replay, each once.
    retention_queues: Vec<QueueId>,
    /// The internal queues in which delayed exchanges must hold the message, each once.
    delay_queues: Vec<QueueId>,
    /// The slots of the exchanges, in the order first reached.
    exchanges: Vec<usize>,
    /// Whether an exchange on the route decides by the message's headers.
    used_headers: bool,
}

impl Targets {
    /// Creates an empty result.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the queues that the last routed message reached, each once, in the order first
    /// reached. They include the internal queues of messages to be written to a database.
    pub fn queues(&self) -> &[QueueId] {
        &self.reached.queues
    }

    /// Returns the internal queues in which exchanges must retain the last message for replay.
    pub fn stores(&self) -> &[QueueId] {
        &self.reached.retention_queues
    }

    /// Returns the internal queues in which delayed exchanges must hold the last routed message.
    pub fn delays(&self) -> &[QueueId] {
        &self.reached.delay_queues
    }

    /// Returns the slots of the exchanges that the last message visited, in order.
    pub(super) fn visited_exchanges(&self) -> &[usize] {
        &self.reached.exchanges
    }

    /// Whether the last message passed through the exchange without being delayed there.
    pub(crate) fn passed_through_exchange(
        &self,
        topology: &Topology,
        exchange: ExchangeId,
    ) -> bool {
        let Some(&slot) = topology.node_slots.get(&Destination::Exchange(exchange)) else {
            return false;
        };
        if !self.reached.visited.contains(slot) {
            return false;
        }
        let Some(visited) = topology.nodes.get(slot).and_then(TopologyNode::exchange) else {
            return false;
        };
        let delay_queue = QueueId::store_of(exchange, StorePurpose::Delay);
        !visited.is_broker_only && !self.delays().contains(&delay_queue)
    }

    /// Seeds the generator that random exchanges use.
    pub fn seed(&mut self, seed: u64) {
        self.scratch.single.rng = SplitMix::from_seed(seed);
    }

    /// Returns the generator that random exchanges use.
    pub(crate) fn generator_mut(&mut self) -> &mut SplitMix {
        &mut self.scratch.single.rng
    }

    /// Returns what the last message's route depended on, besides the topology.
    pub fn route_dependency(&self) -> RouteDependency {
        let scratch = &self.scratch.single;
        match (scratch.used_random, scratch.used_properties) {
            (true, _) => RouteDependency::Chance,
            (false, true) => RouteDependency::Properties,
            (false, false) => RouteDependency::Keys,
        }
    }

    /// Whether the last message passed an exchange that decides by headers, so that a message with
    /// other headers may be routed differently.
    pub(crate) fn used_headers(&self) -> bool {
        self.reached.used_headers
    }

    /// Returns the total number of bindings and index nodes examined in topic and headers
    /// exchanges, for measuring the cost of routing.
    pub fn visits(&self) -> u64 {
        self.scratch.trie.visits + self.scratch.headers.visits
    }
}

impl ReachedDestinations {
    fn clear(&mut self) {
        self.visited.clear();
        self.queues.clear();
        self.retention_queues.clear();
        self.delay_queues.clear();
        self.exchanges.clear();
        self.used_headers = false;
    }

    fn add(&mut self, slot: usize, destination: Destination) {
        if self.visited.insert(slot) {
            match destination {
                Destination::Queue(queue) => self.queues.push(queue),
                Destination::Exchange(_) => self.exchanges.push(slot),
            }
        }
    }
}

impl Topology {
    /// Finds the queues for a message published to an exchange. Headers exchanges ignore `BCC`.
    pub fn route(
        &self,
        from: ExchangeId,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
        targets: &mut Targets,
    ) -> Routed {
        self.route_with_mode(from, keys, properties, targets, RouteMode::Plain, None)
    }

    /// As [`Topology::route`], for a message with a delay. Routing stops at delayed exchanges.
    pub fn route_delayed(
        &self,
        from: ExchangeId,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
        targets: &mut Targets,
    ) -> Routed {
        self.route_with_mode(from, keys, properties, targets, RouteMode::Delayed, None)
    }

    /// As [`Topology::route`], for an event or a trace that the broker publishes.
    pub(crate) fn route_broker_event(
        &self,
        from: ExchangeId,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
        targets: &mut Targets,
    ) -> Routed {
        self.route_with_mode(
            from,
            keys,
            properties,
            targets,
            RouteMode::BrokerEvent,
            None,
        )
    }

    /// As [`Topology::route`] or [`Topology::route_delayed`]. With `is_local`, `x-local-random`
    /// exchanges prefer the queues that it accepts.
    pub(crate) fn route_client_publish(
        &self,
        from: ExchangeId,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
        is_delayed: bool,
        is_local: Option<HasLocalConsumer<'_>>,
        targets: &mut Targets,
    ) -> Routed {
        let mode = if is_delayed {
            RouteMode::Delayed
        } else {
            RouteMode::Plain
        };
        self.route_with_mode(from, keys, properties, targets, mode, is_local)
    }

    /// Visits the exchanges breadth first, and stores the result in `targets`. If `is_local` is
    /// `None`, `x-local-random` exchanges choose among all their queues.
    fn route_with_mode(
        &self,
        from: ExchangeId,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
        targets: &mut Targets,
        mode: RouteMode,
        is_local: Option<HasLocalConsumer<'_>>,
    ) -> Routed {
        let Targets { reached, scratch } = targets;
        reached.clear();
        scratch.single.used_random = false;
        scratch.single.used_properties = false;
        let start = Destination::Exchange(from);
        if let Some(slot) = self.node_slots.get(&start) {
            reached.add(*slot, start);
        }

        let mut visit_count = 0;
        while let Some(slot) = reached.exchanges.get(visit_count).copied() {
            visit_count += 1;
            let Some(exchange) = self.nodes.get(slot).and_then(TopologyNode::exchange) else {
                continue;
            };
            // An event or trace exchange routes only what the broker publishes directly to it.
            let is_direct_broker_event = mode == RouteMode::BrokerEvent && visit_count == 1;
            if exchange.is_broker_only && !is_direct_broker_event {
                continue;
            }
            match exchange.delay_queue {
                Some(queue) if mode == RouteMode::Delayed => reached.delay_queues.push(queue),
                _ => {
                    self.route_through_exchange(
                        exchange, keys, properties, is_local, reached, scratch,
                    );
                }
            }
        }

        if reached.queues.is_empty() {
            Routed::Nowhere
        } else {
            Routed::Somewhere
        }
    }

    /// Adds an exchange's matching destinations to `reached`, or its alternate exchange if none
    /// matches.
    fn route_through_exchange(
        &self,
        exchange: &Exchange,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
        is_local: Option<HasLocalConsumer<'_>>,
        reached: &mut ReachedDestinations,
        scratch: &mut BindingMatchBuffers,
    ) {
        let definition = &exchange.definition;
        reached.used_headers |= reads_headers(exchange);
        if definition.kind == ExchangeKind::FederationUpstream
            && !federation::may_forward_message(&definition.arguments, properties)
        {
            return;
        }

        if let Some(queue) = exchange.retention_queue
            && !(exchange.is_recent_history_exchange() && has_no_store_header(properties))
        {
            reached.retention_queues.push(queue);
        }
        // An ingest rule copies matching messages to an internal queue, from which they are written
        // to a database. It is not a binding, so it does not count as a match below.
        if !self.ingest_rules.is_empty() {
            self.ingest_rules.collect_matching_ingest_queues(
                exchange,
                keys,
                &mut scratch.trie,
                &mut reached.queues,
            );
        }

        let has_match =
            self.add_matching_destinations(exchange, keys, properties, is_local, reached, scratch);

        if !has_match
            && let Some(name) = &exchange.alternate
            && let Some(slot) = self.exchange_names.get(name)
        {
            self.add_reached_node(*slot, reached);
        }
    }

    /// Adds the destinations of the matching bindings to `reached`. Returns whether there were any.
    fn add_matching_destinations(
        &self,
        exchange: &Exchange,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
        is_local: Option<HasLocalConsumer<'_>>,
        reached: &mut ReachedDestinations,
        scratch: &mut BindingMatchBuffers,
    ) -> bool {
        let mut has_match = false;
        if matches!(exchange.index, BindingIndex::Default) {
            for key in keys.iter() {
                if let Some(slot) = self.open_queue_slot(key) {
                    has_match = true;
                    self.add_reached_node(slot, reached);
                }
            }
        } else if let Some(is_local) = is_local
            && let BindingIndex::SingleDestination(single) = &exchange.index
            && exchange.definition.routes_as() == ExchangeKind::LocalRandom
            && let Some(entry) =
                single.choose_local_queue(is_local, self.destination_filter(), &mut scratch.single)
        {
            has_match = true;
            reached.add(entry.node, entry.destination);
        } else {
            let filter = self.destination_filter();
            let index = &exchange.index;
            index.for_each_match(
                keys,
                properties,
                filter,
                scratch,
                |entry: IndexedBinding| {
                    has_match = true;
                    reached.add(entry.node, entry.destination);
                },
            );
        }
        has_match
    }

    fn add_reached_node(&self, slot: usize, reached: &mut ReachedDestinations) {
        if let Some(node) = self.nodes.get(slot) {
            reached.add(slot, node.destination);
        }
    }
}

/// Whether the message has `x-recent-history-no-store` set to true.
fn has_no_store_header(properties: &Properties<'_>) -> bool {
    let mut headers = properties.header_fields();
    headers.any(|(name, value)| name == NO_STORE && matches!(value, Value::Bool(true)))
}

const NO_STORE: &[u8] = b"x-recent-history-no-store";

/// Whether the exchange decides by headers. Besides headers exchanges, federation reads
/// `x-received-from`, and a recent-history exchange reads `x-recent-history-no-store`.
fn reads_headers(exchange: &Exchange) -> bool {
    matches!(exchange.index, BindingIndex::Headers(_))
        || exchange.definition.kind == ExchangeKind::FederationUpstream
        || (exchange.retention_queue.is_some() && exchange.is_recent_history_exchange())
}

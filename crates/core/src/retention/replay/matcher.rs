//! Tests whether a binding that does not exist yet would match a message. It uses a copy of the
//! source exchange with this binding and any others that affect the result.

use menzil_model::fact::{Binding, Destination, ExchangeDefinition, ExchangeKind};
use menzil_model::{ExchangeId, Name, Properties, QueueId, Table};

use crate::topology::{RoutingKeys, Targets, Topology};

/// If the binding's destination is an exchange, this placeholder queue is bound to it to detect a
/// match.
const PLACEHOLDER_QUEUE: QueueId = QueueId(u64::MAX);

/// A private topology for matching messages against one new binding.
#[derive(Debug)]
pub(crate) struct BindingMatcher {
    topology: Topology,
    source: ExchangeDefinition,
    /// A message matches the binding if it is routed to this queue.
    matching_queue: QueueId,
    /// The buffer for the result of routing a message.
    targets: Targets,
}

/// Whether every message matches every binding of an exchange of that kind.
fn routes_to_all_bindings(kind: ExchangeKind) -> bool {
    match kind {
        ExchangeKind::Fanout | ExchangeKind::RecentHistory | ExchangeKind::FederationUpstream => {
            true
        }
        ExchangeKind::Direct
        | ExchangeKind::Delayed
        | ExchangeKind::Topic
        | ExchangeKind::Headers
        | ExchangeKind::ConsistentHash
        | ExchangeKind::ModulusHash
        | ExchangeKind::Random
        | ExchangeKind::LocalRandom => false,
    }
}

/// Whether the exchange's other bindings affect which messages a binding receives.
fn depends_on_other_bindings(kind: ExchangeKind) -> bool {
    match kind {
        ExchangeKind::ConsistentHash
        | ExchangeKind::ModulusHash
        | ExchangeKind::Random
        | ExchangeKind::LocalRandom => true,
        ExchangeKind::Direct
        | ExchangeKind::Delayed
        | ExchangeKind::Topic
        | ExchangeKind::Headers
        | ExchangeKind::Fanout
        | ExchangeKind::FederationUpstream
        | ExchangeKind::RecentHistory => false,
    }
}

impl BindingMatcher {
    /// Builds a matcher for `binding`, or returns `None` if every message matches it. `name_of`
    /// returns the name of a destination.
    pub(crate) fn new(
        topology: &Topology,
        source: &ExchangeDefinition,
        binding: &Binding,
        name_of: impl Fn(Destination) -> Name,
    ) -> Option<Self> {
        if routes_to_all_bindings(source.routes_as()) {
            return None;
        }

        let matching_queue = match binding.destination {
            Destination::Queue(queue) => queue,
            Destination::Exchange(_) => PLACEHOLDER_QUEUE,
        };
        let mut matcher = Self {
            topology: Topology::default(),
            // The source's alternate exchange is not declared in this topology, so no message is
            // routed to it.
            source: topology
                .exchange_with_policies(source.id)
                .unwrap_or_else(|| source.clone()),
            matching_queue,
            targets: Targets::new(),
        };
        matcher.topology.declare_exchange(matcher.source.clone());

        if depends_on_other_bindings(source.routes_as()) {
            // Add the existing bindings in their original order, which can affect the routing.
            let mut existing_bindings: Vec<_> = topology.ranked_bindings_from(source.id).collect();
            existing_bindings.sort_by_key(|(rank, _)| *rank);
            for (_, existing) in existing_bindings {
                matcher.add_binding(existing, &name_of);
            }
        }
        matcher.add_binding(binding, &name_of);

        if let Destination::Exchange(exchange) = binding.destination {
            matcher.bind_placeholder_queue(exchange);
        }
        Some(matcher)
    }

    fn bind_placeholder_queue(&mut self, exchange: ExchangeId) {
        self.topology
            .declare_queue_name(Name::empty(), PLACEHOLDER_QUEUE);
        self.topology.bind(Binding {
            source: exchange,
            destination: Destination::Queue(PLACEHOLDER_QUEUE),
            key: Name::empty(),
            arguments: Table::empty(),
        });
    }

    fn add_binding(&mut self, binding: &Binding, name_of: &impl Fn(Destination) -> Name) {
        let name = name_of(binding.destination);
        match binding.destination {
            Destination::Queue(queue) => self.topology.declare_queue_name(name, queue),
            Destination::Exchange(id) => {
                let fanout = ExchangeDefinition {
                    id,
                    name,
                    kind: ExchangeKind::Fanout,
                    arguments: Table::empty(),
                    ..self.source.clone()
                };
                self.topology.declare_exchange(fanout);
            }
        }
        self.topology.bind(binding.clone());
    }

    /// Whether the binding matches the message.
    pub(crate) fn matches(&mut self, keys: &RoutingKeys<'_>, properties: &Properties<'_>) -> bool {
        let source = self.source.id;
        let _routed = self
            .topology
            .route(source, keys, properties, &mut self.targets);
        self.targets.queues().contains(&self.matching_queue)
    }
}

//! The exchanges, bindings and queue names of one virtual host, and routing through them.
//!
//! The topology holds no messages, consumers or permission rules. Exchanges and queues are nodes of
//! a graph, and bindings are its edges. Nodes and bindings are identified by their slots in slabs.
//! A binding is inactive until its source and its destination are declared, because journal records
//! may refer to objects that are not declared yet. Each exchange keeps its active bindings in an
//! [`index`], which finds the matching ones without scanning the rest.
//!
//! The cost of a removal depends only on what is removed: each binding records its position in the
//! three lists that contain it (the source's, the destination's and the index), and an item that
//! moves into a gap has its position updated. The bindings of a deleted node stop routing at once
//! and are freed incrementally ([`removal`]).

mod binding_slots;
mod canonical;
mod carbon_copy;
mod cow_slab;
mod criteria;
mod dense;
pub mod explain;
pub mod federation;
mod headers;
mod index;
mod ingest_rules;
mod invariants;
mod matching_arguments;
mod node;
mod placement;
mod random;
mod removal;
mod single;
mod slab;
mod sources;
mod subset;
mod trie;
mod view;
mod visited;
mod walk;
mod weight;

#[cfg(test)]
mod tests;

pub(crate) use canonical::{ValueSource, put_canonical_value};
pub use carbon_copy::{RoutingKeys, strip_bcc};
pub(crate) use criteria::EMPTY_MATCHES_ANY;
pub use criteria::{check_binding, check_exchange};
pub(crate) use ingest_rules::{IngestRouteIndex, add_missing_ingest_queues};
pub(crate) use node::only_broker_may_publish;
pub(crate) use trie::{TopicSyntax, Trie, TrieMatchBuffers as TrieScratch};
pub(crate) use view::ExchangeSlot;
pub use view::{BindingView, Bindings, ExchangeView, VIEW_PAGE_SLOTS};
pub(crate) use walk::HasLocalConsumer;
pub use walk::{RouteDependency, Routed, Targets};

use bytes::Bytes;
use menzil_model::fact::{Binding, Destination, ExchangeDefinition};
use menzil_model::table::write_value;
use menzil_model::wire::Writer;
use menzil_model::{ExchangeId, Map, Name, QueueId, Table};

use self::binding_slots::BindingSlots;
use self::cow_slab::{CowSlab, SlabSnapshot};
use self::index::{IndexedBinding, binding_order_matters};
use self::node::{Exchange, NodeRole, TopologyNode};
use self::removal::PendingCleanup;
use self::slab::Slab;

/// The routing graph of one virtual host.
#[derive(Clone, Debug, Default)]
pub struct Topology {
    nodes: Slab<TopologyNode>,
    node_slots: Map<Destination, usize>,
    exchange_names: Map<Name, usize>,
    queue_names: Map<Name, usize>,
    /// Copies of the exchanges' definitions, for snapshots.
    definitions: CowSlab<ExchangeDefinition>,
    bindings: CowSlab<BindingRecord>,
    binding_slots: BindingSlots,
    /// The total size of all binding arguments.
    arguments_bytes: u64,
    /// The total size of all binding keys.
    keys_bytes: u64,
    /// Incremented by every change that may affect a route.
    generation: u64,
    /// The generation of the last change that may have given any queue a new route.
    rerouted_generation: u64,
    /// The number of bindings ever created.
    bindings_created: u64,
    removal: PendingCleanup,
    ingest_rules: IngestRouteIndex,
}

/// A snapshot of all exchanges.
pub(crate) type ExchangesSnapshot = SlabSnapshot<ExchangeDefinition>;

/// A snapshot of all bindings.
#[derive(Clone, Debug)]
pub(crate) struct BindingsSnapshot(SlabSnapshot<BindingRecord>);

impl BindingsSnapshot {
    /// Returns the bindings from `sources` to destinations accepted by `is_wanted`, each with its
    /// position in the order of restoring (see [`Topology::ranked_bindings_from`]).
    pub(crate) fn bindings_between_objects<'a>(
        &'a self,
        sources: &'a Map<ExchangeId, &ExchangeDefinition>,
        is_wanted: impl Fn(&Destination) -> bool + 'a,
    ) -> impl Iterator<Item = (u64, &'a Binding)> {
        self.0.iter().filter_map(move |record| {
            let source = sources.get(&record.binding.source)?;
            let rank = if binding_order_matters(source) {
                record.creation_order
            } else {
                0
            };
            is_wanted(&record.binding.destination).then_some((rank, &record.binding))
        })
    }
}

/// A binding and its positions in the lists that contain it.
#[derive(Clone, Debug)]
struct BindingRecord {
    binding: Binding,
    /// The slot of the source node.
    source: usize,
    /// The slot of the destination node.
    target: usize,
    /// The position in the source's outgoing list.
    outgoing_position: usize,
    /// The position in the destination's incoming list.
    incoming_position: usize,
    /// The position in the source exchange's routing index. `None` until both source and
    /// destination are declared.
    index_position: Option<usize>,
    /// The creation order. Older bindings have lower values.
    creation_order: u64,
}

impl BindingRecord {
    /// Returns the index entry for this binding, given its slot.
    fn index_entry(&self, slot: usize) -> IndexedBinding {
        IndexedBinding {
            binding: slot,
            node: self.target,
            destination: self.binding.destination,
        }
    }
}

impl Topology {
    /// Returns a counter that increases with every change. Cached routes are valid while it is
    /// unchanged.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    pub(crate) fn invalidate_routes(&mut self) {
        self.generation += 1;
    }

    /// Like [`Self::invalidate_routes`], for a change that may give any queue a new route.
    pub(crate) fn reroute_all(&mut self) {
        self.generation += 1;
        self.rerouted_generation = self.generation;
    }

    /// Returns the generation of the last change that may have added a route to this queue. Changes to
    /// other queues and their bindings do not count.
    pub(crate) fn generation_of_routes_to(&self, id: QueueId) -> u64 {
        self.find_node(Destination::Queue(id))
            .map_or(self.generation, |node| node.changed_generation)
            .max(self.rerouted_generation)
    }

    /// Records a change to a queue or exchange, or to the bindings that lead to it.
    fn record_change(&mut self, slot: usize) {
        match self.nodes.get_mut(slot) {
            Some(node) if matches!(node.destination, Destination::Queue(_)) => {
                self.generation += 1;
                node.changed_generation = self.generation;
            }
            _ => self.reroute_all(),
        }
    }
}

/// Declaration, deletion and lookup of exchanges.
impl Topology {
    /// Adds an exchange, unless it already exists. The exchange with the empty name is the default
    /// exchange, which routes to queues by name and has no bindings.
    pub fn declare_exchange(&mut self, definition: ExchangeDefinition) {
        let slot = self.node_slot_or_insert(Destination::Exchange(definition.id));
        let name = definition.name.clone();
        let definition_slot = self.definitions.insert(definition.clone());
        let role = NodeRole::Exchange(Box::new(Exchange::new(definition, definition_slot)));
        if self.declare_node(slot, role) {
            self.exchange_names.insert(name, slot);
        } else {
            self.definitions.remove(definition_slot);
        }
    }

    /// Removes an exchange with the bindings from it and to it.
    pub fn delete_exchange(&mut self, id: ExchangeId) {
        self.delete_node(Destination::Exchange(id));
    }

    /// Sets the alternate exchange from a policy. The exchange's own argument takes precedence.
    pub(crate) fn set_alternate_exchange(&mut self, id: ExchangeId, alternate: Option<Name>) {
        if let Some(exchange) = self.find_exchange_mut(id)
            && exchange.set_alternate_exchange(alternate)
        {
            self.reroute_all();
        }
    }

    /// Enables or disables message retention for an exchange.
    pub(crate) fn set_retention(&mut self, id: ExchangeId, is_enabled: bool) {
        if let Some(exchange) = self.find_exchange_mut(id)
            && exchange.set_retention(is_enabled)
        {
            self.invalidate_routes();
        }
    }

    /// Whether an exchange retains the messages that it routes.
    pub(crate) fn retains_messages(&self, id: ExchangeId) -> bool {
        let node = self.find_node(Destination::Exchange(id));
        let exchange = node.and_then(TopologyNode::exchange);
        exchange.is_some_and(|exchange| exchange.retention_queue.is_some())
    }

    /// Looks up an exchange by name.
    pub fn exchange(&self, name: &[u8]) -> Option<&ExchangeDefinition> {
        let node = self.nodes.get(*self.exchange_names.get(name)?)?;
        node.exchange().map(|exchange| &exchange.definition)
    }

    /// Looks up an exchange by id.
    pub fn exchange_by_id(&self, id: ExchangeId) -> Option<&ExchangeDefinition> {
        let node = self.find_node(Destination::Exchange(id))?;
        node.exchange().map(|exchange| &exchange.definition)
    }

    /// Returns the name of the alternate exchange, as set by an argument or a policy.
    pub fn alternate_of(&self, id: ExchangeId) -> Option<&Name> {
        let node = self.find_node(Destination::Exchange(id))?;
        node.exchange()?.alternate.as_ref()
    }

    /// Returns the number of exchanges.
    pub fn exchange_count(&self) -> usize {
        self.exchange_names.len()
    }

    /// All exchanges.
    pub fn exchanges(&self) -> impl Iterator<Item = &ExchangeDefinition> {
        self.definitions.iter().map(|(_, definition)| definition)
    }

    pub(crate) fn snapshot_exchanges(&self) -> ExchangesSnapshot {
        self.definitions.snapshot()
    }
}

/// Declaration, deletion and lookup of queues.
impl Topology {
    /// Returns the number of named queues.
    pub fn queue_count(&self) -> usize {
        self.queue_names.len()
    }

    /// Returns the name and id of every queue.
    pub fn queues(&self) -> impl Iterator<Item = (&Name, QueueId)> {
        self.queue_names.iter().filter_map(|(name, slot)| {
            match self.nodes.get(*slot)?.destination {
                Destination::Queue(id) => Some((name, id)),
                Destination::Exchange(_) => None,
            }
        })
    }

    /// Adds a queue, unless it already exists.
    pub fn declare_queue_name(&mut self, name: Name, id: QueueId) {
        let slot = self.node_slot_or_insert(Destination::Queue(id));
        if self.declare_node(slot, NodeRole::Queue(name.clone())) {
            self.queue_names.insert(name, slot);
        }
    }

    /// Removes a queue with the bindings to it.
    pub fn delete_queue(&mut self, id: QueueId) {
        self.set_queue_closed(id, false);
        self.delete_node(Destination::Queue(id));
    }

    /// Looks up a queue by name.
    pub fn queue(&self, name: &[u8]) -> Option<QueueId> {
        match self.nodes.get(*self.queue_names.get(name)?)?.destination {
            Destination::Queue(id) => Some(id),
            Destination::Exchange(_) => None,
        }
    }
}

/// Creation, removal and lookup of bindings.
impl Topology {
    /// Adds a binding. Returns false if it already exists, ignoring the order of its arguments. Use
    /// [`check_binding`] to validate it first.
    pub fn bind(&mut self, binding: Binding) -> bool {
        let binding = sort_arguments(binding);
        // A dead binding has a deleted source or destination and awaits cleanup. An identical one
        // is replaced. Otherwise one step of that cleanup runs, so that dead bindings do not pile
        // up.
        match self.binding_slots.find(&self.bindings, &binding) {
            Some(slot) if self.is_binding_dead(slot) => self.remove_binding(slot),
            Some(_) => return false,
            None => self.free_dead_binding(),
        }
        self.arguments_bytes += binding.arguments.as_bytes().len() as u64;
        self.keys_bytes += binding.key.as_bytes().len() as u64;

        let source = self.node_slot_or_insert(Destination::Exchange(binding.source));
        let target = self.node_slot_or_insert(binding.destination);
        self.record_change(target);
        let lookup_key = binding.clone();
        let slot = self.bindings.insert(BindingRecord {
            binding,
            source,
            target,
            // The list positions are set below, once the binding has a slot.
            outgoing_position: 0,
            incoming_position: 0,
            index_position: None,
            creation_order: self.bindings_created,
        });
        self.bindings_created += 1;
        self.binding_slots.insert(&lookup_key, slot);

        self.attach_binding(slot, source, target);
        self.index_binding_if_declared(slot);
        true
    }

    /// Adds a binding to the lists of its source and destination nodes.
    fn attach_binding(&mut self, slot: usize, source: usize, target: usize) {
        if let (Some(node), Some(record)) =
            (self.nodes.get_mut(source), self.bindings.get_mut(slot))
        {
            record.outgoing_position = node.outgoing.push(slot);
        }
        if let (Some(node), Some(record)) =
            (self.nodes.get_mut(target), self.bindings.get_mut(slot))
        {
            record.incoming_position = node.incoming.push(slot);
        }
        self.increment_source_count(source, target);
    }

    /// Removes a binding. Returns false if it did not exist.
    pub fn unbind(&mut self, binding: &Binding) -> bool {
        let Some(slot) = self.binding_slot(binding) else {
            return false;
        };
        self.remove_binding(slot);
        true
    }

    /// Returns the slot of a binding, if it exists and neither its source nor its destination is
    /// deleted.
    fn binding_slot(&self, binding: &Binding) -> Option<usize> {
        let binding = sort_arguments(binding.clone());
        let slot = self.binding_slots.find(&self.bindings, &binding)?;
        (!self.is_binding_dead(slot)).then_some(slot)
    }

    /// Whether the binding exists.
    pub fn has_binding(&self, binding: &Binding) -> bool {
        self.binding_slot(binding).is_some()
    }

    /// Returns the number of bindings from the exchange.
    pub fn count_from(&self, id: ExchangeId) -> usize {
        self.find_node(Destination::Exchange(id))
            .map_or(0, TopologyNode::outgoing_binding_count)
    }

    /// Whether the exchange could route or retain any message.
    pub(crate) fn can_route(&self, id: ExchangeId) -> bool {
        let Some(node) = self.find_node(Destination::Exchange(id)) else {
            return false;
        };
        if node.outgoing_binding_count() > 0 {
            return true;
        }
        node.exchange().is_some_and(|exchange| {
            exchange.alternate.is_some()
                || exchange.retention_queue.is_some()
                || self.ingest_rules.has_rules_for_exchange(exchange)
        })
    }

    /// Returns the total size of all binding keys.
    pub(crate) fn keys_bytes(&self) -> u64 {
        self.keys_bytes
    }

    /// Returns the total size of all binding arguments.
    pub fn arguments_bytes(&self) -> u64 {
        self.arguments_bytes
    }

    /// Whether the exchange is the source of any binding.
    pub fn has_bindings_from(&self, id: ExchangeId) -> bool {
        self.count_from(id) > 0
    }

    /// Returns the bindings from the exchange, each with a rank. For hash and random exchanges, the
    /// rank is the creation order, in which the bindings must be restored. Otherwise it is 0.
    pub fn ranked_bindings_from(&self, id: ExchangeId) -> impl Iterator<Item = (u64, &Binding)> {
        let node = self.find_node(Destination::Exchange(id));
        let exchange = node.and_then(TopologyNode::exchange);
        let is_ordered =
            exchange.is_some_and(|exchange| binding_order_matters(&exchange.definition));
        node.into_iter()
            .flat_map(|node| node.outgoing.iter())
            .filter_map(move |slot| {
                let record = self.bindings.get(slot)?;
                let binding = self.binding_at_slot(slot)?;
                let rank = if is_ordered { record.creation_order } else { 0 };
                Some((rank, binding))
            })
    }

    pub(crate) fn snapshot_bindings(&self) -> BindingsSnapshot {
        BindingsSnapshot(self.bindings.snapshot())
    }

    /// Returns the number of bindings, including those whose source or destination is not declared
    /// yet.
    pub fn binding_count(&self) -> usize {
        self.bindings.len() - self.removal.dead_bindings
    }

    /// Returns the bindings to a queue or exchange.
    pub fn bindings_to(&self, destination: Destination) -> impl Iterator<Item = &Binding> {
        let node = self.find_node(destination);
        node.into_iter()
            .flat_map(|node| node.incoming.iter())
            .filter_map(|slot| self.binding_at_slot(slot))
    }

    /// Returns the binding in a slot, unless its source or destination is deleted.
    fn binding_at_slot(&self, slot: usize) -> Option<&Binding> {
        let record = self.bindings.get(slot)?;
        (!self.is_binding_dead(slot)).then_some(&record.binding)
    }

    /// Adds a binding to its exchange's routing index if both its source and its destination are
    /// declared.
    fn index_binding_if_declared(&mut self, slot: usize) {
        let Some(record) = self.bindings.get_mut(slot) else {
            return;
        };
        let Some(target) = self.nodes.get(record.target) else {
            return;
        };
        if record.index_position.is_some() || !target.is_declared() {
            return;
        }
        let entry = record.index_entry(slot);
        let Some(name) = target.name().cloned() else {
            return;
        };
        let source = self.nodes.get_mut(record.source);
        if let Some(exchange) = source.and_then(TopologyNode::exchange_mut) {
            record.index_position = Some(exchange.index.insert(
                &record.binding,
                entry,
                &name,
                record.creation_order,
            ));
        }
    }
}

/// Nodes of the routing graph, which are queues and exchanges.
impl Topology {
    fn find_node(&self, destination: Destination) -> Option<&TopologyNode> {
        self.nodes.get(*self.node_slots.get(&destination)?)
    }

    fn find_exchange_mut(&mut self, id: ExchangeId) -> Option<&mut Exchange> {
        let slot = *self.node_slots.get(&Destination::Exchange(id))?;
        self.nodes.get_mut(slot)?.exchange_mut()
    }

    /// Returns the slot of a queue's or exchange's node, creating an undeclared node if there is
    /// none.
    fn node_slot_or_insert(&mut self, destination: Destination) -> usize {
        let nodes = &mut self.nodes;
        *self
            .node_slots
            .entry(destination)
            .or_insert_with(|| nodes.insert(TopologyNode::new(destination)))
    }

    /// Declares a node as a queue or exchange, and indexes the bindings that were waiting for it.
    /// Returns false if it was already declared.
    fn declare_node(&mut self, slot: usize, role: NodeRole) -> bool {
        let Some(node) = self.nodes.get_mut(slot) else {
            return false;
        };
        if node.is_declared() {
            return false;
        }
        node.role = role;
        self.record_change(slot);
        for binding in self.binding_slots_of_node(slot) {
            self.index_binding_if_declared(binding);
        }
        true
    }

    /// Returns the slots of the bindings from and to a node.
    fn binding_slots_of_node(&self, slot: usize) -> Vec<usize> {
        self.nodes
            .get(slot)
            .into_iter()
            .flat_map(|node| node.outgoing.iter().chain(node.incoming.iter()))
            .collect()
    }
}

/// Sorts a binding's arguments by name, because RabbitMQ compares them in that order.
pub(crate) fn sort_arguments(binding: Binding) -> Binding {
    let mut fields: Vec<_> = binding.arguments.fields().collect();
    fields.sort_by_key(|(name, _)| *name);
    let mut content = Vec::with_capacity(binding.arguments.as_bytes().len());
    for (name, value) in fields {
        content.put_short_string(name);
        write_value(&mut content, value);
    }
    match Table::new(Bytes::from(content)) {
        Ok(arguments) if arguments != binding.arguments => Binding {
            arguments,
            ..binding
        },
        _ => binding,
    }
}

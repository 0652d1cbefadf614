//! Removal of bindings, queues and exchanges.
//!
//! A node can have any number of bindings, and freeing them all at once would stall the shard.
//! Deletion therefore releases the name and marks the node as undeclared. Its bindings become
//! *dead*: they route nothing and are not listed. Their memory is freed in steps, with a pause after
//! each. Every new binding also frees a dead one, so dead bindings cannot accumulate. The emptied
//! tables of a large node can only be freed as a whole, and go to the I/O driver's [`Disposer`].

use std::collections::VecDeque;

use menzil_model::fact::{Binding, Destination};

use super::Topology;
use super::index::{BindingIndex, DestinationFilter};
use super::node::{NodeRole, TopologyNode};

/// How much one cleanup step may free, in units of [`binding_cleanup_cost`]. It is small in tests,
/// so that they exercise partly finished cleanups.
const CLEANUP_STEP_BUDGET: usize = if cfg!(test) { 3 } else { 250 };

/// The time between two cleanup steps. Nobody waits for them, and without a pause they would take
/// the shard and a processor from clients.
const CLEANUP_PAUSE_MS: u64 = 1;

/// Returns the cost of freeing a binding, in units of up to a microsecond. Long patterns and
/// many arguments cost more, because each word or argument has its own index entry.
fn binding_cleanup_cost(binding: &Binding) -> usize {
    let key = binding.key.as_bytes();
    let arguments = binding.arguments.as_bytes();
    1 + (key.len() + arguments.len()) / BYTES_PER_COST_UNIT
}

/// How much is freed immediately when a queue or exchange is deleted, in units of
/// [`binding_cleanup_cost`].
const DELETE_BUDGET: usize = if cfg!(test) { 2 } else { 16 };

/// How much a new binding frees. It is enough for one dead binding of any size.
const BIND_BUDGET: usize = 1;

/// The number of bindings from which a node's index and lists go to the [`Disposer`].
const DISPOSED_BINDINGS_MIN: usize = if cfg!(test) { 4 } else { 1024 };

/// Drops a structure on another thread.
pub(crate) type Disposer = fn(Box<dyn Send>);

/// The bytes of key or arguments that cost about as much to free as an empty binding.
const BYTES_PER_COST_UNIT: usize = 16;

/// Deleted nodes and bindings that have not been freed yet.
#[derive(Clone, Debug, Default)]
pub(super) struct PendingCleanup {
    /// The slots of the deleted nodes.
    pub(super) deleted_nodes: VecDeque<usize>,
    /// The number of bindings whose source or destination is deleted.
    pub(super) dead_bindings: usize,
    /// The earliest time of the next cleanup step.
    next_step_at: u64,
    disposer: Option<Disposer>,
}

impl PendingCleanup {
    /// Returns the disposer if the node has, or once had, many bindings.
    fn disposer_for(&self, node: &TopologyNode) -> Option<Disposer> {
        let bindings = node.outgoing.capacity().max(node.incoming.capacity());
        self.disposer.filter(|_| bindings >= DISPOSED_BINDINGS_MIN)
    }
}

impl Topology {
    /// Creates an empty topology. Without a disposer, it frees everything itself.
    pub(crate) fn with_disposer(disposer: Option<Disposer>) -> Self {
        let removal = PendingCleanup {
            disposer,
            ..PendingCleanup::default()
        };
        Self {
            removal,
            ..Self::default()
        }
    }

    /// Returns when [`Topology::run_cleanup_if_due`] has work to do.
    #[inline]
    pub(crate) fn cleanup_deadline(&self) -> Option<u64> {
        self.has_pending_cleanup()
            .then_some(self.removal.next_step_at)
    }

    /// Runs one cleanup step, unless the pause after the last one is not over.
    pub(crate) fn run_cleanup_if_due(&mut self, now: u64) {
        if self.cleanup_deadline().is_some_and(|at| at <= now) {
            self.removal.next_step_at = now.saturating_add(CLEANUP_PAUSE_MS);
            self.run_cleanup();
        }
    }

    /// Frees a dead binding, if there is one, to make room for a new binding.
    pub(super) fn free_dead_binding(&mut self) {
        if self.has_pending_cleanup() {
            self.cleanup_with_budget(BIND_BUDGET);
        }
    }

    /// Whether [`Topology::run_cleanup`] has work to do.
    pub fn has_pending_cleanup(&self) -> bool {
        !self.removal.deleted_nodes.is_empty()
    }

    /// Frees a bounded number of deleted nodes and bindings.
    pub fn run_cleanup(&mut self) {
        if let Some(slot) = self.cleanup_with_budget(CLEANUP_STEP_BUDGET) {
            self.bindings.merge_free_memory_near(slot);
        }
    }

    /// Returns the slot of the last binding that it freed.
    fn cleanup_with_budget(&mut self, cost: usize) -> Option<usize> {
        let mut left = cost;
        let mut last = None;
        while left > 0
            && let Some(number) = self.removal.deleted_nodes.front().copied()
        {
            if let Some(binding) = self.nodes.get(number).and_then(TopologyNode::last_binding) {
                let record = self.bindings.get(binding);
                let cost = record.map_or(1, |record| binding_cleanup_cost(&record.binding));
                left = left.saturating_sub(cost);
                self.remove_binding(binding);
                last = Some(binding);
            } else {
                left -= 1;
                self.removal.deleted_nodes.pop_front();
                if let Some(node) = self.nodes.remove(number)
                    && let Some(dispose) = self.removal.disposer_for(&node)
                {
                    dispose(Box::new(node));
                }
            }
        }
        if self.removal.deleted_nodes.is_empty() {
            self.removal.deleted_nodes = VecDeque::new();
        }
        last
    }

    /// Returns the filter that excludes deleted destinations.
    pub(super) fn destination_filter(&self) -> DestinationFilter<'_> {
        if self.has_pending_cleanup() {
            DestinationFilter::declared_destinations_only(&self.nodes)
        } else {
            DestinationFilter::EVERYTHING
        }
    }

    /// Whether the binding's source or destination is deleted.
    pub(super) fn is_binding_dead(&self, number: usize) -> bool {
        let is_gone = |point| self.nodes.get(point).is_some_and(|point| point.is_deleted);
        self.removal.dead_bindings > 0
            && self
                .bindings
                .get(number)
                .is_some_and(|record| is_gone(record.source) || is_gone(record.target))
    }

    pub(super) fn delete_node(&mut self, destination: Destination) {
        let Some(number) = self.node_slots.remove(&destination) else {
            return;
        };
        let Some(point) = self.nodes.get_mut(number) else {
            return;
        };
        self.generation += 1;
        point.is_deleted = true;
        self.removal.dead_bindings += point.outgoing_binding_count();
        let (names, name) = match &point.role {
            NodeRole::Undeclared => (None, None),
            NodeRole::Queue(name) => (Some(&mut self.queue_names), Some(name)),
            NodeRole::Exchange(exchange) => {
                let name = &exchange.definition.name;
                (Some(&mut self.exchange_names), Some(name))
            }
        };
        // A newer queue or exchange may already have the deleted one's name.
        if let (Some(names), Some(name)) = (names, name)
            && names.get(name) == Some(&number)
        {
            names.remove(name);
        }
        let disposer = self.removal.disposer_for(point);
        if let NodeRole::Exchange(exchange) = &mut point.role {
            self.definitions.remove(exchange.definition_slot);
            if let (Some(dispose), BindingIndex::Single(_)) = (disposer, &exchange.index) {
                // Each removal from this index shifts a sorted list. The default exchange's index
                // is empty and ignores removals.
                let index = std::mem::replace(&mut exchange.index, BindingIndex::Default);
                dispose(Box::new(index));
            }
        }
        self.count_incoming_dead_bindings(number);
        self.removal.deleted_nodes.push_back(number);
        // The budget is small, because one command may delete any number of queues and exchanges.
        // One with few bindings is still freed at once.
        self.cleanup_with_budget(DELETE_BUDGET);
    }

    /// Counts the bindings to a deleted queue or exchange as dead: they no longer route, and await
    /// cleanup.
    fn count_incoming_dead_bindings(&mut self, number: usize) {
        let Some(point) = self.nodes.get(number) else {
            return;
        };
        let sources: Vec<(usize, usize)> = self.sources_of(point).collect();
        for (source, count) in sources {
            if let Some(source) = self.nodes.get_mut(source).filter(|point| !point.is_deleted) {
                source.dead_outgoing += count;
                self.removal.dead_bindings += count;
            }
        }
    }

    pub(super) fn remove_binding(&mut self, number: usize) {
        let is_dead = self.is_binding_dead(number);
        let Some(record) = self.bindings.remove(number) else {
            return;
        };
        self.binding_slots.remove(&record.binding, number);
        self.arguments_bytes -= record.binding.arguments.as_bytes().len() as u64;
        let target_is_gone = self
            .nodes
            .get(record.target)
            .is_some_and(|point| point.is_deleted);
        if is_dead {
            self.removal.dead_bindings -= 1;
        } else {
            self.generation += 1;
        }
        if let Some(point) = self.nodes.get_mut(record.source) {
            let moved = point.outgoing.remove(record.outgoing);
            if let Some(moved) = moved.and_then(|moved| self.bindings.get_mut(moved)) {
                moved.outgoing = record.outgoing;
            }
            if target_is_gone && !point.is_deleted {
                point.dead_outgoing -= 1;
            }
            if let Some(position) = record.index
                && let NodeRole::Exchange(exchange) = &mut point.role
                && let Some(moved) =
                    exchange
                        .index
                        .remove(&record.binding, record.index_entry(number), position)
                && let Some(moved) = self.bindings.get_mut(moved.binding)
            {
                moved.index = Some(position);
            }
        }
        if let Some(point) = self.nodes.get_mut(record.target) {
            let moved = point.incoming.remove(record.incoming);
            if let Some(moved) = moved.and_then(|moved| self.bindings.get_mut(moved)) {
                moved.incoming = record.incoming;
            }
            if let Some(sources) = &mut point.sources {
                sources.remove(record.source);
            }
        }
        self.remove_node_if_unused(record.source);
        self.remove_node_if_unused(record.target);
    }

    /// Removes a node that is undeclared and no longer has any bindings.
    fn remove_node_if_unused(&mut self, number: usize) {
        if let Some(point) = self.nodes.get(number)
            && point.is_unused()
        {
            self.node_slots.remove(&point.destination);
            self.nodes.remove(number);
        }
    }
}

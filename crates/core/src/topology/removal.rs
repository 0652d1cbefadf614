//! Removal of bindings, queues and exchanges. A *node* is a queue or an exchange, and a *slot* is
//! the index of a node or a binding in the topology's tables.
//!
//! A node can have any number of bindings, and freeing them all at once would stall the shard, the
//! state machine that executes all commands of the virtual host. Deletion therefore releases the
//! name and marks the node as deleted. Its bindings become *dead*: they route nothing and are not
//! listed. Their memory is freed in steps, with a pause after each. Every new binding also frees a
//! dead one, so dead bindings cannot accumulate. The emptied tables of a large node can only be
//! freed as a whole, so they go to a [`Disposer`], which drops them on another thread.

use std::collections::VecDeque;

use menzil_model::fact::{Binding, Destination};
use menzil_model::{Map, Name, QueueId};

use super::index::{BindingIndex, DestinationFilter};
use super::node::{NodeRole, TopologyNode};
use super::{BindingRecord, Topology};

/// How much one cleanup step may free, in units of [`binding_cleanup_cost`]. It is small in tests,
/// so that they exercise partly finished cleanups.
const CLEANUP_STEP_BUDGET: usize = if cfg!(test) { 3 } else { 250 };

/// The time between two cleanup steps. No request waits for the cleanup, and without a pause it
/// would compete with clients for the shard and the processor.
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

/// The cleanup budget that each new binding spends. It frees one dead binding of any size.
const BIND_BUDGET: usize = 1;

/// A node's index and lists go to the [`Disposer`] if it has room for at least this many bindings.
const DISPOSED_BINDINGS_MIN: usize = if cfg!(test) { 4 } else { 1024 };

/// Drops a structure on another thread.
pub(crate) type Disposer = fn(Box<dyn Send>);

/// The bytes of key or arguments that cost about as much to free as an empty binding.
const BYTES_PER_COST_UNIT: usize = 16;

/// Removes the name of the node in `slot`, unless a newer queue or exchange already has that name.
fn release_name(names: &mut Map<Name, usize>, name: &Name, slot: usize) {
    if names.get(name) == Some(&slot) {
        names.remove(name);
    }
}

/// Deleted nodes and bindings that have not been freed yet.
#[derive(Clone, Debug, Default)]
pub(super) struct PendingCleanup {
    /// The slots of the deleted nodes.
    pub(super) deleted_nodes: VecDeque<usize>,
    /// The number of bindings whose source or destination is deleted.
    pub(super) dead_bindings: usize,
    /// The number of queues that are closed, but not deleted yet.
    pub(super) closed_queues: usize,
    /// The earliest time of the next cleanup step.
    next_step_at: u64,
    disposer: Option<Disposer>,
}

impl PendingCleanup {
    /// Returns the disposer if the node has, or once had, many bindings.
    fn disposer_for(&self, node: &TopologyNode) -> Option<Disposer> {
        let bindings = node.outgoing.capacity().max(node.incoming.capacity());
        if bindings >= DISPOSED_BINDINGS_MIN {
            self.disposer
        } else {
            None
        }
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
            // Have the allocator merge the freed memory now, instead of in one long pause later.
            self.bindings.merge_free_memory_near(slot);
        }
    }

    /// Frees deleted nodes and their bindings until the budget is spent. Returns the slot of the
    /// last binding that was freed.
    fn cleanup_with_budget(&mut self, budget: usize) -> Option<usize> {
        let mut remaining = budget;
        let mut last_freed_slot = None;
        while remaining > 0
            && let Some(slot) = self.removal.deleted_nodes.front().copied()
        {
            if let Some(binding) = self.nodes.get(slot).and_then(TopologyNode::last_binding) {
                let record = self.bindings.get(binding);
                let cost = record.map_or(1, |record| binding_cleanup_cost(&record.binding));
                remaining = remaining.saturating_sub(cost);
                self.remove_binding(binding);
                last_freed_slot = Some(binding);
            } else {
                remaining -= 1;
                self.removal.deleted_nodes.pop_front();
                if let Some(node) = self.nodes.remove(slot)
                    && let Some(dispose) = self.removal.disposer_for(&node)
                {
                    dispose(Box::new(node));
                }
            }
        }
        if self.removal.deleted_nodes.is_empty() {
            // Release the capacity of the empty list.
            self.removal.deleted_nodes = VecDeque::new();
        }
        last_freed_slot
    }

    /// Closes or reopens a queue. A closed queue keeps its name and bindings, but routing treats it as deleted.
    pub(crate) fn set_queue_closed(&mut self, id: QueueId, is_closed: bool) {
        let Some(&slot) = self.node_slots.get(&Destination::Queue(id)) else {
            return;
        };
        if let Some(node) = self.nodes.get_mut(slot)
            && node.is_closed != is_closed
        {
            node.is_closed = is_closed;
            if is_closed {
                self.removal.closed_queues += 1;
            } else {
                self.removal.closed_queues -= 1;
            }
            self.record_change(slot);
        }
    }

    /// Returns the slot of the named queue, unless it is closed.
    #[inline]
    pub(super) fn open_queue_slot(&self, name: &[u8]) -> Option<usize> {
        let slot = *self.queue_names.get(name)?;
        self.destination_filter()
            .accepts_destination(slot)
            .then_some(slot)
    }

    /// Returns the filter that excludes deleted and closed destinations.
    pub(super) fn destination_filter(&self) -> DestinationFilter<'_> {
        if self.has_pending_cleanup() || self.removal.closed_queues > 0 {
            DestinationFilter::open_destinations_only(&self.nodes)
        } else {
            DestinationFilter::ACCEPT_ALL
        }
    }

    /// Whether the binding's source or destination is deleted.
    pub(super) fn is_binding_dead(&self, slot: usize) -> bool {
        let is_deleted = |node_slot| {
            self.nodes
                .get(node_slot)
                .is_some_and(|node| node.is_deleted)
        };
        self.removal.dead_bindings > 0
            && self
                .bindings
                .get(slot)
                .is_some_and(|record| is_deleted(record.source) || is_deleted(record.target))
    }

    /// Marks a queue or exchange as deleted, releases its name and starts to free its bindings.
    pub(super) fn delete_node(&mut self, destination: Destination) {
        let Some(slot) = self.node_slots.remove(&destination) else {
            return;
        };
        self.record_change(slot);
        let Some(node) = self.nodes.get_mut(slot) else {
            return;
        };
        node.is_deleted = true;
        self.removal.dead_bindings += node.outgoing_binding_count();

        match &node.role {
            NodeRole::Undeclared => {}
            NodeRole::Queue(name) => release_name(&mut self.queue_names, name, slot),
            NodeRole::Exchange(exchange) => {
                release_name(&mut self.exchange_names, &exchange.definition.name, slot);
            }
        }

        let disposer = self.removal.disposer_for(node);
        if let NodeRole::Exchange(exchange) = &mut node.role {
            self.definitions.remove(exchange.definition_slot);
            if let (Some(dispose), BindingIndex::SingleDestination(_)) = (disposer, &exchange.index)
            {
                // Each removal from the index of a hash or random exchange shifts a sorted list, so
                // a large one is dropped whole. `BindingIndex::Default` takes its place because it
                // is empty and ignores the later removals.
                let index = std::mem::replace(&mut exchange.index, BindingIndex::Default);
                dispose(Box::new(index));
            }
        }

        self.count_incoming_dead_bindings(slot);
        self.removal.deleted_nodes.push_back(slot);
        // The budget is small, because one command may delete any number of queues and exchanges. A
        // node with few bindings is still freed at once.
        self.cleanup_with_budget(DELETE_BUDGET);
    }

    /// Counts the bindings to a deleted queue or exchange as dead: they no longer route, and await
    /// cleanup.
    fn count_incoming_dead_bindings(&mut self, slot: usize) {
        let Some(node) = self.nodes.get(slot) else {
            return;
        };
        let sources: Vec<(usize, usize)> = self.sources_of(node).collect();
        for (source, count) in sources {
            if let Some(source) = self.nodes.get_mut(source).filter(|node| !node.is_deleted) {
                source.dead_outgoing += count;
                self.removal.dead_bindings += count;
            }
        }
    }

    pub(super) fn remove_binding(&mut self, slot: usize) {
        let is_dead = self.is_binding_dead(slot);
        let Some(record) = self.bindings.remove(slot) else {
            return;
        };
        self.binding_slots.remove(&record.binding, slot);
        self.arguments_bytes -= record.binding.arguments.as_bytes().len() as u64;
        self.keys_bytes -= record.binding.key.as_bytes().len() as u64;
        if is_dead {
            self.removal.dead_bindings -= 1;
        } else {
            self.record_change(record.target);
        }

        self.detach_from_source(&record, slot);
        self.detach_from_target(&record);
        self.remove_node_if_unused(record.source);
        self.remove_node_if_unused(record.target);
    }

    /// Removes a binding from its source's list and index. The bindings that move into the gaps get
    /// their new positions.
    fn detach_from_source(&mut self, record: &BindingRecord, slot: usize) {
        let is_target_deleted = self
            .nodes
            .get(record.target)
            .is_some_and(|node| node.is_deleted);
        if let Some(node) = self.nodes.get_mut(record.source) {
            let moved = node.outgoing.remove(record.outgoing_position);
            if let Some(moved) = moved.and_then(|moved| self.bindings.get_mut(moved)) {
                moved.outgoing_position = record.outgoing_position;
            }
            if is_target_deleted && !node.is_deleted {
                node.dead_outgoing -= 1;
            }
            if let Some(position) = record.index_position
                && let NodeRole::Exchange(exchange) = &mut node.role
            {
                let entry = record.index_entry(slot);
                let moved = exchange.index.remove(&record.binding, entry, position);
                if let Some(moved) = moved.and_then(|moved| self.bindings.get_mut(moved.binding)) {
                    moved.index_position = Some(position);
                }
            }
        }
    }

    /// Removes a binding from the incoming list and the source counts of its target (its
    /// destination).
    fn detach_from_target(&mut self, record: &BindingRecord) {
        if let Some(node) = self.nodes.get_mut(record.target) {
            let moved = node.incoming.remove(record.incoming_position);
            if let Some(moved) = moved.and_then(|moved| self.bindings.get_mut(moved)) {
                moved.incoming_position = record.incoming_position;
            }
            if let Some(sources) = &mut node.source_counts {
                sources.remove(record.source);
            }
        }
    }

    /// Removes a node that is undeclared and no longer has any bindings.
    fn remove_node_if_unused(&mut self, slot: usize) {
        if let Some(node) = self.nodes.get(slot)
            && node.is_unused()
        {
            self.node_slots.remove(&node.destination);
            self.nodes.remove(slot);
        }
    }
}

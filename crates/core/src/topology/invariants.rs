//! Checks that the topology's lists, name maps and indexes agree with its bindings.
//!
//! A *dead* binding has a deleted source or destination, and has not been freed yet. Each assertion
//! message states the condition that must hold, or describes its violation.

use menzil_model::Set;
use menzil_model::fact::{Binding, Destination};

use super::index::IndexedBinding;
use super::node::{NodeRole, TopologyNode};
use super::{BindingRecord, Topology};

impl Topology {
    /// Checks the topology's internal consistency, for tests and simulation.
    ///
    /// # Panics
    /// If lists, names, indexes and bindings disagree.
    pub fn check_invariants(&self) {
        assert_eq!(
            self.node_slots.len() + self.removal.deleted_nodes.len(),
            self.nodes.len(),
            "each node has an id or is deleted"
        );
        assert_eq!(
            self.binding_slots.len(),
            self.bindings.len(),
            "each binding is found"
        );

        let closed = self.nodes.iter().filter(|(_, node)| node.is_closed);
        assert_eq!(closed.count(), self.removal.closed_queues);

        self.check_nodes();
        self.check_bindings();
        self.check_names();
    }

    fn check_nodes(&self) {
        let deleted: Set<usize> = self.removal.deleted_nodes.iter().copied().collect();
        let mut outgoing = 0;
        let mut incoming = 0;
        let mut exchanges = 0;
        for (slot, node) in self.nodes.iter() {
            assert!(!node.is_unused(), "an unused node was not removed");
            assert_eq!(deleted.contains(&slot), node.is_deleted);
            if !node.is_deleted {
                assert_eq!(self.node_slots.get(&node.destination), Some(&slot));
                let dead = node
                    .outgoing
                    .iter()
                    .filter(|binding| self.is_binding_dead(*binding));
                assert_eq!(
                    dead.count(),
                    node.dead_outgoing,
                    "dead bindings are counted"
                );
            }
            outgoing += node.outgoing.len();
            incoming += node.incoming.len();
            if let Some(sources) = &node.source_counts {
                assert_eq!(**sources, self.count_sources(node), "sources are counted");
            }
            if let Some(exchange) = node.exchange() {
                exchanges += 1;
                let copy = self.definitions.get(exchange.definition_slot);
                assert_eq!(copy, Some(&exchange.definition), "a definition has a copy");
                exchange.index.check_invariants(&self.active_bindings(node));
            }
        }
        assert_eq!(exchanges, self.definitions.len(), "no copy is left over");
        assert_eq!(outgoing, self.bindings.len(), "each binding begins once");
        assert_eq!(incoming, self.bindings.len(), "each binding ends once");
    }

    fn check_bindings(&self) {
        let dead = self
            .bindings
            .iter()
            .filter(|(binding, _)| self.is_binding_dead(*binding));
        assert_eq!(
            dead.count(),
            self.removal.dead_bindings,
            "dead bindings are counted"
        );
        for (slot, record) in self.bindings.iter() {
            self.check_binding_record(slot, record);
        }
    }

    fn check_names(&self) {
        for (name, slot) in &self.queue_names {
            let role = self.nodes.get(*slot).map(|node| &node.role);
            assert!(matches!(role, Some(NodeRole::Queue(declared)) if declared == name));
        }
        for (name, slot) in &self.exchange_names {
            let exchange = self.nodes.get(*slot).and_then(TopologyNode::exchange);
            assert!(exchange.is_some_and(|exchange| exchange.definition.name == *name));
        }
    }

    /// Returns a node's indexed bindings, each with its index entry and its position in the index.
    fn active_bindings(&self, node: &TopologyNode) -> Vec<(&Binding, IndexedBinding, usize)> {
        node.outgoing
            .iter()
            .filter_map(|slot| {
                let record = self.bindings.get(slot)?;
                Some((
                    &record.binding,
                    record.index_entry(slot),
                    record.index_position?,
                ))
            })
            .collect()
    }

    fn check_binding_record(&self, slot: usize, record: &BindingRecord) {
        let found = self.binding_slots.find(&self.bindings, &record.binding);
        assert_eq!(found, Some(slot));
        let source = self.nodes.get(record.source);
        let target = self.nodes.get(record.target);
        let (Some(source), Some(target)) = (source, target) else {
            panic!("a binding has two ends");
        };
        assert_eq!(
            source.destination,
            Destination::Exchange(record.binding.source)
        );
        assert_eq!(target.destination, record.binding.destination);
        assert_eq!(source.outgoing.get(record.outgoing_position), Some(slot));
        assert_eq!(target.incoming.get(record.incoming_position), Some(slot));
        assert!(
            self.is_binding_dead(slot)
                || record.index_position.is_some()
                    == (source.is_declared() && target.is_declared()),
            "a binding acts once both ends are declared"
        );
    }
}

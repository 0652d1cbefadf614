//! Checks that the topology's lists, name maps and indexes agree with its bindings.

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
            "each point has an id or is gone"
        );
        assert_eq!(
            self.binding_slots.len(),
            self.bindings.len(),
            "each binding is found"
        );
        let gone: Set<usize> = self.removal.deleted_nodes.iter().copied().collect();
        let mut outgoing = 0;
        let mut incoming = 0;
        let mut exchanges = 0;
        for (number, point) in self.nodes.iter() {
            assert!(!point.is_unused(), "a point serves nothing");
            assert_eq!(gone.contains(&number), point.is_deleted);
            if !point.is_deleted {
                assert_eq!(self.node_slots.get(&point.destination), Some(&number));
                let dead = point.outgoing.iter().filter(|n| self.is_binding_dead(*n));
                assert_eq!(dead.count(), point.dead_outgoing, "the dead are counted");
            }
            outgoing += point.outgoing.len();
            incoming += point.incoming.len();
            if let Some(sources) = &point.sources {
                assert_eq!(**sources, self.count_sources(point), "sources are counted");
            }
            if let Some(exchange) = point.exchange() {
                exchanges += 1;
                let copy = self.definitions.get(exchange.definition_slot);
                assert_eq!(copy, Some(&exchange.definition), "a definition has a copy");
                exchange
                    .index
                    .check_invariants(&self.active_bindings(point));
            }
        }
        assert_eq!(exchanges, self.definitions.len(), "no copy is left over");
        assert_eq!(outgoing, self.bindings.len(), "each binding begins once");
        assert_eq!(incoming, self.bindings.len(), "each binding ends once");
        let dead = self
            .bindings
            .iter()
            .filter(|(n, _)| self.is_binding_dead(*n));
        assert_eq!(
            dead.count(),
            self.removal.dead_bindings,
            "the dead are counted"
        );
        for (number, record) in self.bindings.iter() {
            self.check_binding_record(number, record);
        }
        for (name, number) in &self.queue_names {
            let role = self.nodes.get(*number).map(|point| &point.role);
            assert!(matches!(role, Some(NodeRole::Queue(its)) if its == name));
        }
        for (name, number) in &self.exchange_names {
            let exchange = self.nodes.get(*number).and_then(TopologyNode::exchange);
            assert!(exchange.is_some_and(|exchange| exchange.definition.name == *name));
        }
    }

    fn active_bindings(&self, point: &TopologyNode) -> Vec<(&Binding, IndexedBinding, usize)> {
        point
            .outgoing
            .iter()
            .filter_map(|number| {
                let record = self.bindings.get(number)?;
                Some((&record.binding, record.index_entry(number), record.index?))
            })
            .collect()
    }

    fn check_binding_record(&self, number: usize, record: &BindingRecord) {
        let found = self.binding_slots.find(&self.bindings, &record.binding);
        assert_eq!(found, Some(number));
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
        assert_eq!(source.outgoing.get(record.outgoing), Some(number));
        assert_eq!(target.incoming.get(record.incoming), Some(number));
        assert!(
            self.is_binding_dead(number)
                || record.index.is_some() == (source.is_declared() && target.is_declared()),
            "a binding acts once both ends are declared"
        );
    }
}

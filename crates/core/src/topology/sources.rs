//! The exchanges from which a queue or exchange has bindings.
//!
//! When a queue or exchange (a *node*) is deleted, the binding count of each of these *sources*
//! must be updated at once. A node with many incoming bindings therefore counts them by source, so
//! that its deletion does not visit every binding.

use menzil_model::fact::Destination;
use menzil_model::{ExchangeId, Map};

use super::Topology;
use super::node::TopologyNode;

/// A node counts its incoming bindings by source once it has this many.
const COUNTED_BINDINGS_MIN: usize = if cfg!(test) { 3 } else { 256 };

/// Numbers of bindings, by the slot of their source. No count is zero.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SourceCounts(Map<usize, usize>);

impl SourceCounts {
    fn add(&mut self, source: usize) {
        *self.0.entry(source).or_default() += 1;
    }

    pub(super) fn remove(&mut self, source: usize) {
        if let Some(count) = self.0.get_mut(&source) {
            *count -= 1;
            if *count == 0 {
                self.0.remove(&source);
            }
        }
    }
}

impl Topology {
    /// Returns the auto-delete exchanges that have bindings to `destination`, each with a count of
    /// bindings. An exchange may appear more than once, and the caller must then add up its counts.
    pub(crate) fn auto_delete_sources(
        &self,
        destination: Destination,
    ) -> impl Iterator<Item = (ExchangeId, usize)> {
        self.find_node(destination)
            .into_iter()
            .flat_map(|node| self.sources_of(node))
            .filter_map(|(source, count)| {
                let definition = &self.nodes.get(source)?.exchange()?.definition;
                definition.auto_delete.then_some((definition.id, count))
            })
    }

    /// Returns the slots of a node's sources, including deleted ones, each with a count of
    /// bindings. A source may appear more than once.
    pub(super) fn sources_of<'a>(
        &'a self,
        node: &'a TopologyNode,
    ) -> impl Iterator<Item = (usize, usize)> {
        let counted = node
            .source_counts
            .iter()
            .flat_map(|counts| &counts.0)
            .map(|(source, count)| (*source, *count));

        // A node without counts reports each of its bindings separately.
        let uncounted = if node.source_counts.is_some() {
            0
        } else {
            node.incoming.len()
        };
        let listed = self
            .incoming_source_slots(node)
            .take(uncounted)
            .map(|source| (source, 1));
        counted.chain(listed)
    }

    /// Counts a binding that was just added to the incoming list of the node in slot `target`.
    pub(super) fn increment_source_count(&mut self, source: usize, target: usize) {
        let Some(node) = self.nodes.get_mut(target) else {
            return;
        };
        if let Some(counts) = &mut node.source_counts {
            counts.add(source);
        } else if node.incoming.len() >= COUNTED_BINDINGS_MIN {
            // The node has reached the threshold, so count all its bindings for the first time.
            let counts = self.nodes.get(target).map(|node| self.count_sources(node));
            if let Some(node) = self.nodes.get_mut(target) {
                node.source_counts = counts.map(Box::new);
            }
        }
    }

    pub(super) fn count_sources(&self, node: &TopologyNode) -> SourceCounts {
        let mut counts = SourceCounts::default();
        for source in self.incoming_source_slots(node) {
            counts.add(source);
        }
        counts
    }

    /// Iterates over the source slot of each incoming binding.
    fn incoming_source_slots<'a>(&'a self, node: &'a TopologyNode) -> impl Iterator<Item = usize> {
        node.incoming
            .iter()
            .filter_map(|binding| Some(self.bindings.get(binding)?.source))
    }
}

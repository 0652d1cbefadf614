//! Inexpensive routing dry runs, for management views that are refreshed often.

use menzil_model::{Name, Properties};

use super::super::index::{BindingIndex, BindingMatchBuffers, IndexedBinding};
use super::super::node::TopologyNode;
use super::super::{BindingView, RoutingKeys, Targets, Topology};
use super::Miss;
use super::words::{self, ComparisonBudget};

/// The result of a routing dry run for a message without headers.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Probe {
    /// Whether the message reaches a queue.
    pub is_routed: bool,
    /// The last exchange visited.
    pub last: Name,
    /// The last exchange visited that is not an alternate exchange.
    pub last_bound: Name,
}

impl Topology {
    /// Simulates routing a message with this routing key. The result leaves out queues and
    /// exchanges whose names start with `ignored`.
    pub fn probe(&self, exchange: &Name, key: &Name, ignored: Option<&str>) -> Option<Probe> {
        let mut targets = Targets::new();
        let from = self.exchange(exchange.as_bytes())?.id;
        let keys = RoutingKeys::one(key.as_bytes());
        let _routed = self.route(from, &keys, &Properties::default(), &mut targets);
        let counts = |name: &Name| {
            ignored.is_none_or(|prefix| !name.as_bytes().starts_with(prefix.as_bytes()))
        };
        let is_routed = targets.queues().iter().any(|id| {
            let point = self.find_node(menzil_model::fact::Destination::Queue(*id));
            id.is_backlog() || point.and_then(TopologyNode::name).is_some_and(counts)
        });
        let mut probe = Probe {
            is_routed,
            last: exchange.clone(),
            last_bound: exchange.clone(),
        };
        let mut alternates = menzil_model::Set::default();
        let passed = targets
            .visited_exchanges()
            .iter()
            .filter_map(|number| self.nodes.get(*number)?.exchange());
        for passed in passed.filter(|passed| counts(&passed.definition.name)) {
            probe.last = passed.definition.name.clone();
            if !alternates.contains(&probe.last) {
                probe.last_bound = probe.last.clone();
            }
            alternates.extend(passed.alternate.clone());
        }
        Some(probe)
    }

    /// Returns the first `count` bindings that match a routing key, from all direct and topic
    /// exchanges on its route.
    #[doc(hidden)]
    pub fn matching_bindings(&self, exchange: &Name, key: &Name, count: usize) -> Vec<BindingView> {
        let keys = RoutingKeys::one(key.as_bytes());
        let properties = Properties::default();
        let mut targets = Targets::new();
        let mut scratch = BindingMatchBuffers::default();
        let mut found = Vec::new();
        if let Some(from) = self.exchange(exchange.as_bytes()) {
            let _routed = self.route(from.id, &keys, &properties, &mut targets);
        }
        let passed = targets.visited_exchanges().iter();
        for passed in passed.filter_map(|number| self.nodes.get(*number)?.exchange()) {
            if matches!(
                passed.index,
                BindingIndex::Direct(_) | BindingIndex::Topic(_)
            ) {
                let add = |end: IndexedBinding| found.push(end.binding);
                passed.index.for_each_match(
                    &keys,
                    &properties,
                    self.destination_filter(),
                    &mut scratch,
                    add,
                );
            }
        }
        let views = found.into_iter().filter_map(|one| self.binding_view(one));
        views.take(count).collect()
    }
}

/// Finds the binding key that comes closest to matching a routing key. All searches share one
/// budget of comparisons, and find nothing once it is exhausted.
#[derive(Debug)]
pub struct NearestSearch(ComparisonBudget);

impl Default for NearestSearch {
    fn default() -> Self {
        Self(ComparisonBudget(500_000))
    }
}

impl NearestSearch {
    /// Returns the index of the closest non-matching binding key, and how `key` differs from it.
    pub fn find<'a>(
        &mut self,
        key: &Name,
        binding_keys: impl Iterator<Item = &'a Name>,
        is_topic: bool,
    ) -> Option<(usize, Miss)> {
        let mut nearest: Option<(u32, usize, Miss)> = None;
        for (index, pattern) in binding_keys.enumerate() {
            if !self.0.spend(1) {
                break;
            }
            if let Some((cost, miss)) =
                words::find_near_miss(pattern.as_bytes(), key.as_bytes(), is_topic, &mut self.0)
                && nearest.as_ref().is_none_or(|(least, ..)| cost < *least)
            {
                nearest = Some((cost, index, miss));
            }
        }
        nearest.map(|(_, index, miss)| (index, miss))
    }
}

//! Inexpensive routing dry runs, for management views that are refreshed often.

use menzil_model::{Name, Properties};

use super::super::index::{BindingIndex, BindingMatchBuffers, IndexedBinding};
use super::super::node::TopologyNode;
use super::super::{BindingView, RoutingKeys, Targets, Topology};
use super::Miss;
use super::words::{self, ComparisonBudget};

/// The number of word or letter comparisons that one [`NearestSearch`] may make.
const NEAREST_COMPARISONS_MAX: u64 = 500_000;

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
    /// exchanges whose names start with `ignored_prefix`. Returns `None` if the exchange does not
    /// exist.
    pub fn probe(
        &self,
        exchange: &Name,
        key: &Name,
        ignored_prefix: Option<&str>,
    ) -> Option<Probe> {
        let mut targets = Targets::new();
        let from = self.exchange(exchange.as_bytes())?.id;
        let keys = RoutingKeys::one(key.as_bytes());
        let _routed = self.route(from, &keys, &Properties::default(), &mut targets);

        let is_included = |name: &Name| {
            ignored_prefix.is_none_or(|prefix| !name.as_bytes().starts_with(prefix.as_bytes()))
        };
        let is_routed = targets.queues().iter().any(|id| {
            let node = self.find_node(menzil_model::fact::Destination::Queue(*id));
            // A backlog is an internal queue that feeds a database. It has no name, but counts as a
            // destination.
            id.is_backlog() || node.and_then(TopologyNode::name).is_some_and(is_included)
        });

        let mut probe = Probe {
            is_routed,
            last: exchange.clone(),
            last_bound: exchange.clone(),
        };
        let mut alternates = menzil_model::Set::default();
        let visited_exchanges = targets
            .visited_exchanges()
            .iter()
            .filter_map(|slot| self.nodes.get(*slot)?.exchange());
        for visited in visited_exchanges.filter(|visited| is_included(&visited.definition.name)) {
            probe.last = visited.definition.name.clone();
            if !alternates.contains(&probe.last) {
                probe.last_bound = probe.last.clone();
            }
            alternates.extend(visited.alternate.clone());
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
        let mut binding_slots = Vec::new();
        // The message is routed only to learn which exchanges it visits.
        if let Some(from) = self.exchange(exchange.as_bytes()) {
            let _routed = self.route(from.id, &keys, &properties, &mut targets);
        }

        for slot in targets.visited_exchanges() {
            let Some(visited) = self.nodes.get(*slot).and_then(TopologyNode::exchange) else {
                continue;
            };
            if matches!(
                visited.index,
                BindingIndex::Direct(_) | BindingIndex::Topic(_)
            ) {
                let add = |entry: IndexedBinding| binding_slots.push(entry.binding);
                visited.index.for_each_match(
                    &keys,
                    &properties,
                    self.destination_filter(),
                    &mut scratch,
                    add,
                );
            }
        }
        binding_slots
            .into_iter()
            .filter_map(|slot| self.binding_view(slot))
            .take(count)
            .collect()
    }
}

/// Finds the binding key that comes closest to matching a routing key. All searches share one
/// budget of comparisons, and find nothing once it is exhausted.
#[derive(Debug)]
pub struct NearestSearch(ComparisonBudget);

impl Default for NearestSearch {
    fn default() -> Self {
        Self(ComparisonBudget(NEAREST_COMPARISONS_MAX))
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
        let Self(budget) = self;
        let mut nearest = None;
        let mut lowest_cost = u32::MAX;
        for (index, pattern) in binding_keys.enumerate() {
            if !budget.spend(1) {
                break;
            }
            if let Some((cost, miss)) =
                words::find_near_miss(pattern.as_bytes(), key.as_bytes(), is_topic, budget)
                && cost < lowest_cost
            {
                lowest_cost = cost;
                nearest = Some((index, miss));
            }
        }
        nearest
    }
}

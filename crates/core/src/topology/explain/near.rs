//! Searches an exchange for near misses: bindings that almost match a message.
//!
//! The topology may be behind a lock, so the bindings are copied in small batches (slices) and
//! compared with the message between the reads. The default exchange has an *implicit binding* for
//! each queue, whose key is the queue's name. A *slot* is the index of a binding or a queue in the
//! topology's tables.

use menzil_model::fact::Destination;
use menzil_model::{ExchangeId, Name, Properties, Table};

use super::super::Topology;
use super::super::carbon_copy::RoutingKeys;
use super::super::criteria::{HeaderCriteria, empty_string_matches_any};
use super::super::index::{BindingIndex, IndexedBinding};
use super::super::node::{Exchange, NodeRole};
use super::trace::implicit_binding;
use super::words::{self, ComparisonBudget};
use super::{MatchedBinding, Miss, NEAR_MISSES_MAX, Near, SLICE_ITEMS, TopologyReader, headers};

/// A search among the bindings that an exchange had when the route was traced.
pub(super) struct NearMissSearch {
    source: ExchangeId,
    comparison: Comparison,
    /// The length of the exchange's list of bindings or, for the default exchange, of the table of
    /// nodes.
    position_count: usize,
    /// The number of bindings that had been created when the route was traced. Later bindings are
    /// skipped, because the trace cannot tell whether they match.
    bindings_created: u64,
}

/// What is compared with the message.
#[derive(Clone, Copy)]
enum Comparison {
    QueueNames,
    BindingKeys { is_topic: bool },
    Headers { empty_matches_any: bool },
}

/// A copy of a binding. An implicit binding has the slot and the name of its queue.
struct Candidate {
    slot: usize,
    key: Name,
    arguments: Table,
}

/// A candidate that almost matches. A lower cost is closer.
struct NearCandidate {
    cost: u32,
    candidate: Candidate,
    misses: Vec<Miss>,
}

impl NearMissSearch {
    /// Prepares the search of an exchange. Returns `None` if its type has no near misses.
    pub(super) fn for_exchange(topology: &Topology, exchange: &Exchange) -> Option<Self> {
        let source = exchange.definition.id;
        let node = topology.find_node(Destination::Exchange(source))?;
        let mut position_count = node.outgoing.len();
        let comparison = match exchange.index {
            BindingIndex::Default => {
                position_count = topology.nodes.slot_upper_bound();
                Comparison::QueueNames
            }
            BindingIndex::Direct(_) => Comparison::BindingKeys { is_topic: false },
            BindingIndex::Topic(_) => Comparison::BindingKeys { is_topic: true },
            BindingIndex::Headers(_) => Comparison::Headers {
                empty_matches_any: empty_string_matches_any(&exchange.definition_with_policies()),
            },
            BindingIndex::Fanout(_) | BindingIndex::SingleDestination(_) => return None,
        };
        Some(Self {
            source,
            comparison,
            position_count,
            bindings_created: topology.bindings_created,
        })
    }

    /// Returns the bindings that almost match, closest first. `matched` is sorted by slot.
    pub(super) fn run(
        &self,
        reader: &impl TopologyReader,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
        matched: &[IndexedBinding],
        budget: &mut ComparisonBudget,
    ) -> Vec<Near> {
        let mut near: Vec<NearCandidate> = Vec::new();
        for from in (0..self.position_count).step_by(SLICE_ITEMS) {
            if budget.is_exhausted() {
                break;
            }
            for candidate in reader.read(|topology| self.copy_slice(topology, from)) {
                let has_matched = matched
                    .binary_search_by_key(&candidate.slot, |entry| entry.binding)
                    .is_ok();
                if !has_matched
                    && let Some((cost, misses)) = self.compare(&candidate, keys, properties, budget)
                {
                    near.push(NearCandidate {
                        cost,
                        candidate,
                        misses,
                    });
                }
            }
            near.sort_by_key(|found| (found.cost, found.candidate.slot));
            near.truncate(NEAR_MISSES_MAX);
        }

        if near.is_empty() {
            return Vec::new();
        }
        reader.read(|topology| {
            near.into_iter()
                .filter_map(|found| {
                    Some(Near {
                        binding: self.describe(topology, found.candidate)?,
                        misses: found.misses,
                    })
                })
                .collect()
        })
    }

    /// Copies the bindings at up to `SLICE_ITEMS` positions, starting at `from`.
    fn copy_slice(&self, topology: &Topology, from: usize) -> Vec<Candidate> {
        let positions = from..self.position_count.min(from + SLICE_ITEMS);
        if matches!(self.comparison, Comparison::QueueNames) {
            let queues = positions.filter_map(|slot| {
                let node = topology.nodes.get(slot).filter(|node| !node.is_deleted)?;
                let NodeRole::Queue(name) = &node.role else {
                    return None;
                };
                Some(Candidate {
                    slot,
                    key: name.clone(),
                    arguments: Table::empty(),
                })
            });
            return queues.collect();
        }

        let Some(source) = topology.find_node(Destination::Exchange(self.source)) else {
            return Vec::new();
        };
        let slots = positions.filter_map(|position| source.outgoing.get(position));
        slots
            .filter_map(|slot| {
                let binding = topology.binding_at_slot(slot)?;
                self.existed_at_trace(topology, slot).then(|| Candidate {
                    slot,
                    key: binding.key.clone(),
                    arguments: binding.arguments.clone(),
                })
            })
            .collect()
    }

    /// Whether the slot has an active binding that existed when the route was traced.
    fn existed_at_trace(&self, topology: &Topology, slot: usize) -> bool {
        topology.bindings.get(slot).is_some_and(|record| {
            record.index_position.is_some() && record.creation_order < self.bindings_created
        })
    }

    /// Returns why the candidate almost matches, and the cost. A lower cost is closer.
    fn compare(
        &self,
        candidate: &Candidate,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
        budget: &mut ComparisonBudget,
    ) -> Option<(u32, Vec<Miss>)> {
        let is_topic = match self.comparison {
            Comparison::QueueNames => false,
            Comparison::BindingKeys { is_topic } => is_topic,
            Comparison::Headers { empty_matches_any } => {
                let criteria =
                    HeaderCriteria::from_arguments(&candidate.arguments, empty_matches_any);
                return headers::find_near_miss(criteria, properties.header_fields(), budget);
            }
        };
        let pattern = candidate.key.as_bytes();
        let (cost, miss) = keys
            .iter()
            .filter_map(|key| words::find_near_miss(pattern, key, is_topic, budget))
            .min_by_key(|(cost, _)| *cost)?;
        Some((cost, vec![miss]))
    }

    /// Describes the candidate, if it still exists.
    fn describe(&self, topology: &Topology, candidate: Candidate) -> Option<MatchedBinding> {
        if matches!(self.comparison, Comparison::QueueNames) {
            topology.queue(candidate.key.as_bytes())?;
            return Some(implicit_binding(candidate.key));
        }
        let binding = topology.describe_binding(candidate.slot)?;
        self.existed_at_trace(topology, candidate.slot)
            .then_some(binding)
    }
}

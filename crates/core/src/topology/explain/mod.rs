//! Explains where a message would be routed and why, without publishing it.
//!
//! Matches come from the indexes that do the real routing, so the two cannot disagree. The other
//! bindings are searched for near misses, within a work budget. Lists may be truncated, but counts
//! are exact.

mod headers;
mod probe;
mod words;

use std::collections::BTreeMap;

use menzil_model::fact::{Destination, ExchangeKind};
use menzil_model::{Name, Properties, Set, Table};

use super::Topology;
use super::carbon_copy::RoutingKeys;
use super::criteria::{HeaderCriteria, empty_string_matches_any};
use super::federation::may_forward_message;
use super::index::{BindingIndex, BindingMatchBuffers, IndexedBinding};
use super::node::{Exchange, NodeRole, TopologyNode};
use crate::api::{Object, Refusal};
use crate::headers::message_delay_ms;

pub use probe::{NearestSearch, Probe};
use words::{ComparisonBudget, typo_distance};

/// The result of a routing dry run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// Why the publish would be refused. If set, no route is reported.
    pub refusal: Option<Refusal>,
    /// Similar exchange names, closest first, if the exchange does not exist.
    pub similar: Vec<Name>,
    /// The exchanges that the message visits, in order.
    pub visits: Vec<Visit>,
    /// The queues that the message reaches, sorted by name.
    pub queues: Vec<Reach>,
    /// Whether the list of visits, bindings or queues was truncated.
    pub is_cut: bool,
}

/// A queue that the message reaches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reach {
    /// The queue name.
    pub queue: Name,
    /// Whether a random exchange may choose another queue instead.
    pub by_chance: bool,
}

/// An exchange that the message visits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Visit {
    /// The exchange name.
    pub exchange: Name,
    /// The exchange type.
    pub kind: ExchangeKind,
    /// The type that determines routing. For a delayed exchange, this is its `x-delayed-type`.
    pub routes_as: ExchangeKind,
    /// Whether the message is delayed here. `None` if this is not a delayed exchange.
    pub wait: Option<Wait>,
    /// How the message reached this exchange.
    pub from: Arrival,
    /// The number of outgoing bindings or, for the default exchange, of queues.
    pub bindings: usize,
    /// The number of matching bindings, including any that are not listed.
    pub matched_count: usize,
    /// The matching bindings. For a random exchange, all the candidates.
    pub matched: Vec<Taken>,
    /// The bindings that almost match, closest first.
    pub near: Vec<Near>,
    /// How the destination is chosen, if the exchange routes to only one.
    pub choice: Option<Choice>,
    /// The alternate exchange, if it has one.
    pub alternate: Option<Alternate>,
}

/// Whether a delayed exchange holds the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// The message is held for this many milliseconds, as set by `x-delay`.
    For(u64),
    /// The message has no valid `x-delay` header.
    NotAsked,
    /// An earlier exchange on the route already delayed the message.
    Before,
}

/// How a message reached an exchange.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// The message was published to the exchange.
    Publisher,
    /// Through a binding from the named exchange.
    Exchange(Name),
    /// As the alternate exchange of the named exchange.
    AlternateOf(Name),
}

/// A binding and its destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Taken {
    /// The binding key.
    pub key: Name,
    /// The binding arguments.
    pub arguments: Table,
    /// Whether the source exchange has `x-empty-matches-any`, so that an empty string in the
    /// binding matches any header value.
    pub empty_matches_any: bool,
    /// The destination queue or exchange.
    pub to: Object,
}

/// A binding that almost matches the message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Near {
    /// The binding.
    pub binding: Taken,
    /// The reasons why the binding does not match.
    pub misses: Vec<Miss>,
}

/// A reason why a binding does not match a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Miss {
    /// One word of the routing key differs.
    Word {
        /// The position of the word in the routing key, starting at 1.
        place: usize,
        /// The word in the binding key.
        wanted: Name,
        /// The word in the routing key.
        given: Name,
    },
    /// The routing key has an extra word.
    WordMore {
        /// The position of the word in the routing key, starting at 1.
        place: usize,
        /// The extra word.
        given: Name,
    },
    /// The routing key is missing a word.
    WordLess {
        /// The position of the missing word, starting at 1.
        place: usize,
        /// The word in the binding key.
        wanted: Name,
    },
    /// A required header is missing.
    HeaderAbsent {
        /// The header name.
        header: Name,
        /// The required value, or `None` if any value matches.
        wanted: Option<String>,
        /// A header of the message with a similar name.
        similar: Option<Name>,
    },
    /// A header has a different value or type.
    HeaderValue {
        /// The header name.
        header: Name,
        /// The value that the binding requires.
        wanted: String,
        /// The value in the message.
        given: String,
    },
}

/// How an exchange chooses one of its destinations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Choice {
    /// The number of candidate destinations.
    pub of: usize,
    /// The selection method.
    pub by: ChosenBy,
}

/// The method that selects a destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChosenBy {
    /// A hash of the routing key.
    RoutingKey,
    /// A hash of all routing keys, including `CC` and `BCC`.
    RoutingKeys,
    /// A hash of a header.
    Header {
        /// The header name.
        header: Name,
        /// Whether the header is missing. All messages without it go to the same queue.
        is_absent: bool,
    },
    /// A hash of a message property.
    Property {
        /// The property name.
        property: &'static str,
        /// Whether the property is missing. All messages without it go to the same queue.
        is_absent: bool,
    },
    /// Random selection.
    Chance,
}

/// An alternate exchange.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Alternate {
    /// The exchange name.
    pub exchange: Name,
    /// Whether the alternate exchange does not exist.
    pub is_missing: bool,
    /// Whether the message goes to the alternate exchange because no binding matched.
    pub is_taken: bool,
}

/// The state of the traversal that builds an [`Explanation`].
struct ExplainTraversal<'a, 'k, 'p> {
    topology: &'a Topology,
    keys: &'a RoutingKeys<'k>,
    properties: &'a Properties<'p>,
    scratch: BindingMatchBuffers,
    budget: ComparisonBudget,
    /// The queues and exchanges to visit, each with its slot, how it was reached, and whether the
    /// message was already delayed.
    to_visit: Vec<(usize, Arrival, bool)>,
    /// The message's `x-delay`, in milliseconds.
    delay: Option<u64>,
    /// Traversed edges: source slot, destination slot, and whether the choice was random.
    edges: Vec<(usize, usize, bool)>,
    seen: Set<usize>,
    visits: Vec<Visit>,
    is_cut: bool,
}

impl Topology {
    /// Explains how a message published to the named exchange would be routed.
    pub fn explain(
        &self,
        exchange: &Name,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
    ) -> Explanation {
        let refused = |refusal, similar| Explanation {
            refusal: Some(refusal),
            similar,
            visits: Vec::new(),
            queues: Vec::new(),
            is_cut: false,
        };
        let Some(start) = self.exchange_names.get(exchange).copied() else {
            let refusal = Refusal::NotFound(Object::Exchange(exchange.clone()));
            return refused(refusal, self.similar_exchanges(exchange));
        };
        let point = self.nodes.get(start).and_then(TopologyNode::exchange);
        if point.is_some_and(|exchange| exchange.definition.internal) {
            return refused(Refusal::InternalExchange(exchange.clone()), Vec::new());
        }
        let mut walk = ExplainTraversal {
            topology: self,
            keys,
            properties,
            scratch: BindingMatchBuffers::default(),
            budget: ComparisonBudget(COMPARISONS_MAX),
            to_visit: vec![(start, Arrival::Publisher, false)],
            delay: message_delay_ms(properties),
            edges: Vec::new(),
            seen: Set::from_iter([start]),
            visits: Vec::new(),
            is_cut: false,
        };
        let mut next = 0;
        while let Some((number, from, has_waited)) = walk.to_visit.get(next).cloned() {
            next += 1;
            if let Some(exchange) = self.nodes.get(number).and_then(TopologyNode::exchange) {
                let visit = walk.visit_exchange(number, exchange, (from, has_waited));
                if walk.visits.len() < LISTED_MAX {
                    walk.visits.push(visit);
                } else {
                    walk.is_cut = true;
                }
            }
        }
        walk.into_explanation(start)
    }

    /// Returns the exchange names that differ from `name` by a likely typo.
    fn similar_exchanges(&self, name: &Name) -> Vec<Name> {
        let mut budget = ComparisonBudget(COMPARISONS_MAX);
        let near = self.exchange_names.keys().filter_map(|other| {
            let apart = typo_distance(name.as_bytes(), other.as_bytes(), &mut budget)?;
            Some((apart, other))
        });
        let mut near: Vec<(u32, &Name)> = near.collect();
        near.sort_unstable();
        let names = near.into_iter().take(SIMILAR_NAMES_MAX);
        names.map(|(_, other)| other.clone()).collect()
    }
}

impl ExplainTraversal<'_, '_, '_> {
    fn visit_exchange(
        &mut self,
        number: usize,
        exchange: &Exchange,
        (from, has_waited): (Arrival, bool),
    ) -> Visit {
        let definition = &exchange.definition;
        let wait = definition.delays().then_some(match self.delay {
            None => Wait::NotAsked,
            Some(_) if has_waited => Wait::Before,
            Some(delay) => Wait::For(delay),
        });
        let has_waited = has_waited || matches!(wait, Some(Wait::For(_)));
        let is_stopped = exchange.is_broker_only
            || definition.kind == ExchangeKind::FederationUpstream
                && !may_forward_message(&definition.arguments, self.properties);
        let (ends, choice) = match &exchange.index {
            _ if is_stopped => (BTreeMap::new(), None),
            BindingIndex::Default => (self.default_exchange_matches(), None),
            BindingIndex::Single(single) => {
                let choice = single.describe_destination_choice(self.properties);
                let ends = if choice.by == ChosenBy::Chance {
                    let ends = single.live_destinations(self.topology.destination_filter());
                    ends.map(|end| (end.binding, end)).collect()
                } else {
                    self.matching_bindings_by_slot(&exchange.index)
                };
                (ends, Some(choice))
            }
            BindingIndex::Direct(_)
            | BindingIndex::Fanout(_)
            | BindingIndex::Topic(_)
            | BindingIndex::Headers(_) => (self.matching_bindings_by_slot(&exchange.index), None),
        };
        let by_chance = ends.len() > 1 && choice.as_ref().is_some_and(|c| c.by == ChosenBy::Chance);
        let is_default = matches!(exchange.index, BindingIndex::Default);
        let matched_count = ends.len();
        self.is_cut |= matched_count > LISTED_MAX;
        let matched = ends
            .values()
            .take(LISTED_MAX)
            .filter_map(|end| self.describe_binding(*end, is_default));
        let visit = Visit {
            exchange: definition.name.clone(),
            kind: definition.kind,
            routes_as: definition.routes_as(),
            wait,
            from,
            bindings: self.binding_count(number, is_default),
            matched_count,
            matched: matched.collect(),
            near: self.find_near_miss_bindings(number, exchange, &ends),
            choice,
            alternate: self.describe_alternate(exchange, ends.is_empty() && !is_stopped),
        };
        for end in ends.values() {
            let from = || Arrival::Exchange(definition.name.clone());
            self.follow_routing_edge((number, end.node), by_chance, (from, has_waited));
        }
        if let Some(alternate) = visit
            .alternate
            .as_ref()
            .filter(|alternate| alternate.is_taken)
            && let Some(to) = self
                .topology
                .exchange_names
                .get(&alternate.exchange)
                .copied()
        {
            let from = || Arrival::AlternateOf(definition.name.clone());
            self.follow_routing_edge((number, to), false, (from, has_waited));
        }
        visit
    }

    fn follow_routing_edge(
        &mut self,
        (from, to): (usize, usize),
        by_chance: bool,
        (how, has_waited): (impl FnOnce() -> Arrival, bool),
    ) {
        self.edges.push((from, to, by_chance));
        if self.seen.insert(to) {
            self.to_visit.push((to, how(), has_waited));
        }
    }

    /// Returns the matching bindings, keyed by binding slot.
    fn matching_bindings_by_slot(
        &mut self,
        index: &BindingIndex,
    ) -> BTreeMap<usize, IndexedBinding> {
        let mut ends = BTreeMap::new();
        let living = self.topology.destination_filter();
        index.for_each_match(
            self.keys,
            self.properties,
            living,
            &mut self.scratch,
            |end| {
                ends.insert(end.binding, end);
            },
        );
        ends
    }

    /// Returns the default exchange's implicit bindings to the queues named by the routing keys.
    fn default_exchange_matches(&self) -> BTreeMap<usize, IndexedBinding> {
        let mut ends = BTreeMap::new();
        for key in self.keys.iter() {
            if let Some(number) = self.topology.queue_names.get(key).copied()
                && let Some(point) = self.topology.nodes.get(number)
            {
                let end = IndexedBinding {
                    binding: number,
                    node: number,
                    destination: point.destination,
                };
                ends.insert(number, end);
            }
        }
        ends
    }

    fn binding_count(&self, number: usize, is_default: bool) -> usize {
        if is_default {
            return self.topology.queue_names.len();
        }
        (self.topology.nodes.get(number)).map_or(0, TopologyNode::outgoing_binding_count)
    }

    fn describe_binding(&self, end: IndexedBinding, is_default: bool) -> Option<Taken> {
        let to = self.queue_or_exchange_at_slot(end.node)?;
        if is_default {
            let (Object::Queue(name) | Object::Exchange(name)) = &to;
            return Some(Taken {
                key: name.clone(),
                arguments: Table::empty(),
                empty_matches_any: false,
                to,
            });
        }
        let binding = self.topology.binding_at_slot(end.binding)?;
        let source = self.topology.exchange_with_policies(binding.source);
        Some(Taken {
            empty_matches_any: source.as_ref().is_some_and(empty_string_matches_any),
            key: binding.key.clone(),
            arguments: binding.arguments.clone(),
            to,
        })
    }

    fn queue_or_exchange_at_slot(&self, point: usize) -> Option<Object> {
        match &self.topology.nodes.get(point)?.role {
            NodeRole::Undeclared => None,
            NodeRole::Queue(name) => Some(Object::Queue(name.clone())),
            NodeRole::Exchange(exchange) => {
                Some(Object::Exchange(exchange.definition.name.clone()))
            }
        }
    }

    fn describe_alternate(&self, exchange: &Exchange, is_unmatched: bool) -> Option<Alternate> {
        let name = exchange.alternate.clone()?;
        let is_missing = !self.topology.exchange_names.contains_key(&name);
        Some(Alternate {
            exchange: name,
            is_missing,
            is_taken: is_unmatched && !is_missing,
        })
    }

    /// Returns the bindings that do not match the message but almost do.
    fn find_near_miss_bindings(
        &mut self,
        number: usize,
        exchange: &Exchange,
        matched: &BTreeMap<usize, IndexedBinding>,
    ) -> Vec<Near> {
        let mut near: Vec<(u32, usize, Vec<Miss>)> = Vec::new();
        let keep = |near: &mut Vec<(u32, usize, Vec<Miss>)>, most: usize| {
            if near.len() > most {
                near.sort_by_key(|(cost, binding, _)| (*cost, *binding));
                near.truncate(NEAR_MISSES_MAX);
            }
        };
        let topology = self.topology;
        let point = topology.nodes.get(number);
        match &exchange.index {
            BindingIndex::Default => {
                for (name, queue) in &topology.queue_names {
                    if !matched.contains_key(queue)
                        && let Some((cost, miss)) =
                            self.closest_key_mismatch(name.as_bytes(), false)
                    {
                        near.push((cost, *queue, vec![miss]));
                        keep(&mut near, 2 * NEAR_MISSES_MAX);
                    }
                }
            }
            BindingIndex::Direct(_) | BindingIndex::Topic(_) | BindingIndex::Headers(_) => {
                let is_topic = matches!(exchange.index, BindingIndex::Topic(_));
                let is_headers = matches!(exchange.index, BindingIndex::Headers(_));
                for binding in point.into_iter().flat_map(|point| point.outgoing.iter()) {
                    let record = topology.bindings.get(binding);
                    let Some(record) = record.filter(|record| {
                        record.index.is_some()
                            && !matched.contains_key(&binding)
                            && !topology.is_binding_dead(binding)
                    }) else {
                        continue;
                    };
                    let found = if is_headers {
                        let headers = self.properties.header_fields();
                        let criteria = HeaderCriteria::from_arguments(
                            &record.binding.arguments,
                            empty_string_matches_any(&exchange.definition_with_policies()),
                        );
                        headers::find_near_miss(criteria, headers, &mut self.budget)
                    } else {
                        let key = record.binding.key.as_bytes();
                        let found = self.closest_key_mismatch(key, is_topic);
                        found.map(|(cost, miss)| (cost, vec![miss]))
                    };
                    if let Some((cost, misses)) = found {
                        near.push((cost, binding, misses));
                        keep(&mut near, 2 * NEAR_MISSES_MAX);
                    }
                }
            }
            BindingIndex::Fanout(_) | BindingIndex::Single(_) => {}
        }
        keep(&mut near, 0);
        let is_default = matches!(exchange.index, BindingIndex::Default);
        let near = near.into_iter().filter_map(|(_, binding, misses)| {
            let point = match topology.bindings.get(binding) {
                _ if is_default => binding,
                Some(record) => record.target,
                None => return None,
            };
            let destination = topology.nodes.get(point)?.destination;
            let end = IndexedBinding {
                binding,
                node: point,
                destination,
            };
            let binding = self.describe_binding(end, is_default)?;
            Some(Near { binding, misses })
        });
        near.collect()
    }

    /// Returns the closest near miss between a binding key and any of the routing keys.
    fn closest_key_mismatch(&mut self, binding_key: &[u8], is_topic: bool) -> Option<(u32, Miss)> {
        let budget = &mut self.budget;
        let keys = self.keys.iter();
        let near = keys.filter_map(|key| words::find_near_miss(binding_key, key, is_topic, budget));
        near.min_by_key(|(cost, _)| *cost)
    }

    /// Builds the result, marking the queues that are reached only through a random choice.
    fn into_explanation(mut self, start: usize) -> Explanation {
        let mut next: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for (from, to, _) in self.edges.iter().filter(|(_, _, by_chance)| !by_chance) {
            next.entry(*from).or_default().push(*to);
        }
        let mut certain = Set::from_iter([start]);
        let mut ahead = vec![start];
        while let Some(point) = ahead.pop() {
            for to in next.get(&point).into_iter().flatten() {
                if certain.insert(*to) {
                    ahead.push(*to);
                }
            }
        }
        let topology = self.topology;
        let reached = self.seen.iter().filter_map(|number| {
            let point = topology.nodes.get(*number)?;
            match (&point.role, point.destination) {
                (NodeRole::Queue(name), Destination::Queue(_)) => Some(Reach {
                    queue: name.clone(),
                    by_chance: !certain.contains(number),
                }),
                _ => None,
            }
        });
        let mut queues: Vec<Reach> = reached.collect();
        queues.sort_by(|left, right| left.queue.cmp(&right.queue));
        self.is_cut |= queues.len() > QUEUES_MAX;
        queues.truncate(QUEUES_MAX);
        Explanation {
            refusal: None,
            similar: Vec::new(),
            visits: self.visits,
            queues,
            is_cut: self.is_cut,
        }
    }
}

impl Explanation {
    /// Whether the message would reach no queue.
    pub fn is_unroutable(&self) -> bool {
        self.queues.is_empty()
    }
}

/// Maximum number of listed exchanges, and of listed bindings per exchange.
const LISTED_MAX: usize = 100;
/// Maximum number of listed queues.
const QUEUES_MAX: usize = 10_000;
/// Maximum number of listed near misses per exchange.
const NEAR_MISSES_MAX: usize = 5;
/// Maximum number of suggested exchange names.
const SIMILAR_NAMES_MAX: usize = 3;
/// Maximum number of word or letter comparisons in one search for near misses or similar names.
const COMPARISONS_MAX: u64 = 20_000_000;

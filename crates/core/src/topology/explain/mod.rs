//! Explains where a message would be routed and why, without publishing it.
//!
//! Matches come from the indexes that do the real routing, so the explanation cannot disagree with
//! it. The other bindings are searched, within a work budget, for *near misses*: bindings that
//! almost match. Lists may be truncated, but counts are exact.
//!
//! The topology may be behind a lock, so it is accessed in short *reads*. The route is traced in
//! one read, which costs about as much as routing the message. Bindings and queue names are copied
//! in small batches, called *slices*, and are compared or sorted between the reads.

mod headers;
mod matches;
mod near;
mod probe;
mod trace;
mod words;

use menzil_model::fact::{Destination, ExchangeKind};
use menzil_model::{Name, Properties, QueueId, Table};

use super::carbon_copy::RoutingKeys;
use super::{Topology, VIEW_PAGE_SLOTS};
use crate::api::{Object, Refusal};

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
    pub matched: Vec<MatchedBinding>,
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

#[deprecated(note = "use `MatchedBinding`")]
#[doc(hidden)]
pub type Taken = MatchedBinding;

/// A binding and its destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MatchedBinding {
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
    pub binding: MatchedBinding,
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

/// Access to a topology that may change between two reads, such as one behind a lock.
#[doc(hidden)]
pub trait TopologyReader {
    /// Calls `read`, which does little work, with the current topology.
    fn read<T>(&self, read: impl FnOnce(&Topology) -> T) -> T;
}

impl TopologyReader for Topology {
    fn read<T>(&self, read: impl FnOnce(&Self) -> T) -> T {
        read(self)
    }
}

impl Topology {
    /// Explains how a message published to the named exchange would be routed.
    pub fn explain(
        &self,
        exchange: &Name,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
    ) -> Explanation {
        explain_incrementally(self, exchange, keys, properties)
    }
}

/// Explains a route like [`Topology::explain`], but in many short reads of the topology. The route
/// reflects the first read. Queues and bindings that are deleted after that read may be left out.
#[doc(hidden)]
pub fn explain_incrementally(
    reader: &impl TopologyReader,
    exchange: &Name,
    keys: &RoutingKeys<'_>,
    properties: &Properties<'_>,
) -> Explanation {
    let trace = match reader.read(|topology| topology.trace_route(exchange, keys, properties)) {
        Ok(trace) => trace,
        Err(refusal) => {
            let similar = if matches!(refusal, Refusal::NotFound(_)) {
                similar_exchanges(reader, exchange)
            } else {
                Vec::new()
            };
            return Explanation {
                refusal: Some(refusal),
                similar,
                visits: Vec::new(),
                queues: Vec::new(),
                is_cut: false,
            };
        }
    };

    let mut queues = name_queues(reader, &trace.reached_queues());
    let is_cut = trace.is_truncated || queues.len() > QUEUES_MAX;
    queues.truncate(QUEUES_MAX);

    let mut budget = ComparisonBudget(COMPARISONS_MAX);
    let visits = trace.steps.into_iter().filter_map(|step| {
        let (mut visit, search) = step.listed_visit?;
        if let Some(search) = search {
            visit.near = search.run(
                reader,
                keys,
                properties,
                &step.matched_bindings,
                &mut budget,
            );
        }
        Some(visit)
    });
    Explanation {
        refusal: None,
        similar: Vec::new(),
        visits: visits.collect(),
        queues,
        is_cut,
    }
}

/// Returns the exchange names that differ from `name` by a likely typo.
fn similar_exchanges(reader: &impl TopologyReader, name: &Name) -> Vec<Name> {
    let exchanges = reader.read(Topology::snapshot_exchanges);
    let mut budget = ComparisonBudget(COMPARISONS_MAX);
    let mut near: Vec<(u32, &Name)> = exchanges
        .iter()
        .filter_map(|other| {
            let distance = typo_distance(name.as_bytes(), other.name.as_bytes(), &mut budget)?;
            Some((distance, &other.name))
        })
        .collect();
    near.sort_unstable();
    near.into_iter()
        .take(SIMILAR_NAMES_MAX)
        .map(|(_, other)| other.clone())
        .collect()
}

/// Returns the reached queues with their names, sorted by name. The flag beside each ID in
/// `reached` is its [`Reach::by_chance`].
fn name_queues(reader: &impl TopologyReader, reached: &[(QueueId, bool)]) -> Vec<Reach> {
    let mut queues = Vec::with_capacity(reached.len());
    for slice in reached.chunks(SLICE_ITEMS) {
        reader.read(|topology| {
            for &(id, by_chance) in slice {
                if let Some(node) = topology.find_node(Destination::Queue(id))
                    && let Some(name) = node.name()
                {
                    queues.push(Reach {
                        queue: name.clone(),
                        by_chance,
                    });
                }
            }
        });
    }
    queues.sort_by(|left, right| left.queue.cmp(&right.queue));
    queues
}

impl Explanation {
    /// Whether the message would reach no queue.
    pub fn is_unroutable(&self) -> bool {
        self.queues.is_empty()
    }
}

/// Maximum number of bindings or queues that one read copies. It is small in tests, so that they
/// exercise several slices.
const SLICE_ITEMS: usize = if cfg!(test) { 2 } else { VIEW_PAGE_SLOTS };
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

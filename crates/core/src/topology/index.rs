//! The binding index of one exchange. Each exchange type has its own lookup structure.

use menzil_model::fact::{Binding, Destination, ExchangeDefinition, ExchangeKind};
use menzil_model::{Map, Name, Properties};

use super::carbon_copy::RoutingKeys;
use super::dense::DenseList;
use super::headers::{self, HeadersIndex};
use super::node::TopologyNode;
use super::single::{self, SingleDestinationIndex};
use super::slab::Slab;
use super::trie::{self, TopicSyntax, Trie};

/// A binding's entry in an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IndexedBinding {
    /// The binding's slot in the topology's table of bindings.
    pub(crate) binding: usize,
    /// The slot of the destination queue or exchange in the topology's table of nodes.
    pub(crate) node: usize,
    /// The id of the destination.
    pub(crate) destination: Destination,
}

/// An exchange's active bindings (those whose source and destination are declared), indexed for
/// routing.
#[derive(Clone, Debug)]
pub(crate) enum BindingIndex {
    /// The default exchange, which has no bindings and routes to queues by name.
    Default,
    /// Indexed by binding key.
    Direct(Map<Name, DenseList<IndexedBinding>>),
    /// A plain list, because every binding matches.
    Fanout(DenseList<IndexedBinding>),
    /// Indexed by topic pattern.
    Topic(Trie<DenseList<IndexedBinding>>),
    /// Indexed by header conditions.
    Headers(HeadersIndex),
    /// Hash and random exchanges, which choose one destination.
    Single(Box<SingleDestinationIndex>),
}

/// A filter that excludes deleted destinations from routing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DestinationFilter<'a> {
    /// The topology's nodes, to look up deletions; `None` if no destination needs to be excluded.
    nodes: Option<&'a Slab<TopologyNode>>,
}

impl<'a> DestinationFilter<'a> {
    /// Accepts every destination.
    pub(crate) const EVERYTHING: Self = Self { nodes: None };

    /// Accepts only destinations that are currently declared.
    pub(crate) fn declared_destinations_only(points: &'a Slab<TopologyNode>) -> Self {
        Self {
            nodes: Some(points),
        }
    }

    pub(crate) fn accepts_all(self) -> bool {
        self.nodes.is_none()
    }

    #[inline]
    pub(crate) fn accepts_destination(self, point: usize) -> bool {
        self.nodes
            .is_none_or(|points| points.get(point).is_some_and(TopologyNode::is_declared))
    }
}

/// Buffers for matching, reused between calls.
#[derive(Clone, Debug, Default)]
pub(crate) struct BindingMatchBuffers {
    pub(crate) trie: trie::TrieMatchBuffers,
    pub(crate) headers: headers::HeadersMatchBuffers,
    pub(crate) single: single::SelectionState,
}

/// Whether the exchange type uses only the oldest binding to each destination, so that the creation
/// order of bindings matters.
pub(crate) fn binding_order_matters(definition: &ExchangeDefinition) -> bool {
    match definition.routes_as() {
        ExchangeKind::ConsistentHash
        | ExchangeKind::ModulusHash
        | ExchangeKind::Random
        | ExchangeKind::LocalRandom => true,
        ExchangeKind::Direct
        | ExchangeKind::Delayed
        | ExchangeKind::Fanout
        | ExchangeKind::RecentHistory
        | ExchangeKind::FederationUpstream
        | ExchangeKind::Topic
        | ExchangeKind::Headers => false,
    }
}

impl BindingIndex {
    /// Creates an empty index. The exchange with the empty name is the default exchange.
    pub(crate) fn new(definition: &ExchangeDefinition) -> Self {
        if definition.name.is_empty() {
            return Self::Default;
        }
        match definition.routes_as() {
            ExchangeKind::Direct | ExchangeKind::Delayed => Self::Direct(Map::default()),
            ExchangeKind::Fanout
            | ExchangeKind::RecentHistory
            | ExchangeKind::FederationUpstream => Self::Fanout(DenseList::default()),
            ExchangeKind::Topic => Self::Topic(Trie::new(TopicSyntax::AMQP)),
            ExchangeKind::Headers => Self::Headers(HeadersIndex::new(definition)),
            ExchangeKind::ConsistentHash => Self::Single(Box::new(
                SingleDestinationIndex::for_consistent_hash(&definition.arguments),
            )),
            ExchangeKind::ModulusHash => {
                Self::Single(Box::new(SingleDestinationIndex::for_modulus_hash()))
            }
            ExchangeKind::Random | ExchangeKind::LocalRandom => {
                Self::Single(Box::new(SingleDestinationIndex::for_random_exchange()))
            }
        }
    }

    /// Adds a binding, given its destination's name and its creation order. Returns its position in
    /// the index, which is needed to remove it.
    pub(crate) fn insert(
        &mut self,
        binding: &Binding,
        end: IndexedBinding,
        (name, age): (&Name, u64),
    ) -> usize {
        match self {
            Self::Default => 0,
            Self::Direct(keys) => keys.entry(binding.key.clone()).or_default().push(end),
            Self::Fanout(ends) => ends.push(end),
            Self::Topic(trie) => trie
                .get_or_insert_default(binding.key.as_bytes())
                .map(|ends| ends.push(end))
                .unwrap_or_default(),
            Self::Headers(headers) => headers.insert(&binding.arguments, end),
            Self::Single(single) => {
                single.insert(binding, end, name, age);
                0
            }
        }
    }

    /// Removes the binding at a position. Returns the binding that moved there, if any.
    pub(crate) fn remove(
        &mut self,
        binding: &Binding,
        end: IndexedBinding,
        position: usize,
    ) -> Option<IndexedBinding> {
        match self {
            Self::Default => None,
            Self::Direct(keys) => {
                let ends = keys.get_mut(&binding.key)?;
                let moved = ends.remove(position);
                if ends.is_empty() {
                    keys.remove(&binding.key);
                }
                moved
            }
            Self::Fanout(ends) => ends.remove(position),
            Self::Topic(trie) => {
                let pattern = binding.key.as_bytes();
                let ends = trie.find_mut(pattern)?;
                let moved = ends.remove(position);
                if ends.is_empty() {
                    trie.remove(pattern);
                }
                moved
            }
            Self::Headers(headers) => headers.remove(&binding.arguments, end.binding, position),
            Self::Single(single) => {
                single.remove(end.binding, end.node);
                None
            }
        }
    }

    /// Calls `found` for every matching binding whose destination still exists, possibly more than
    /// once. The default exchange has no bindings: the caller looks up its queues by name.
    pub(crate) fn for_each_match(
        &self,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
        living: DestinationFilter<'_>,
        scratch: &mut BindingMatchBuffers,
        mut found: impl FnMut(IndexedBinding),
    ) {
        let mut found = |end: IndexedBinding| {
            if living.accepts_destination(end.node) {
                found(end);
            }
        };
        match self {
            Self::Default => {}
            Self::Direct(by_key) => {
                for key in keys.iter() {
                    if let Some(ends) = by_key.get(key) {
                        ends.iter().for_each(&mut found);
                    }
                }
            }
            Self::Fanout(ends) => ends.iter().for_each(found),
            Self::Topic(trie) => {
                for key in keys.iter() {
                    trie.matches(key, &mut scratch.trie, |ends| {
                        ends.iter().for_each(&mut found);
                    });
                }
            }
            Self::Headers(index) => {
                let headers = properties.header_fields();
                index.for_each_match(headers, &mut scratch.headers, found);
            }
            Self::Single(single) => {
                let chosen =
                    single.choose_destination(keys, properties, living, &mut scratch.single);
                chosen.into_iter().for_each(found);
            }
        }
    }

    /// Panics unless the index holds exactly the given bindings, each at its recorded position.
    pub(crate) fn check_invariants(&self, bindings: &[(&Binding, IndexedBinding, usize)]) {
        let count_entries = |ends: &DenseList<IndexedBinding>| {
            assert!(!ends.is_empty(), "a key without bindings is forgotten");
            ends.len()
        };
        let indexed: usize = match self {
            Self::Default => bindings.len(),
            Self::Direct(keys) => keys.values().map(count_entries).sum(),
            Self::Fanout(ends) => ends.len(),
            Self::Topic(trie) => {
                trie.check_invariants();
                trie.values().map(count_entries).sum()
            }
            Self::Headers(headers) => {
                headers.check_invariants(bindings.iter().map(|(binding, ..)| &binding.arguments));
                bindings.len()
            }
            Self::Single(single) => {
                single.check_invariants();
                bindings.len()
            }
        };
        assert_eq!(indexed, bindings.len(), "an index holds its bindings only");
        for (binding, end, position) in bindings {
            assert!(
                self.contains(binding, *end, *position),
                "{binding:?} is lost"
            );
        }
    }

    fn contains(&self, binding: &Binding, end: IndexedBinding, position: usize) -> bool {
        let is_at_position = |ends: &DenseList<IndexedBinding>| ends.get(position) == Some(end);
        match self {
            Self::Default => true,
            Self::Direct(keys) => keys.get(&binding.key).is_some_and(is_at_position),
            Self::Fanout(ends) => is_at_position(ends),
            Self::Topic(trie) => trie
                .find(binding.key.as_bytes())
                .is_some_and(is_at_position),
            Self::Headers(headers) => headers.contains(&binding.arguments, end, position),
            Self::Single(single) => single.contains(binding, end),
        }
    }
}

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
    SingleDestination(Box<SingleDestinationIndex>),
}

/// A filter that excludes deleted and closed destinations from routing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DestinationFilter<'a> {
    /// The topology's nodes, to look up deletions; `None` if no destination needs to be excluded.
    nodes: Option<&'a Slab<TopologyNode>>,
}

impl<'a> DestinationFilter<'a> {
    /// Accepts every destination.
    pub(crate) const ACCEPT_ALL: Self = Self { nodes: None };

    /// Accepts only destinations that are declared and not closed.
    pub(crate) fn open_destinations_only(nodes: &'a Slab<TopologyNode>) -> Self {
        Self { nodes: Some(nodes) }
    }

    pub(crate) fn accepts_all(self) -> bool {
        self.nodes.is_none()
    }

    #[inline]
    pub(crate) fn accepts_destination(self, slot: usize) -> bool {
        self.nodes
            .is_none_or(|nodes| nodes.get(slot).is_some_and(TopologyNode::accepts_messages))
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
            ExchangeKind::ConsistentHash => Self::SingleDestination(Box::new(
                SingleDestinationIndex::for_consistent_hash(&definition.arguments),
            )),
            ExchangeKind::ModulusHash => {
                Self::SingleDestination(Box::new(SingleDestinationIndex::for_modulus_hash()))
            }
            ExchangeKind::Random | ExchangeKind::LocalRandom => {
                Self::SingleDestination(Box::new(SingleDestinationIndex::for_random_exchange()))
            }
        }
    }

    /// Adds a binding, given its destination's name and its creation order. Returns its position in
    /// the index, which is needed to remove it. Indexes that do not use positions return 0.
    pub(crate) fn insert(
        &mut self,
        binding: &Binding,
        entry: IndexedBinding,
        destination_name: &Name,
        creation_order: u64,
    ) -> usize {
        match self {
            Self::Default => 0,
            Self::Direct(keys) => keys.entry(binding.key.clone()).or_default().push(entry),
            Self::Fanout(entries) => entries.push(entry),
            Self::Topic(trie) => trie
                .get_or_insert_default(binding.key.as_bytes())
                .map_or_default(|entries| entries.push(entry)),
            Self::Headers(headers) => headers.insert(&binding.arguments, entry),
            Self::SingleDestination(single) => {
                single.insert(binding, entry, destination_name, creation_order);
                0
            }
        }
    }

    /// Removes the binding at a position. Returns the binding that moved there, if any.
    pub(crate) fn remove(
        &mut self,
        binding: &Binding,
        entry: IndexedBinding,
        position: usize,
    ) -> Option<IndexedBinding> {
        match self {
            Self::Default => None,
            Self::Direct(keys) => {
                let entries = keys.get_mut(&binding.key)?;
                let moved = entries.remove(position);
                if entries.is_empty() {
                    keys.remove(&binding.key);
                }
                moved
            }
            Self::Fanout(entries) => entries.remove(position),
            Self::Topic(trie) => {
                let pattern = binding.key.as_bytes();
                let entries = trie.find_mut(pattern)?;
                let moved = entries.remove(position);
                if entries.is_empty() {
                    trie.remove(pattern);
                }
                moved
            }
            Self::Headers(headers) => headers.remove(&binding.arguments, entry.binding, position),
            Self::SingleDestination(single) => {
                single.remove(entry.binding, entry.node);
                None
            }
        }
    }

    /// Calls `on_match` for every matching binding whose destination still exists, possibly more
    /// than once. The default exchange has no bindings: the caller looks up its queues by name.
    pub(crate) fn for_each_match(
        &self,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
        filter: DestinationFilter<'_>,
        scratch: &mut BindingMatchBuffers,
        mut on_match: impl FnMut(IndexedBinding),
    ) {
        let mut on_match = |entry: IndexedBinding| {
            if filter.accepts_destination(entry.node) {
                on_match(entry);
            }
        };
        match self {
            Self::Default => {}
            Self::Direct(by_key) => {
                for key in keys.iter() {
                    if let Some(entries) = by_key.get(key) {
                        entries.iter().for_each(&mut on_match);
                    }
                }
            }
            Self::Fanout(entries) => entries.iter().for_each(on_match),
            Self::Topic(trie) => {
                for key in keys.iter() {
                    trie.for_each_match(key, &mut scratch.trie, |entries| {
                        entries.iter().for_each(&mut on_match);
                    });
                }
            }
            Self::Headers(index) => {
                let headers = properties.header_fields();
                index.for_each_match(headers, &mut scratch.headers, on_match);
            }
            Self::SingleDestination(single) => {
                if let Some(chosen) =
                    single.choose_destination(keys, properties, filter, &mut scratch.single)
                {
                    on_match(chosen);
                }
            }
        }
    }

    /// Panics unless the index holds exactly the given bindings, each at its recorded position.
    pub(crate) fn check_invariants(&self, bindings: &[(&Binding, IndexedBinding, usize)]) {
        let count_entries = |entries: &DenseList<IndexedBinding>| {
            assert!(!entries.is_empty(), "a key without bindings is forgotten");
            entries.len()
        };
        let indexed: usize = match self {
            Self::Default => bindings.len(),
            Self::Direct(keys) => keys.values().map(count_entries).sum(),
            Self::Fanout(entries) => entries.len(),
            Self::Topic(trie) => {
                trie.check_invariants();
                trie.values().map(count_entries).sum()
            }
            Self::Headers(headers) => {
                headers.check_invariants(bindings.iter().map(|(binding, ..)| &binding.arguments));
                bindings.len()
            }
            Self::SingleDestination(single) => {
                single.check_invariants();
                bindings.len()
            }
        };
        assert_eq!(indexed, bindings.len(), "an index holds its bindings only");
        for (binding, entry, position) in bindings {
            assert!(
                self.contains(binding, *entry, *position),
                "{binding:?} is lost"
            );
        }
    }

    fn contains(&self, binding: &Binding, entry: IndexedBinding, position: usize) -> bool {
        let is_at_position =
            |entries: &DenseList<IndexedBinding>| entries.get(position) == Some(entry);
        match self {
            Self::Default => true,
            Self::Direct(keys) => keys.get(&binding.key).is_some_and(is_at_position),
            Self::Fanout(entries) => is_at_position(entries),
            Self::Topic(trie) => trie
                .find(binding.key.as_bytes())
                .is_some_and(is_at_position),
            Self::Headers(headers) => headers.contains(&binding.arguments, entry, position),
            Self::SingleDestination(single) => single.contains(binding, entry),
        }
    }
}

//! The binding index of exchanges that route each message to one destination, by hash or at random.
//!
//! Each destination counts once, however many bindings lead to it. Destinations are ordered by
//! name, so the order survives a restart and the redeclaration of a queue. In a consistent hash
//! exchange, the oldest binding to a destination sets its weight.
//!
//! A *member* is this index's record of one destination, which is a bound queue or exchange. It is
//! *live* unless it has been deleted and awaits cleanup.

use std::cmp::Ordering;

use menzil_model::fact::{Binding, Destination};
use menzil_model::table::Fields;
use menzil_model::wire::Writer as _;
use menzil_model::{Map, Name, Properties, Table, Value};
use smallvec::SmallVec;

use super::canonical::{ValueSource, put_canonical_value};
use super::carbon_copy::RoutingKeys;
use super::explain::{Choice, ChosenBy};
use super::index::{DestinationFilter, IndexedBinding};
use super::placement::{
    HashDestinationKind, MISSING_VALUE_HASH, WeightedDestination, WeightedDestinations,
    hash_of_destination, hash_of_key, hash_of_keys,
};
use super::random::SplitMix;
use super::slab::Slab;
use super::walk::HasLocalConsumer;
use super::weight::{HashProperty, HashSource, max_binding_weight, parse_weight};

/// How the destination is selected.
#[derive(Clone, Debug)]
enum SelectionRule {
    /// Weighted rendezvous hashing of a part of the message.
    Consistent { source: HashSource, weight_max: u16 },
    /// A hash of the routing keys, modulo the number of destinations.
    Modulus,
    /// Uniform random selection.
    Random,
}

/// The destinations of a hash or random exchange.
#[derive(Clone, Debug)]
pub(crate) struct SingleDestinationIndex {
    rule: SelectionRule,
    members: Slab<BoundDestination>,
    /// Maps a destination's slot in the topology to its slot in `members`. A name may appear twice
    /// while a deleted queue with that name awaits cleanup.
    member_slots: Map<usize, usize>,
    /// The destinations' slots in `members`, sorted by kind and name. Not used for consistent
    /// hashing.
    by_name: Vec<usize>,
    /// The destinations, grouped by weight. Used only for consistent hashing.
    by_weight: WeightedDestinations,
}

/// A queue or exchange that is bound to the hash or random exchange.
#[derive(Clone, Debug)]
struct BoundDestination {
    entry: IndexedBinding,
    kind: HashDestinationKind,
    name: Name,
    /// The bindings to this destination, oldest first.
    bindings: SmallVec<[DestinationBinding; 1]>,
    /// The destination's weight and its position in `by_weight`. Set only for consistent hashing.
    weight_and_position: Option<(u16, usize)>,
}

/// A binding to a destination.
#[derive(Clone, Copy, Debug)]
struct DestinationBinding {
    slot: usize,
    creation_order: u64,
    /// The weight from the binding key, or 1 if the exchange does not use weights.
    weight: u16,
}

/// State for selecting a destination, reused between calls.
#[derive(Clone, Debug, Default)]
pub(crate) struct SelectionState {
    pub(crate) rng: SplitMix,
    /// Whether the route depended on a random choice.
    pub(crate) used_random: bool,
    /// Whether the route depended on a header or property.
    pub(crate) used_properties: bool,
    /// A buffer for the encoding of a hashed header.
    value: Vec<u8>,
    /// A buffer for the slots of the members that may be selected.
    candidates: Vec<usize>,
}

impl SingleDestinationIndex {
    /// Creates the index of a consistent hash exchange. The arguments select what is hashed.
    pub(crate) fn for_consistent_hash(arguments: &Table) -> Self {
        Self::new(SelectionRule::Consistent {
            source: HashSource::from_arguments(arguments),
            weight_max: max_binding_weight(arguments),
        })
    }

    /// Creates the index of a modulus hash exchange.
    pub(crate) fn for_modulus_hash() -> Self {
        Self::new(SelectionRule::Modulus)
    }

    /// Creates the index of a random exchange.
    pub(crate) fn for_random_exchange() -> Self {
        Self::new(SelectionRule::Random)
    }

    fn new(rule: SelectionRule) -> Self {
        Self {
            rule,
            members: Slab::default(),
            member_slots: Map::default(),
            by_name: Vec::new(),
            by_weight: WeightedDestinations::default(),
        }
    }

    fn uses_weights(&self) -> bool {
        matches!(self.rule, SelectionRule::Consistent { .. })
    }

    /// Adds a binding, given its destination's name and its creation order.
    pub(crate) fn insert(
        &mut self,
        binding: &Binding,
        entry: IndexedBinding,
        name: &Name,
        creation_order: u64,
    ) {
        let Some(weight) = self.weight_of(binding) else {
            return;
        };
        let slot = match self.member_slots.get(&entry.node) {
            Some(slot) => *slot,
            None => self.add_destination(entry, name),
        };
        if let Some(member) = self.members.get_mut(slot) {
            let bindings = &mut member.bindings;
            let position = bindings.partition_point(|other| other.creation_order < creation_order);
            bindings.insert(
                position,
                DestinationBinding {
                    slot: entry.binding,
                    creation_order,
                    weight,
                },
            );
        }
        self.update_weight(slot);
    }

    /// Returns a binding's weight, or 1 if the exchange does not use weights. Returns `None` if the
    /// key is not a valid weight, in which case the binding is ignored.
    fn weight_of(&self, binding: &Binding) -> Option<u16> {
        match &self.rule {
            SelectionRule::Consistent { weight_max, .. } => {
                let weight = parse_weight(binding.key.as_bytes()).ok()?;
                Some(weight.min(*weight_max))
            }
            SelectionRule::Modulus | SelectionRule::Random => Some(1),
        }
    }

    fn add_destination(&mut self, entry: IndexedBinding, name: &Name) -> usize {
        let kind = match entry.destination {
            Destination::Queue(_) => HashDestinationKind::Queue,
            Destination::Exchange(_) => HashDestinationKind::Exchange,
        };
        let slot = self.members.insert(BoundDestination {
            entry,
            kind,
            name: name.clone(),
            bindings: SmallVec::new(),
            weight_and_position: None,
        });
        self.member_slots.insert(entry.node, slot);
        if !self.uses_weights() {
            let position = self.position_in_name_order(slot);
            self.by_name.insert(position.min(self.by_name.len()), slot);
        }
        slot
    }

    /// Returns a destination's position in `by_name`, or where it would be inserted.
    fn position_in_name_order(&self, slot: usize) -> usize {
        self.by_name
            .partition_point(|other| self.compare_by_name(*other, slot) == Ordering::Less)
    }

    /// Compares two destinations by kind (queue or exchange) and name.
    fn compare_by_name(&self, left: usize, right: usize) -> Ordering {
        let key = |slot| {
            let member = self.members.get(slot)?;
            let IndexedBinding {
                destination, node, ..
            } = member.entry;
            // Two destinations can have the same name while a deleted one awaits cleanup.
            Some((member.kind, member.name.as_bytes(), destination, node))
        };
        key(left).cmp(&key(right))
    }

    /// Removes a binding, given the topology slots of the binding and of its destination.
    pub(crate) fn remove(&mut self, binding_slot: usize, node_slot: usize) {
        let Some(member_slot) = self.member_slots.get(&node_slot).copied() else {
            return;
        };
        let Some(member) = self.members.get_mut(member_slot) else {
            return;
        };
        // Incremental cleanup removes the newest binding first, so search from the end.
        if let Some(position) = member
            .bindings
            .iter()
            .rposition(|other| other.slot == binding_slot)
        {
            member.bindings.remove(position);
        }

        let is_last = member.bindings.is_empty();
        self.update_weight(member_slot);
        if is_last {
            if !self.uses_weights() {
                let position = self.position_in_name_order(member_slot);
                if self.by_name.get(position) == Some(&member_slot) {
                    self.by_name.remove(position);
                }
            }
            self.member_slots.remove(&node_slot);
            self.members.remove(member_slot);
        }
    }

    /// Sets a destination's weight in `by_weight` to that of its oldest binding.
    fn update_weight(&mut self, slot: usize) {
        if !self.uses_weights() {
            return;
        }
        let Some(member) = self.members.get_mut(slot) else {
            return;
        };
        let weight = member.bindings.first().map(|first| first.weight);
        if member.weight_and_position.map(|(weight, _)| weight) == weight {
            return;
        }

        let hash = hash_of_destination(member.kind, member.name.as_bytes());
        // Removal from the old weight's list moves another member into the gap, so that member's
        // position must be updated.
        if let Some((weight, position)) = member.weight_and_position.take()
            && let Some(moved) = self.by_weight.remove(weight, position)
            && let Some(moved) = self.members.get_mut(moved.member)
        {
            moved.weight_and_position = Some((weight, position));
        }
        if let (Some(weight), Some(member)) = (weight, self.members.get_mut(slot)) {
            let placed = WeightedDestination { hash, member: slot };
            member.weight_and_position = Some((weight, self.by_weight.insert(weight, placed)));
        }
    }

    /// Selects the destination of a message. `filter` excludes deleted destinations.
    pub(crate) fn choose_destination(
        &self,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
        filter: DestinationFilter<'_>,
        scratch: &mut SelectionState,
    ) -> Option<IndexedBinding> {
        let slot = match &self.rule {
            SelectionRule::Consistent { source, .. } => {
                let key = hash_of_message(source, keys, properties, scratch);
                let is_live = |slot| filter.accepts_all() || self.is_member_live(slot, filter);
                self.by_weight
                    .select_destination(key, is_live, |left, right| {
                        self.compare_by_name(left, right)
                    })?
            }
            SelectionRule::Modulus => {
                let hash = hash_of_keys(keys.iter());
                self.select_destination_by_position(filter, scratch, |count, _| {
                    let count = u64::try_from(count).ok()?;
                    usize::try_from(hash.checked_rem(count)?).ok()
                })?
            }
            SelectionRule::Random => {
                self.select_destination_by_position(filter, scratch, |count, scratch| {
                    scratch.used_random |= count > 1;
                    Some(scratch.rng.next_random_below(count))
                })?
            }
        };
        let member = self.members.get(slot)?;
        let binding = member.bindings.first()?.slot;
        Some(IndexedBinding {
            binding,
            ..member.entry
        })
    }

    #[inline]
    fn is_member_live(&self, slot: usize, filter: DestinationFilter<'_>) -> bool {
        self.members
            .get(slot)
            .is_some_and(|member| filter.accepts_destination(member.entry.node))
    }

    /// Selects a random queue among those that `is_local` accepts and that are not deleted. Returns
    /// `None` if there is none.
    pub(crate) fn choose_local_queue(
        &self,
        is_local: HasLocalConsumer<'_>,
        filter: DestinationFilter<'_>,
        scratch: &mut SelectionState,
    ) -> Option<IndexedBinding> {
        // The route must not be cached: it depends on the publisher and on the consumers.
        scratch.used_random |= self.by_name.len() > 1;
        let is_candidate = |slot: &usize| {
            let Some(member) = self.members.get(*slot) else {
                return false;
            };
            filter.accepts_destination(member.entry.node)
                && matches!(member.entry.destination, Destination::Queue(queue) if is_local(queue))
        };
        scratch.candidates.clear();
        scratch
            .candidates
            .extend(self.by_name.iter().copied().filter(is_candidate));
        let position = scratch.rng.next_random_below(scratch.candidates.len());
        Some(self.members.get(*scratch.candidates.get(position)?)?.entry)
    }

    /// Describes how a message's destination is chosen.
    pub(crate) fn describe_destination_choice(&self, properties: &Properties<'_>) -> Choice {
        let by = match &self.rule {
            SelectionRule::Consistent { source, .. } => match source {
                HashSource::RoutingKey => ChosenBy::RoutingKey,
                HashSource::Header(name) => {
                    let mut fields = properties.header_fields();
                    ChosenBy::Header {
                        header: Name::truncated_from(name),
                        is_absent: !fields.any(|(other, _)| *other == **name),
                    }
                }
                HashSource::Property(property) => ChosenBy::Property {
                    property: property.name(),
                    is_absent: match property {
                        HashProperty::CorrelationId => properties.correlation_id.is_none(),
                        HashProperty::MessageId => properties.message_id.is_none(),
                        HashProperty::Timestamp => properties.timestamp.is_none(),
                    },
                },
            },
            SelectionRule::Modulus => ChosenBy::RoutingKeys,
            SelectionRule::Random => ChosenBy::Chance,
        };
        Choice {
            of: self.members.len(),
            by,
        }
    }

    /// Returns every destination that is not deleted, each with its oldest binding.
    pub(crate) fn live_destinations<'a>(
        &'a self,
        filter: DestinationFilter<'a>,
    ) -> impl Iterator<Item = IndexedBinding> + 'a {
        let members = self.members.iter().map(|(_, member)| member);
        members.filter_map(move |member| {
            let binding = member.bindings.first()?.slot;
            filter
                .accepts_destination(member.entry.node)
                .then_some(IndexedBinding {
                    binding,
                    ..member.entry
                })
        })
    }

    /// Calls `choose` with the number of destinations that are not deleted, and returns the slot of
    /// the one at the position that it picks.
    fn select_destination_by_position(
        &self,
        filter: DestinationFilter<'_>,
        scratch: &mut SelectionState,
        choose: impl FnOnce(usize, &mut SelectionState) -> Option<usize>,
    ) -> Option<usize> {
        if filter.accepts_all() {
            let position = choose(self.by_name.len(), scratch)?;
            return self.by_name.get(position).copied();
        }

        // The buffer is taken out for the call, because `choose` borrows all of `scratch`.
        let mut candidates = std::mem::take(&mut scratch.candidates);
        candidates.clear();
        candidates.extend(
            self.by_name
                .iter()
                .copied()
                .filter(|slot| self.is_member_live(*slot, filter)),
        );
        let position = choose(candidates.len(), scratch);
        let slot = position.and_then(|position| candidates.get(position).copied());
        scratch.candidates = candidates;
        slot
    }

    /// Whether the binding is indexed as it should be: listed if and only if its weight is valid.
    pub(crate) fn contains(&self, binding: &Binding, entry: IndexedBinding) -> bool {
        let member_slot = self.member_slots.get(&entry.node);
        let member = member_slot.and_then(|member_slot| self.members.get(*member_slot));
        let is_listed = member.is_some_and(|member| {
            member
                .bindings
                .iter()
                .any(|other| other.slot == entry.binding)
        });
        is_listed == self.weight_of(binding).is_some()
    }

    /// Panics if `members`, `by_name` and `by_weight` disagree.
    pub(crate) fn check_invariants(&self) {
        assert_eq!(
            self.members.len(),
            self.member_slots.len(),
            "members are found"
        );
        let uses_weights = self.uses_weights();
        for (slot, member) in self.members.iter() {
            assert_eq!(self.member_slots.get(&member.entry.node), Some(&slot));
            assert!(!member.bindings.is_empty(), "a member has a binding");
            let placed = member.weight_and_position.map(|(weight, position)| {
                let placed = self.by_weight.get(weight, position);
                (weight, placed.map(|placed| placed.member))
            });
            let expected = match member.bindings.first() {
                Some(first) if uses_weights => Some((first.weight, Some(slot))),
                _ => None,
            };
            assert_eq!(placed, expected, "the oldest binding sets the weight");
        }

        let counted = if uses_weights {
            self.by_weight.len()
        } else {
            self.by_name.len()
        };
        assert_eq!(counted, self.members.len(), "each member is there once");
        let mut pairs = self.by_name.iter().zip(self.by_name.iter().skip(1));
        assert!(
            pairs.all(|(left, right)| self.compare_by_name(*left, *right) == Ordering::Less),
            "members are in order"
        );
    }
}

/// Hashes the part of the message that the exchange is configured to use.
fn hash_of_message(
    source: &HashSource,
    keys: &RoutingKeys<'_>,
    properties: &Properties<'_>,
    scratch: &mut SelectionState,
) -> u64 {
    let hash_text = |text: Option<&[u8]>| text.map_or(MISSING_VALUE_HASH, hash_of_key);
    scratch.used_properties |= *source != HashSource::RoutingKey;
    match source {
        HashSource::RoutingKey => hash_text(keys.iter().next()),
        HashSource::Header(name) => {
            let fields = properties.header_fields();
            hash_of_header(fields, name, &mut scratch.value)
        }
        HashSource::Property(HashProperty::CorrelationId) => hash_text(properties.correlation_id),
        HashSource::Property(HashProperty::MessageId) => hash_text(properties.message_id),
        HashSource::Property(HashProperty::Timestamp) => {
            let seconds = properties.timestamp.map(|seconds| seconds.to_string());
            hash_text(seconds.as_deref().map(str::as_bytes))
        }
    }
}

/// Hashes a string header as its bytes, and any other type in its canonical encoding. If the header
/// is repeated, the last one counts.
fn hash_of_header(fields: Fields<'_>, name: &[u8], canonical: &mut Vec<u8>) -> u64 {
    match fields.filter(|(other, _)| *other == name).last() {
        None | Some((_, Value::Void)) => MISSING_VALUE_HASH,
        Some((_, Value::LongString(text) | Value::Binary(text))) => hash_of_key(text),
        Some((_, value)) => {
            canonical.clear();
            // The prefix distinguishes the value from a string that looks like its encoding.
            canonical.put_u8(0);
            put_canonical_value(canonical, value, ValueSource::Message);
            hash_of_key(canonical)
        }
    }
}

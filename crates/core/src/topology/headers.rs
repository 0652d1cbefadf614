//! The binding index of a headers exchange (AMQP 0-9-1 §3.1.3.4).
//!
//! Each distinct condition (a header name, with or without a value) has a number. A message is
//! converted once into the numbers of the conditions that it satisfies. An `any` binding is listed
//! under each of its conditions. An `all` binding is a set of numbers, and matches if that is a
//! subset of the message's set ([`SubsetIndex`]). Bindings that require a header value which the
//! message does not have are never examined.

use menzil_model::fact::ExchangeDefinition;
use menzil_model::table::Fields;
use menzil_model::{Map, Table, Value};

use super::canonical::{ValueSource, put_canonical_value};
use super::carbon_copy::BCC;
use super::criteria::{HeaderCriteria, MatchMode, empty_string_matches_any};
use super::index::IndexedBinding;
use super::slab::Slab;
use super::subset::{self, SubsetIndex};

/// The bindings of a headers exchange, indexed by condition.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeadersIndex {
    names: Map<Box<[u8]>, HeaderConditions>,
    names_created: u64,
    conditions: Slab<Condition>,
    /// The `x-match=all` bindings, by their sets of conditions.
    match_all: SubsetIndex<IndexedBinding>,
    empty_matches_any: bool,
}

/// The conditions on one header name.
#[derive(Clone, Debug, Default)]
struct HeaderConditions {
    /// An id for the header name, used to detect a header that is repeated in a message.
    number: u64,
    /// The condition that the header is present, if a binding has it.
    present: Option<usize>,
    /// The conditions on the header's value, by canonical encoding.
    values: Map<Box<[u8]>, usize>,
}

#[derive(Clone, Debug, Default)]
struct Condition {
    /// The number of bindings with this condition.
    uses: usize,
    /// The `any` bindings with this condition, keyed by binding slot.
    match_any: Map<usize, IndexedBinding>,
}

/// Buffers for matching, reused between calls.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeadersMatchBuffers {
    value: Vec<u8>,
    fields: Vec<HeaderToMatch>,
    satisfied: Vec<usize>,
    subsets: subset::SubsetSearchBuffers,
    /// The total number of bindings and trie nodes examined, for measuring the cost of routing.
    pub(crate) visits: u64,
}

/// A message header that at least one binding tests.
#[derive(Clone, Copy, Debug)]
struct HeaderToMatch {
    header: u64,
    position: usize,
    present: Option<usize>,
    /// The condition that the header's value satisfies, if any.
    equal: Option<usize>,
}

impl HeadersIndex {
    pub(crate) fn new(exchange: &ExchangeDefinition) -> Self {
        Self {
            empty_matches_any: empty_string_matches_any(exchange),
            ..Self::default()
        }
    }

    /// Adds a binding and returns its position in the index, which is needed to remove it.
    pub(crate) fn insert(&mut self, arguments: &Table, entry: IndexedBinding) -> usize {
        let criteria = HeaderCriteria::from_arguments(arguments, self.empty_matches_any);
        let mut set = Vec::new();
        for (name, value) in criteria.conditions() {
            set.push(self.intern_condition(name, value));
        }
        set.sort_unstable();
        set.dedup();

        for number in &set {
            if let Some(condition) = self.conditions.get_mut(*number) {
                condition.uses += 1;
                if criteria.mode == MatchMode::Any {
                    condition.match_any.insert(entry.binding, entry);
                }
            }
        }
        match criteria.mode {
            MatchMode::All => self.match_all.insert(&set, entry),
            // An `any` binding is removed by its slot, so its position is unused.
            MatchMode::Any => 0,
        }
    }

    /// Removes a binding. Returns the binding that moved into its position, if any.
    pub(crate) fn remove(
        &mut self,
        arguments: &Table,
        binding: usize,
        position: usize,
    ) -> Option<IndexedBinding> {
        let criteria = HeaderCriteria::from_arguments(arguments, self.empty_matches_any);
        let set = self.condition_ids_of_binding(&criteria);
        let moved = match criteria.mode {
            MatchMode::All => self.match_all.remove(&set, position),
            MatchMode::Any => None,
        };

        let mut has_unused = false;
        for number in set {
            if let Some(condition) = self.conditions.get_mut(number) {
                condition.match_any.remove(&binding);
                condition.uses -= 1;
                has_unused |= condition.uses == 0;
            }
        }
        if has_unused {
            for (name, value) in criteria.conditions() {
                self.remove_condition_if_unused(name, value);
            }
        }
        moved
    }

    /// Returns the number of a condition, creating the condition if needed.
    fn intern_condition(&mut self, name: &[u8], value: Value<'_>) -> usize {
        if !self.names.contains_key(name) {
            self.names_created += 1;
            let header = HeaderConditions {
                number: self.names_created,
                ..HeaderConditions::default()
            };
            self.names.insert(Box::from(name), header);
        }
        let conditions = &mut self.conditions;
        let mut new_condition = || conditions.insert(Condition::default());
        match (self.names.get_mut(name), required_value(value)) {
            // The name was inserted above, so this arm is never reached.
            (None, _) => new_condition(),
            (Some(header), None) => *header.present.get_or_insert_with(new_condition),
            (Some(header), Some(value)) => {
                *header.values.entry(value).or_insert_with(new_condition)
            }
        }
    }

    fn find_condition(&self, name: &[u8], value: Value<'_>) -> Option<usize> {
        let header = self.names.get(name)?;
        match required_value(value) {
            None => header.present,
            Some(value) => header.values.get(&value).copied(),
        }
    }

    /// Returns the condition numbers of an existing binding, in ascending order.
    fn condition_ids_of_binding(&self, criteria: &HeaderCriteria<'_>) -> Vec<usize> {
        let mut set: Vec<usize> = criteria
            .conditions()
            .filter_map(|(name, value)| self.find_condition(name, value))
            .collect();
        set.sort_unstable();
        set.dedup();
        set
    }

    /// Removes a condition if no binding uses it.
    fn remove_condition_if_unused(&mut self, name: &[u8], value: Value<'_>) {
        let Some(number) = self.find_condition(name, value) else {
            return;
        };
        if self
            .conditions
            .get(number)
            .is_some_and(|condition| condition.uses > 0)
        {
            return;
        }
        self.conditions.remove(number);
        if let Some(header) = self.names.get_mut(name) {
            match required_value(value) {
                None => header.present = None,
                Some(value) => {
                    header.values.remove(&value);
                }
            }
            if header.present.is_none() && header.values.is_empty() {
                self.names.remove(name);
            }
        }
    }

    /// Calls `found` for every binding that matches the headers. An `any` binding is reported once
    /// per satisfied condition.
    pub(crate) fn for_each_match(
        &self,
        headers: Fields<'_>,
        scratch: &mut HeadersMatchBuffers,
        mut found: impl FnMut(IndexedBinding),
    ) {
        self.find_satisfied_conditions(headers, scratch);
        for number in &scratch.satisfied {
            if let Some(condition) = self.conditions.get(*number) {
                scratch.visits += condition.match_any.len() as u64;
                condition.match_any.values().copied().for_each(&mut found);
            }
        }
        scratch.visits +=
            self.match_all
                .find_subsets(&scratch.satisfied, &mut scratch.subsets, found);
    }

    /// Fills `scratch.satisfied` with the numbers of the conditions that the headers satisfy, in
    /// ascending order. If a header is repeated, the last one counts. `BCC` is private to the
    /// publisher and never matches.
    fn find_satisfied_conditions(&self, headers: Fields<'_>, scratch: &mut HeadersMatchBuffers) {
        let HeadersMatchBuffers {
            value: canonical,
            fields,
            satisfied,
            ..
        } = scratch;
        fields.clear();
        satisfied.clear();
        if self.names.is_empty() {
            return;
        }

        for (position, (name, value)) in headers.enumerate() {
            let Some(header) = self.names.get(name) else {
                continue;
            };
            if name == BCC {
                continue;
            }
            canonical.clear();
            let equal = if header.values.is_empty() || matches!(value, Value::Void) {
                None
            } else {
                put_canonical_value(canonical, value, ValueSource::Message);
                header.values.get(canonical.as_slice()).copied()
            };
            fields.push(HeaderToMatch {
                header: header.number,
                position,
                present: header.present,
                equal,
            });
        }

        // Keep only the last occurrence of each header.
        fields.sort_unstable_by_key(|field| (field.header, std::cmp::Reverse(field.position)));
        fields.dedup_by_key(|field| field.header);
        for field in fields {
            satisfied.extend(field.present.into_iter().chain(field.equal));
        }
        satisfied.sort_unstable();
    }

    /// Whether the binding is indexed at the expected position.
    pub(crate) fn contains(
        &self,
        arguments: &Table,
        entry: IndexedBinding,
        position: usize,
    ) -> bool {
        let criteria = HeaderCriteria::from_arguments(arguments, self.empty_matches_any);
        let set = self.condition_ids_of_binding(&criteria);
        match criteria.mode {
            MatchMode::All => self.match_all.get(&set, position) == Some(entry),
            MatchMode::Any => set.iter().all(|number| {
                let condition = self.conditions.get(*number);
                condition.is_some_and(|condition| {
                    condition.match_any.get(&entry.binding) == Some(&entry)
                })
            }),
        }
    }

    /// Panics unless the index holds exactly the conditions of `bindings`, the argument tables of
    /// the exchange's bindings.
    pub(crate) fn check_invariants<'a>(&self, bindings: impl Iterator<Item = &'a Table>) {
        self.match_all.check_invariants();
        let mut uses: Map<usize, usize> = Map::default();
        let mut match_all = 0;
        let mut match_any = 0;
        for arguments in bindings {
            let criteria = HeaderCriteria::from_arguments(arguments, self.empty_matches_any);
            let set = self.condition_ids_of_binding(&criteria);
            match criteria.mode {
                MatchMode::All => match_all += 1,
                MatchMode::Any => match_any += set.len(),
            }
            for number in set {
                *uses.entry(number).or_default() += 1;
            }
        }

        assert_eq!(
            self.match_all.len(),
            match_all,
            "sets are bindings for all conditions"
        );
        assert_eq!(self.conditions.len(), uses.len(), "conditions are used");
        for (number, condition) in self.conditions.iter() {
            assert_eq!(uses.get(&number), Some(&condition.uses), "uses are counted");
            match_any -= condition.match_any.len();
        }
        assert_eq!(match_any, 0, "lists hold bindings for any condition");
        let named: usize = self
            .names
            .values()
            .map(|header| header.values.len() + usize::from(header.present.is_some()))
            .sum();
        assert_eq!(named, self.conditions.len(), "each condition has a name");
    }
}

/// Returns the canonical value that a binding argument requires, or `None` for a presence test.
fn required_value(value: Value<'_>) -> Option<Box<[u8]>> {
    if matches!(value, Value::Void) {
        return None;
    }
    let mut canonical = Vec::new();
    put_canonical_value(&mut canonical, value, ValueSource::Binding);
    Some(canonical.into_boxed_slice())
}

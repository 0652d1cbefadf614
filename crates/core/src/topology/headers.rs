//! The binding index of a headers exchange (AMQP 0-9-1 §3.1.3.4).
//!
//! Each distinct condition (a header name, with or without a value) has an ID. A message is
//! converted once into the IDs of the conditions that it satisfies. An `any` binding is listed
//! under each of its conditions. An `all` binding is a set of IDs, and matches if that is a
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
    name_id: u64,
    /// The condition that the header is present, if a binding has it.
    presence_condition: Option<usize>,
    /// The conditions on the header's value, by canonical encoding.
    values: Map<Box<[u8]>, usize>,
}

#[derive(Clone, Debug, Default)]
struct Condition {
    /// The number of bindings with this condition.
    use_count: usize,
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
    name_id: u64,
    position: usize,
    presence_condition: Option<usize>,
    /// The condition that the header's value satisfies, if any.
    value_condition: Option<usize>,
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
        let mut condition_ids = Vec::new();
        for (name, value) in criteria.conditions() {
            condition_ids.push(self.intern_condition(name, value));
        }
        condition_ids.sort_unstable();
        condition_ids.dedup();

        for id in &condition_ids {
            if let Some(condition) = self.conditions.get_mut(*id) {
                condition.use_count += 1;
                if criteria.mode == MatchMode::Any {
                    condition.match_any.insert(entry.binding, entry);
                }
            }
        }
        match criteria.mode {
            MatchMode::All => self.match_all.insert(&condition_ids, entry),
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
        let condition_ids = self.condition_ids_of_binding(&criteria);
        let moved = match criteria.mode {
            MatchMode::All => self.match_all.remove(&condition_ids, position),
            MatchMode::Any => None,
        };

        let mut has_unused = false;
        for id in condition_ids {
            if let Some(condition) = self.conditions.get_mut(id) {
                condition.match_any.remove(&binding);
                condition.use_count -= 1;
                has_unused |= condition.use_count == 0;
            }
        }
        if has_unused {
            for (name, value) in criteria.conditions() {
                self.remove_condition_if_unused(name, value);
            }
        }
        moved
    }

    /// Returns the ID of a condition, creating the condition if needed.
    fn intern_condition(&mut self, name: &[u8], value: Value<'_>) -> usize {
        if !self.names.contains_key(name) {
            self.names_created += 1;
            let header = HeaderConditions {
                name_id: self.names_created,
                ..HeaderConditions::default()
            };
            self.names.insert(Box::from(name), header);
        }
        let conditions = &mut self.conditions;
        let mut new_condition = || conditions.insert(Condition::default());
        match (self.names.get_mut(name), required_value(value)) {
            // The name was inserted above, so this arm is never reached.
            (None, _) => new_condition(),
            (Some(header), None) => *header.presence_condition.get_or_insert_with(new_condition),
            (Some(header), Some(value)) => {
                *header.values.entry(value).or_insert_with(new_condition)
            }
        }
    }

    fn find_condition(&self, name: &[u8], value: Value<'_>) -> Option<usize> {
        let header = self.names.get(name)?;
        match required_value(value) {
            None => header.presence_condition,
            Some(value) => header.values.get(&value).copied(),
        }
    }

    /// Returns the condition IDs of an existing binding, in ascending order.
    fn condition_ids_of_binding(&self, criteria: &HeaderCriteria<'_>) -> Vec<usize> {
        let mut condition_ids: Vec<usize> = criteria
            .conditions()
            .filter_map(|(name, value)| self.find_condition(name, value))
            .collect();
        condition_ids.sort_unstable();
        condition_ids.dedup();
        condition_ids
    }

    /// Removes a condition if no binding uses it.
    fn remove_condition_if_unused(&mut self, name: &[u8], value: Value<'_>) {
        let Some(id) = self.find_condition(name, value) else {
            return;
        };
        if self
            .conditions
            .get(id)
            .is_some_and(|condition| condition.use_count > 0)
        {
            return;
        }
        self.conditions.remove(id);
        if let Some(header) = self.names.get_mut(name) {
            match required_value(value) {
                None => header.presence_condition = None,
                Some(value) => {
                    header.values.remove(&value);
                }
            }
            if header.presence_condition.is_none() && header.values.is_empty() {
                self.names.remove(name);
            }
        }
    }

    /// Calls `on_match` for every binding that matches the headers. An `any` binding is reported
    /// once per satisfied condition.
    pub(crate) fn for_each_match(
        &self,
        headers: Fields<'_>,
        scratch: &mut HeadersMatchBuffers,
        mut on_match: impl FnMut(IndexedBinding),
    ) {
        self.find_satisfied_conditions(headers, scratch);
        for id in &scratch.satisfied {
            if let Some(condition) = self.conditions.get(*id) {
                scratch.visits += condition.match_any.len() as u64;
                condition
                    .match_any
                    .values()
                    .copied()
                    .for_each(&mut on_match);
            }
        }
        scratch.visits +=
            self.match_all
                .find_subsets(&scratch.satisfied, &mut scratch.subsets, on_match);
    }

    /// Fills `scratch.satisfied` with the IDs of the conditions that the headers satisfy, in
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
            let value_condition = if header.values.is_empty() || matches!(value, Value::Void) {
                None
            } else {
                put_canonical_value(canonical, value, ValueSource::Message);
                header.values.get(canonical.as_slice()).copied()
            };
            fields.push(HeaderToMatch {
                name_id: header.name_id,
                position,
                presence_condition: header.presence_condition,
                value_condition,
            });
        }

        // Keep only the last occurrence of each header.
        fields.sort_unstable_by_key(|field| (field.name_id, std::cmp::Reverse(field.position)));
        fields.dedup_by_key(|field| field.name_id);
        for field in fields {
            satisfied.extend(
                field
                    .presence_condition
                    .into_iter()
                    .chain(field.value_condition),
            );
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
        let condition_ids = self.condition_ids_of_binding(&criteria);
        match criteria.mode {
            MatchMode::All => self.match_all.get(&condition_ids, position) == Some(entry),
            MatchMode::Any => condition_ids.iter().all(|id| {
                let condition = self.conditions.get(*id);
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
        let mut use_counts: Map<usize, usize> = Map::default();
        let mut match_all = 0;
        let mut match_any = 0;
        for arguments in bindings {
            let criteria = HeaderCriteria::from_arguments(arguments, self.empty_matches_any);
            let condition_ids = self.condition_ids_of_binding(&criteria);
            match criteria.mode {
                MatchMode::All => match_all += 1,
                MatchMode::Any => match_any += condition_ids.len(),
            }
            for id in condition_ids {
                *use_counts.entry(id).or_default() += 1;
            }
        }

        assert_eq!(
            self.match_all.len(),
            match_all,
            "sets are bindings for all conditions"
        );
        assert_eq!(
            self.conditions.len(),
            use_counts.len(),
            "conditions are used"
        );
        for (id, condition) in self.conditions.iter() {
            assert_eq!(
                use_counts.get(&id),
                Some(&condition.use_count),
                "uses are counted"
            );
            match_any -= condition.match_any.len();
        }
        assert_eq!(match_any, 0, "lists hold bindings for any condition");
        let named: usize = self
            .names
            .values()
            .map(|header| header.values.len() + usize::from(header.presence_condition.is_some()))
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

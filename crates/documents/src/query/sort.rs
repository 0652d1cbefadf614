//! Sorts documents. Invariant: documents with equal keys keep their order.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::budget::MemoryQuota;
use super::geo::DistanceSort;
use super::json::{Document, NeededFields};
use super::path::{self, Path};
use super::syntax::{self, operand_error};
use super::value::Value;
use crate::Error;

const KEYS_MAX: usize = 32;
/// The memory that a `BTreeMap` needs for an entry, besides its contents.
const ENTRY_BYTES: usize = 160;

pub(super) struct Sort {
    /// The keys, which are empty in a sort by distance.
    pub(super) keys: Vec<SortKey>,
    /// The origin of a sort by distance, from `$near`.
    near: Option<DistanceSort>,
    /// The top-level fields that must be parsed from each document.
    needed_fields: NeededFields,
}

pub(super) struct SortKey {
    pub(super) path: Path,
    pub(super) descending: bool,
}

/// A document's value for one sort key. `None` is an empty array, which comes before null.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SortValue {
    Ascending(Option<Value>),
    Descending(Reverse<Option<Value>>),
}

/// A sort in progress, which keeps only the first documents of its result.
pub(super) struct Sorter<'a> {
    sort: &'a Sort,
    /// The most documents that later stages can use.
    documents_max: u64,
    arrival_count: u64,
    /// Whether `_id` orders documents with equal keys, instead of their arrival.
    pub(super) breaks_ties_by_id: bool,
    /// The documents with their sizes in memory, ordered by sort values and then by arrival.
    documents: BTreeMap<(Vec<SortValue>, u64), (Document<'static>, usize)>,
}

impl Sort {
    pub(super) fn parse(operator: &str, keys: &Value) -> Result<Self, Error> {
        let fields = syntax::require_object(operator, keys)?;
        if !(1..=KEYS_MAX).contains(&fields.len()) {
            return Err(operand_error(operator, "1 to 32 fields"));
        }
        let mut keys = Vec::new();
        for (name, direction) in fields {
            let path = Path::parse_plain(operator, name)?;
            let Some(direction @ (1 | -1)) = direction.as_i64() else {
                let form = format!("1 (ascending) or -1 (descending) for {name:?}");
                return Err(operand_error(operator, &form));
            };
            let descending = direction < 0;
            keys.push(SortKey { path, descending });
        }
        Ok(Self::new(keys, None))
    }

    pub(super) fn by_distance(near: DistanceSort) -> Self {
        Self::new(Vec::new(), Some(near))
    }

    fn new(keys: Vec<SortKey>, near: Option<DistanceSort>) -> Self {
        let mut needed_fields = NeededFields::default();
        let sort = Self {
            keys,
            near,
            needed_fields: NeededFields::default(),
        };
        sort.add_needed_fields(&mut needed_fields);
        Self {
            needed_fields,
            ..sort
        }
    }

    pub(super) fn add_needed_fields(&self, needed_fields: &mut NeededFields) {
        // `_id` may be needed to break ties.
        needed_fields.add("_id");
        for key in &self.keys {
            needed_fields.add(key.path.first());
        }
        if let Some(near) = &self.near {
            for name in near.path.iter().map(Path::first).chain(["lat", "lon"]) {
                needed_fields.add(name);
            }
        }
    }

    /// Returns the values by which a document is sorted.
    pub(super) fn sort_values(&self, document: &Value, ties_by_id: bool) -> Vec<SortValue> {
        let distance = self
            .near
            .as_ref()
            .map(|near| SortValue::Ascending(near.distance(document).map(Value::from_f64)));
        let id = ties_by_id.then(|| SortValue::Ascending(document.get("_id").cloned()));
        self.keys
            .iter()
            .map(|key| key.sort_value(document))
            .chain(distance)
            .chain(id)
            .collect()
    }
}

impl SortKey {
    /// An array sorts by its lowest element when ascending, and by its highest when descending.
    fn sort_value(&self, document: &Value) -> SortValue {
        let mut found = Vec::new();
        collect_values(document, self.path.parts(), &mut found);
        if self.descending {
            SortValue::Descending(Reverse(found.into_iter().max().flatten().cloned()))
        } else {
            SortValue::Ascending(found.into_iter().min().flatten().cloned())
        }
    }
}

/// Collects the values at a path, with `None` for an empty array and null for a missing field.
fn collect_values<'a>(value: &'a Value, parts: &[String], found: &mut Vec<Option<&'a Value>>) {
    const NULL: &Value = &Value::Null;
    match (value.as_array(), parts.split_first()) {
        (None, None) => found.push(Some(value)),
        (None, Some((part, rest))) => collect_values(value.get(part).unwrap_or(NULL), rest, found),
        (Some([]), None) => found.push(None),
        (Some([]), Some(_)) => found.push(Some(NULL)),
        (Some(items), None) => found.extend(items.iter().map(Some)),
        (Some(items), Some((part, rest))) => {
            // The part is either a position in the array, or a field of each element.
            match path::parse_array_index(part).and_then(|index| items.get(index)) {
                // A nested array that is selected by its position is compared as a whole.
                Some(item @ Value::Array(nested)) if rest.is_empty() && !nested.is_empty() => {
                    found.push(Some(item));
                }
                Some(item) => collect_values(item, rest, found),
                None => {
                    for item in items {
                        collect_values(item.get(part).unwrap_or(NULL), rest, found);
                    }
                }
            }
        }
    }
}

impl SortValue {
    fn bytes(&self) -> usize {
        let (Self::Ascending(value) | Self::Descending(Reverse(value))) = self;
        size_of::<Self>() + value.as_ref().map_or(0, Value::memory_bytes)
    }
}

pub(super) fn sort_values_bytes(sort_values: &[SortValue]) -> usize {
    sort_values.iter().map(SortValue::bytes).sum()
}

impl<'a> Sorter<'a> {
    pub(super) fn new(sort: &'a Sort, documents_max: u64) -> Self {
        Self {
            sort,
            documents_max,
            arrival_count: 0,
            breaks_ties_by_id: false,
            documents: BTreeMap::new(),
        }
    }

    pub(super) fn push(
        &mut self,
        document: Document<'_>,
        memory: &mut MemoryQuota,
    ) -> Result<(), Error> {
        let fields = document.parse_fields(&self.sort.needed_fields)?;
        let sort_values = self.sort.sort_values(&fields, self.breaks_ties_by_id);
        if self.documents.len() as u64 >= self.documents_max {
            // The document replaces the last one, if it sorts before it.
            let Some(last) = self.documents.last_entry() else {
                return Ok(());
            };
            let (last_sort_values, _) = last.key();
            if sort_values >= *last_sort_values {
                return Ok(());
            }
            let (_, last_bytes) = last.remove();
            memory.release(last_bytes);
        }

        let bytes = ENTRY_BYTES + document.memory_bytes() + sort_values_bytes(&sort_values);
        memory.reserve(
            bytes,
            "the sort",
            "lower the limit and skip, narrow the filter, or sort by _id or _received_at",
        )?;
        self.arrival_count += 1;
        let entry = (document.into_owned(), bytes);
        self.documents
            .insert((sort_values, self.arrival_count), entry);
        Ok(())
    }

    /// Takes the next document of the result.
    pub(super) fn pop(&mut self, memory: &mut MemoryQuota) -> Option<Document<'static>> {
        let (_, (document, bytes)) = self.documents.pop_first()?;
        memory.release(bytes);
        Some(document)
    }
}

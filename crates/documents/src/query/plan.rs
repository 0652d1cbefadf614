//! Decides how a stored collection is read: with which indexes, and in which order.
//!
//! The fields `_id` and `_received_at` are copied to the table columns `id` and `received_at`,
//! which are always indexed. Users can create indexes on other paths.
//!
//! The choice is not left to SQLite or PostgreSQL. With `ORDER BY id LIMIT n`, both scan the
//! primary key even if another index would find the few documents that match.

use super::filter::{Condition, Filter, Predicate};
use super::geo::LatitudeRange;
use super::keys::{self, ColumnRange, KeySet};
use super::path::Path;
use super::sort::SortKey;
use super::stage::Stage;
use super::translate;

/// The most indexes that one query tries.
const LOOKUPS_MAX: usize = 3;

/// An order that the columns' indexes provide.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct IndexOrder {
    /// Whether `received_at` descends, or `None` if the order is by `id` alone.
    pub(super) time_descending: Option<bool>,
    pub(super) id_descending: bool,
}

/// A search in the index of one path. Every matching document has one of these index keys, or an
/// array on the path.
#[derive(Clone)]
pub(super) struct IndexLookup {
    pub(super) path: Path,
    pub(super) keys: KeySet,
    /// Whether all strings must be read as well as the range in `keys`. This is needed for a time
    /// field, which can hold a number or a string.
    pub(super) includes_texts: bool,
}

pub(super) struct Plan<'a> {
    pub(super) filter: Option<&'a Filter>,
    pub(super) order: IndexOrder,
    /// The first and last `_id` that can match.
    pub(super) ids: ColumnRange,
    /// The lookups that an index can answer, with the most promising first.
    pub(super) lookups: Vec<IndexLookup>,
    /// The stages that remain to be run after `filter` and `order` have been applied.
    pub(super) remaining_stages: &'a [Stage],
}

impl<'a> Plan<'a> {
    /// Plans the reading for `stages`. `indexes` lists the paths on which users have created an
    /// index.
    pub(super) fn new(stages: &'a [Stage], indexes: &[String]) -> Self {
        let (filter, mut rest) = match stages {
            [Stage::Match(filter, _), rest @ ..] => (Some(filter), rest),
            _ => (None, stages),
        };

        // A sort that the columns' indexes provide needs no stage.
        let mut order = IndexOrder::default();
        if let [Stage::Sort(sort), later @ ..] = rest
            && !sort.keys.is_empty()
            && let Some(index_order) = IndexOrder::from_sort_keys(&sort.keys)
        {
            order = index_order;
            rest = later;
        }

        let mut lookups = filter.map_or_else(Vec::new, |filter| index_lookups(filter, indexes));
        // A range of `_id` limits every statement, instead of being a lookup.
        let mut ids = ColumnRange::ALL;
        lookups.retain(|lookup| match &lookup.keys {
            KeySet::Range(low, high) if lookup.path.is_field("_id") => {
                ids = keys::integer_bounds(low, high);
                false
            }
            KeySet::Range(..) | KeySet::Points(_) => true,
        });
        lookups.truncate(LOOKUPS_MAX);
        Self {
            filter,
            order,
            ids,
            lookups,
            remaining_stages: rest,
        }
    }

    /// Returns the sort order of a leading group, if the columns' indexes provide it.
    pub(super) fn group_order(&self) -> Option<IndexOrder> {
        let [Stage::Group(group), ..] = self.remaining_stages else {
            return None;
        };
        if self.order != IndexOrder::default() {
            return None;
        }
        IndexOrder::from_sort_keys(&group.order.as_ref()?.keys)
    }
}

impl IndexOrder {
    /// Returns the order of some sort keys, or `None` if the columns do not provide it. `_id` is
    /// unique, so keys after it have no effect.
    pub(super) fn from_sort_keys(keys: &[SortKey]) -> Option<Self> {
        let (time_descending, rest) = match keys {
            [time, rest @ ..] if time.path.is_field("_received_at") => {
                (Some(time.descending), rest)
            }
            keys => (None, keys),
        };
        let id_descending = match rest.first() {
            Some(key) if key.path.is_field("_id") => key.descending,
            Some(_) => return None,
            None => false,
        };
        Some(Self {
            time_descending,
            id_descending,
        })
    }
}

/// Returns one lookup for each indexed path that the filter restricts, most selective first.
fn index_lookups(filter: &Filter, indexes: &[String]) -> Vec<IndexLookup> {
    let is_indexed = |path: &Path| {
        translate::column_for_path(path).is_some() || indexes.contains(&path.parts().join("."))
    };
    let mut lookups: Vec<IndexLookup> = Vec::new();
    for new in filter
        .required_conditions()
        .into_iter()
        .filter_map(IndexLookup::from_condition)
    {
        match lookups
            .iter_mut()
            .find(|existing| existing.path == new.path)
        {
            Some(existing) => {
                existing.keys.narrow(new.keys);
                existing.includes_texts |= new.includes_texts;
            }
            None if is_indexed(&new.path) => lookups.push(new),
            None => {}
        }
    }
    // Equality on `_id` comes first, then other equalities by their number of keys, then ranges.
    lookups.sort_by_key(|lookup| match &lookup.keys {
        KeySet::Points(keys) => (!lookup.path.is_field("_id"), keys.len()),
        KeySet::Range(..) => (true, usize::MAX),
    });
    lookups
}

impl IndexLookup {
    pub(super) fn new(path: Path, keys: KeySet) -> Self {
        Self {
            path,
            keys,
            includes_texts: false,
        }
    }

    /// Returns a lookup of only the documents with an array on the path. It needs no keys, because
    /// every lookup includes those documents.
    pub(super) fn arrays_only(path: &Path) -> Self {
        Self::new(path.clone(), KeySet::Points(Vec::new()))
    }

    fn from_condition(condition: &Condition) -> Option<Self> {
        match condition {
            Condition::Field(path, Predicate::Time(numbers, _)) => {
                let (keys, _) = KeySet::from_predicate(numbers)?;
                Some(Self {
                    path: path.clone(),
                    keys,
                    includes_texts: true,
                })
            }
            Condition::Field(path, predicate) => {
                let (keys, _) = KeySet::from_predicate(predicate)?;
                Some(Self::new(path.clone(), keys))
            }
            Condition::Within(None, shape) => {
                let LatitudeRange { south, north } = shape.latitudes();
                Some(Self::new(
                    Path::from_field("lat"),
                    KeySet::numbers(south, north),
                ))
            }
            Condition::Within(Some(_), _) | Condition::Expression(_) => None,
        }
    }
}

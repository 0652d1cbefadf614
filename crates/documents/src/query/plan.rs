//! Decides how a stored collection is read: with which indexes, and in which order.
//!
//! The databases' planners are not asked, because `ORDER BY id LIMIT n` leads both to scan the
//! primary key even where an index has the few documents that match.

use super::filter::{Condition, Filter, Test};
use super::geo::Latitudes;
use super::keys::{self, Keys, Span};
use super::path::Path;
use super::sort::SortKey;
use super::stage::Stage;
use super::translate;

/// The most indexes that one query tries.
const LOOKUPS_MAX: usize = 3;

/// An order that the columns' indexes provide.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Order {
    /// Whether `received_at` descends, or `None` if the order is by `id` alone.
    pub(super) time_descending: Option<bool>,
    pub(super) id_descending: bool,
}

/// A search in the index of one path. Every matching document has one of these index keys, or an
/// array on the path.
#[derive(Clone)]
pub(super) struct Lookup {
    pub(super) path: Path,
    pub(super) keys: Keys,
    /// Whether all strings must be read as well as the range in `keys`. This is needed for a time
    /// field, which can hold a number or a string.
    pub(super) includes_texts: bool,
}

pub(super) struct Plan<'a> {
    pub(super) filter: Option<&'a Filter>,
    pub(super) order: Order,
    /// The first and last `_id` that can match.
    pub(super) ids: Span,
    /// The lookups that an index can answer, with the most promising first.
    pub(super) lookups: Vec<Lookup>,
    /// The stages after the filter and the order.
    pub(super) rest: &'a [Stage],
}

impl<'a> Plan<'a> {
    pub(super) fn new(stages: &'a [Stage], indexes: &[String]) -> Self {
        let (filter, mut rest) = match stages {
            [Stage::Match(filter, _), rest @ ..] => (Some(filter), rest),
            _ => (None, stages),
        };

        // A sort that the columns' indexes provide needs no stage.
        let mut order = Order::default();
        if let [Stage::Sort(sort), later @ ..] = rest
            && !sort.keys.is_empty()
            && let Some(index_order) = Order::of(&sort.keys)
        {
            order = index_order;
            rest = later;
        }

        let mut lookups = filter.map_or_else(Vec::new, |filter| lookups(filter, indexes));
        // A range of `_id` limits every statement, instead of being a lookup.
        let mut ids = Span::ALL;
        lookups.retain(|lookup| match &lookup.keys {
            Keys::Range(low, high) if lookup.path.is("_id") => {
                ids = keys::integers(low, high);
                false
            }
            Keys::Range(..) | Keys::Points(_) => true,
        });
        lookups.truncate(LOOKUPS_MAX);
        Self {
            filter,
            order,
            ids,
            lookups,
            rest,
        }
    }

    /// Returns the sort order of a leading group, if the columns' indexes provide it.
    pub(super) fn group_order(&self) -> Option<Order> {
        let [Stage::Group(group), ..] = self.rest else {
            return None;
        };
        if self.order != Order::default() {
            return None;
        }
        Order::of(&group.order.as_ref()?.keys)
    }
}

impl Order {
    /// Returns the order of some sort keys, or `None` if the columns do not provide it. `_id` is
    /// unique, so keys after it have no effect.
    pub(super) fn of(keys: &[SortKey]) -> Option<Self> {
        let (time_descending, rest) = match keys {
            [time, rest @ ..] if time.path.is("_received_at") => (Some(time.descending), rest),
            keys => (None, keys),
        };
        let id_descending = match rest.first() {
            Some(key) if key.path.is("_id") => key.descending,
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
fn lookups(filter: &Filter, indexes: &[String]) -> Vec<Lookup> {
    let indexed = |path: &Path| {
        translate::column(path).is_some() || indexes.contains(&path.parts().join("."))
    };
    let mut lookups: Vec<Lookup> = Vec::new();
    for new in filter.required().into_iter().filter_map(Lookup::of) {
        match lookups.iter_mut().find(|old| old.path == new.path) {
            Some(old) => {
                old.keys.narrow(new.keys);
                old.includes_texts |= new.includes_texts;
            }
            None if indexed(&new.path) => lookups.push(new),
            None => {}
        }
    }
    // Equality on `_id` comes first, then other equalities by their number of keys, then ranges.
    lookups.sort_by_key(|lookup| match &lookup.keys {
        Keys::Points(keys) => (!lookup.path.is("_id"), keys.len()),
        Keys::Range(..) => (true, usize::MAX),
    });
    lookups
}

impl Lookup {
    pub(super) fn new(path: Path, keys: Keys) -> Self {
        Self {
            path,
            keys,
            includes_texts: false,
        }
    }

    /// Returns a lookup of only the documents with an array on the path. It needs no keys, because
    /// every lookup includes those documents.
    pub(super) fn arrays(path: &Path) -> Self {
        Self::new(path.clone(), Keys::Points(Vec::new()))
    }

    fn of(condition: &Condition) -> Option<Self> {
        match condition {
            Condition::Field(path, Test::Time(numbers, _)) => {
                let (keys, _) = Keys::of(numbers)?;
                Some(Self {
                    path: path.clone(),
                    keys,
                    includes_texts: true,
                })
            }
            Condition::Field(path, test) => {
                let (keys, _) = Keys::of(test)?;
                Some(Self::new(path.clone(), keys))
            }
            Condition::Within(None, shape) => {
                let Latitudes { south, north } = shape.latitudes();
                Some(Self::new(Path::field("lat"), Keys::numbers(south, north)))
            }
            Condition::Within(Some(_), _) | Condition::Expression(_) => None,
        }
    }
}

//! Decides how a stored collection is read: with which indexes, and in which order.
//!
//! The databases' planners are not asked, because `ORDER BY id LIMIT n` leads both to scan the
//! primary key even where an index has the few documents that match.

use super::filter::{Condition, Filter, Test};
use super::keys::{self, Keys};
use super::path::Path;
use super::sort::SortKey;
use super::stage::Stage;
use super::translate;

/// Indexes that one query tries.
const LOOKUPS_MAX: usize = 3;

/// An order that the columns' indexes provide.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Order {
    /// `Some` if `received_at` comes before `id`, and true if it descends.
    pub(super) time_descending: Option<bool>,
    pub(super) id_descending: bool,
}

/// The keys that every match has in an index.
#[derive(Clone)]
pub(super) struct Lookup {
    pub(super) path: Path,
    pub(super) keys: Keys,
    /// Whether a match can also have any string, if `keys` is a range.
    pub(super) includes_texts: bool,
}

pub(super) struct Plan<'a> {
    pub(super) filter: Option<&'a Filter>,
    pub(super) order: Order,
    /// The first and last `_id` that can match.
    pub(super) ids: (i64, i64),
    /// The most promising first.
    pub(super) lookups: Vec<Lookup>,
    /// The stages after the filter and the order.
    pub(super) rest: &'a [Stage],
}

impl<'a> Plan<'a> {
    pub(super) fn new(stages: &'a [Stage], indexes: &[String]) -> Self {
        let (filter, rest) = match stages {
            [Stage::Match(filter, _), rest @ ..] => (Some(filter), rest),
            _ => (None, stages),
        };
        let (order, rest) = match rest {
            [Stage::Sort(sort), later @ ..] if !sort.keys.is_empty() => {
                Order::of(&sort.keys).map(|order| (order, later))
            }
            _ => None,
        }
        .unwrap_or_else(|| (Order::default(), rest));
        let mut lookups = filter.map_or_else(Vec::new, |filter| lookups(filter, indexes));
        let mut ids = (0, i64::MAX);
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

    /// The order of a first stage that groups, if the columns' indexes provide it.
    pub(super) fn group_order(&self) -> Option<Order> {
        let [Stage::Group(group), ..] = self.rest else {
            return None;
        };
        Order::of(&group.order.as_ref()?.keys).filter(|_| self.order == Order::default())
    }
}

impl Order {
    /// `_id` is unique, so keys after it have no effect.
    pub(super) fn of(keys: &[SortKey]) -> Option<Self> {
        let (time_descending, rest) = match keys {
            [time, rest @ ..] if time.path.is("_received_at") => (Some(time.descending), rest),
            keys => (None, keys),
        };
        let id_descending = match rest.first() {
            Some(id) => id.path.is("_id").then_some(id.descending)?,
            None => false,
        };
        Some(Self {
            time_descending,
            id_descending,
        })
    }
}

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

    /// The documents with an array on a path.
    pub(super) fn arrays(path: &Path) -> Self {
        Self::new(path.clone(), Keys::Points(Vec::new()))
    }

    fn of(condition: &Condition) -> Option<Self> {
        let (path, keys) = match condition {
            Condition::Field(path, Test::Time(numbers, _)) => {
                return Some(Self {
                    includes_texts: true,
                    ..Self::new(path.clone(), Keys::of(numbers)?.0)
                });
            }
            Condition::Field(path, test) => (path.clone(), Keys::of(test)?.0),
            Condition::Within(None, shape) => {
                let (south, north) = shape.latitudes();
                (Path::field("lat"), Keys::numbers(south, north))
            }
            Condition::Within(Some(_), _) | Condition::Expression(_) => return None,
        };
        Some(Self::new(path, keys))
    }
}

//! Reads documents in the order of an index, which is called a *walk*. A sort with a limit, or a
//! `$group` that needs one document of each group, can then stop early.
//!
//! A *key* is the SQL value that stands for a field in an index. A *band* is a range of consecutive
//! keys, and a *lookup* is a search for some keys in one index.
//!
//! An index only approximates the sort order: it rounds values, and has one key for all arrays. A
//! walk therefore reads the documents with arrays first, and then bands of growing size. The
//! query's pipeline still sorts the documents that it receives.
//!
//! Invariant: each document of a band sorts before the documents of all later bands, and no
//! document is read twice.

use std::collections::{BTreeSet, VecDeque};
use std::ops::ControlFlow::{Break, Continue};

use sea_query::{Expr, ExprTrait};

use super::expression::Expression;
use super::filter::Filter;
use super::group::{DecidingDocument, Group};
use super::json::{Document, NeededFields};
use super::key::{IndexKey, fill_sql_template};
use super::keys::{self, ColumnRange, KeyBound, KeySet};
use super::path::Path;
use super::plan::{IndexLookup, IndexOrder, Plan};
use super::scan::Scan;
use super::stage::{self, Stage};
use super::table::Table;
use super::translate;
use super::value::Value;
use crate::Error;
use crate::sink::CollectionInfo;

/// Each band is this many times as large as the previous one.
const BAND_GROWTH_FACTOR: u64 = 8;
/// The size of the largest band. If a band would be larger, all remaining documents are read at
/// once.
const BAND_DOCUMENTS_MAX: u64 = 200_000;
/// The number of ids that can be fetched from an index at little cost.
const FEW_IDS: u64 = 1000;
/// Finding one group in its index costs about as much as reading this many documents.
const DOCUMENTS_PER_GROUP_MIN: u64 = 100;
/// A walk is not used if there are too many groups. That limit grows with the collection, from this
/// minimum to [`GROUP_LIMIT_MAX`].
const GROUP_LIMIT_MIN: u64 = 16;
const GROUP_LIMIT_MAX: u64 = 10_000;
/// Another index is preferred if it finds at most this many times the documents of the next band.
const LOOKUP_TO_BAND_RATIO_MAX: u64 = 4;
/// The most groups that one statement lists.
const LOOKUP_GROUPS_MAX: usize = 2000;

/// Passes a document to the pipeline if it matches the filter, and returns whether it does.
type Offer<'a> = dyn FnMut(Document<'_>) -> Result<bool, Error> + 'a;

/// The documents that may match.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub(super) table: Table<'a>,
    pub(super) collection: &'a CollectionInfo,
    pub(super) plan: &'a Plan<'a>,
    pub(super) condition: Option<&'a Expr>,
    pub(super) ids: ColumnRange,
}

pub(super) struct Walk<'a> {
    source: Source<'a>,
    path: &'a Path,
    descending: bool,
    /// The order of documents with equal values, if the sort orders them by `_id`.
    tie_order: Option<IndexOrder>,
    goal: Goal<'a>,
}

/// What must still be found.
enum Goal<'a> {
    Documents(u64),
    /// One document for each of these values of a path.
    Groups(&'a Path, BTreeSet<Value>),
}

impl<'a> Walk<'a> {
    /// Plans a walk. Returns `None` if no index helps.
    pub(super) fn new(source: Source<'a>) -> Result<Option<Self>, Error> {
        // With a filter that can fail, skipping documents would hide errors.
        let can_fail = source.plan.filter.is_some_and(Filter::has_expression);
        if can_fail || source.plan.order != IndexOrder::default() {
            return Ok(None);
        }
        match source.plan.remaining_stages {
            [Stage::Sort(sort), later @ ..] => {
                let wanted = stage::input_limit(later);
                let Some((key, rest)) = sort.keys.split_first() else {
                    return Ok(None);
                };
                let helps = wanted <= BAND_DOCUMENTS_MAX && source.can_walk(&key.path)?;
                Ok(helps.then(|| Self {
                    source,
                    path: &key.path,
                    descending: key.descending,
                    tie_order: IndexOrder::from_sort_keys(rest)
                        .filter(|order| order.time_descending.is_none()),
                    goal: Goal::Documents(wanted),
                }))
            }
            [Stage::Group(group), ..] => Self::for_group(source, group),
            _ => Ok(None),
        }
    }

    /// Plans a walk for a `$group` that needs only the first or the last document of each group.
    /// The group's key must be one field or a constant.
    fn for_group(source: Source<'a>, group: &'a Group) -> Result<Option<Self>, Error> {
        let (Some(sort), Some(deciding)) = (&group.order, group.deciding_document()) else {
            return Ok(None);
        };
        // A group key such as `{"device": "$device"}` forms the same groups as its only field.
        let mut value = &group.key;
        if let Expression::Object(fields) = value
            && let [(_, only)] = fields.as_slice()
        {
            value = only;
        }
        let group_path = if let Expression::Field(path) = value {
            Some(path)
        } else if let Expression::Literal(_) = value {
            None
        } else {
            return Ok(None);
        };

        // All documents of a group have the same value at `group_path`, so the first sort key on
        // another path determines their order.
        let Some(key) = sort.keys.iter().find(|key| Some(&key.path) != group_path) else {
            return Ok(None);
        };
        if !source.can_walk(&key.path)? {
            return Ok(None);
        }

        let goal = match group_path {
            Some(path) => source
                .list_groups(path)?
                .map(|values| Goal::Groups(path, values)),
            None => Some(Goal::Documents(1)),
        };
        Ok(goal.map(|goal| Self {
            source,
            path: &key.path,
            descending: match deciding {
                DecidingDocument::First => key.descending,
                DecidingDocument::Last => !key.descending,
            },
            tie_order: None,
            goal,
        }))
    }

    /// Offers documents to the pipeline, band by band, until the goal is met or none are left.
    pub(super) fn run(mut self, offer: &mut Offer<'_>) -> Result<(), Error> {
        // A field that has its own table column is always a number, and never an array.
        if translate::column_for_path(self.path).is_none() {
            let arrays = IndexLookup::arrays_only(self.path);
            let scan = self.build_scan(std::slice::from_ref(&arrays.keys), None);
            let _ = scan.run(&[arrays], &mut |document| {
                offer(document)?;
                Ok(Continue(()))
            })?;
        }

        self.read_bands(offer)
    }

    fn read_bands(&mut self, offer: &mut Offer<'_>) -> Result<(), Error> {
        let mut unread_keys = self.key_sets_in_order();
        let mut band_size = self.goal.remaining();
        // Each time the band grows, check whether another index can supply all remaining documents
        // more cheaply. For groups, skip the first check: until some groups are found, the lookup
        // of the missing groups covers all documents.
        let mut checked_band_size = if matches!(self.goal, Goal::Groups(..)) {
            band_size
        } else {
            0
        };
        while self.goal.remaining() > 0 && !unread_keys.is_empty() {
            let has_grown = band_size > checked_band_size;
            checked_band_size = band_size;
            if has_grown && let Some(lookups) = self.lookups_for_rest(band_size)? {
                return self.read(unread_keys.make_contiguous(), &lookups, None, offer);
            }
            match unread_keys.pop_front() {
                Some(KeySet::Range(low, high)) => {
                    if let Some(rest) = self.read_range(low, high, band_size, offer)? {
                        unread_keys.push_front(rest);
                        band_size *= BAND_GROWTH_FACTOR;
                    }
                }
                Some(KeySet::Points(keys)) => {
                    // All objects share one key, although their values differ.
                    let order = if keys.contains(&IndexKey::Object) {
                        None
                    } else {
                        self.tie_order
                    };
                    self.read_band(KeySet::Points(keys), order, offer)?;
                }
                None => {}
            }
        }
        Ok(())
    }

    /// The keys that can match, by type in the order of the sort.
    fn key_sets_in_order(&self) -> VecDeque<KeySet> {
        let mut numbers = KeySet::all_numbers();
        let mut texts = KeySet::all_texts();
        let lookup = self.source.filter_lookup(self.path);
        if let Some(lookup) = lookup {
            numbers.narrow(lookup.keys.clone());
            if !lookup.includes_texts {
                texts.narrow(lookup.keys.clone());
            }
        }
        // A table column holds only numbers, and a range in a filter matches only numbers or
        // strings. Otherwise every type is read, in MongoDB's order.
        let mut types = if translate::column_for_path(self.path).is_some() {
            vec![numbers]
        } else if lookup.is_some() {
            vec![numbers, texts]
        } else {
            vec![
                KeySet::Points(vec![IndexKey::Missing, IndexKey::Null]),
                numbers,
                texts,
                KeySet::Points(vec![IndexKey::Object]),
                KeySet::Points(vec![IndexKey::Bool(false)]),
                KeySet::Points(vec![IndexKey::Bool(true)]),
            ]
        };
        if self.descending {
            types.reverse();
        }
        types.into()
    }

    /// Reads about `band_size` documents at the start of a range, and returns the rest of it.
    fn read_range(
        &mut self,
        low: KeyBound,
        high: KeyBound,
        band_size: u64,
        offer: &mut Offer<'_>,
    ) -> Result<Option<KeySet>, Error> {
        let whole_range = KeySet::Range(low.clone(), high.clone());
        let value =
            self.source
                .table
                .value_at(self.path, &whole_range, self.descending, band_size - 1)?;
        // The boundary is the key of the band's last document. If there is no such key inside the
        // range, the whole range is read as one band.
        let boundary = value
            .as_ref()
            .and_then(keys::value_to_key)
            .filter(|(key, _)| {
                (low.included || *key > low.key) && (high.included || *key < high.key)
            });
        let Some((key, is_exact)) = boundary else {
            self.read_band(whole_range, None, offer)?;
            return Ok(None);
        };

        // Split the range at the boundary key, which forms a band of its own. If that key is exact,
        // the documents of its band have equal values and can be read in `tie_order`.
        let end = KeyBound::new(key.clone(), false);
        let lower_range = KeySet::Range(low, end.clone());
        let upper_range = KeySet::Range(end, high);
        let (near, far) = if self.descending {
            (upper_range, lower_range)
        } else {
            (lower_range, upper_range)
        };
        self.read_band(near, None, offer)?;
        let boundary_order = if is_exact { self.tie_order } else { None };
        self.read_band(KeySet::Points(vec![key]), boundary_order, offer)?;
        Ok(Some(far))
    }

    /// The lookups with which to read all remaining documents, if that is cheaper than a band.
    fn lookups_for_rest(&self, band_size: u64) -> Result<Option<Vec<IndexLookup>>, Error> {
        let ColumnRange { first, last } = self.source.ids;
        let others = self.other_lookups();
        if band_size > BAND_DOCUMENTS_MAX || last.saturating_sub(first) < band_size.cast_signed() {
            return Ok(Some(others));
        }
        for lookup in others {
            if self
                .source
                .finds_at_most(&lookup, LOOKUP_TO_BAND_RATIO_MAX * band_size)?
            {
                return Ok(Some(vec![lookup]));
            }
        }
        Ok(None)
    }

    /// Lookups on other paths that include every document that is still wanted.
    fn other_lookups(&self) -> Vec<IndexLookup> {
        let mut lookups: Vec<_> = self
            .source
            .plan
            .lookups
            .iter()
            .filter(|lookup| lookup.path != *self.path)
            .cloned()
            .collect();
        if let Goal::Groups(path, values) = &self.goal
            && values.len() <= LOOKUP_GROUPS_MAX
            && let Some((keys, _)) = KeySet::equal_to(values)
        {
            lookups.insert(0, IndexLookup::new((*path).clone(), keys));
        }
        lookups
    }

    /// Reads the documents of one band. `order` may be given only if they all have the same sort
    /// value.
    fn read_band(
        &mut self,
        keys: KeySet,
        order: Option<IndexOrder>,
        offer: &mut Offer<'_>,
    ) -> Result<(), Error> {
        if self.goal.remaining() == 0 {
            return Ok(());
        }
        let band_lookup = IndexLookup::new(self.path.clone(), keys.clone());
        let mut lookups = self.other_lookups();
        // A single key may cover most of the collection. Only then are the other lookups tried
        // first.
        let is_points = matches!(keys, KeySet::Points(_));
        let is_large_band = is_points
            && !lookups.is_empty()
            && !self.source.finds_at_most(&band_lookup, FEW_IDS)?;
        if !is_large_band {
            lookups.clear();
        }
        lookups.push(band_lookup);
        self.read(&[keys], &lookups, order, offer)
    }

    /// Reads the documents with these keys. With an `order` they arrive sorted, so reading stops at
    /// the goal.
    fn read(
        &mut self,
        keys: &[KeySet],
        lookups: &[IndexLookup],
        order: Option<IndexOrder>,
        offer: &mut Offer<'_>,
    ) -> Result<(), Error> {
        let scan = self.build_scan(keys, order);
        let flow = scan.run(lookups, &mut |document| {
            self.goal.offer_and_count(document, offer)?;
            let is_done = order.is_some() && self.goal.remaining() == 0;
            Ok(if is_done { Break(()) } else { Continue(()) })
        });
        flow.map(drop)
    }

    fn build_scan(&self, keys: &[KeySet], order: Option<IndexOrder>) -> Scan<'a> {
        let Source { table, ids, .. } = self.source;
        let dialect = table.dialect();
        let key_condition = keys
            .iter()
            .map(|keys| translate::key_condition(dialect, self.path, keys));
        // `CASE` keeps the database's planner from choosing an index for this condition. The
        // lookups determine which index is used.
        let template = "CASE WHEN {} THEN TRUE ELSE FALSE END";
        let key_condition = key_condition
            .reduce(ExprTrait::or)
            .map(|condition| fill_sql_template(dialect, template, [condition]));
        let conditions = key_condition
            .into_iter()
            .chain(self.source.condition.cloned());
        let wanted = if order.is_some() {
            self.goal.remaining()
        } else {
            u64::MAX
        };
        let condition = conditions.reduce(ExprTrait::and);
        Scan::new(table, order.unwrap_or_default(), condition, ids, wanted)
    }
}

impl<'a> Source<'a> {
    /// The filter's lookup on a path.
    fn filter_lookup(self, path: &Path) -> Option<&'a IndexLookup> {
        self.plan.lookups.iter().find(|lookup| lookup.path == *path)
    }

    fn finds_at_most(self, lookup: &IndexLookup, ids_max: u64) -> Result<bool, Error> {
        Ok(self.table.lookup_ids(lookup, self.ids, ids_max)?.is_some())
    }

    fn has_index(self, path: &Path) -> bool {
        self.collection.indexes.contains(&path.parts().join("."))
    }

    /// Whether a walk along `path` is worthwhile. The path must be indexed, and few documents may
    /// have an array on it. If the filter lists the values of the path, they are looked up directly
    /// instead.
    fn can_walk(self, path: &Path) -> Result<bool, Error> {
        if self
            .filter_lookup(path)
            .is_some_and(|lookup| matches!(lookup.keys, KeySet::Points(_)))
        {
            return Ok(false);
        }
        Ok(translate::column_for_path(path).is_some()
            || (self.has_index(path)
                && self.finds_at_most(&IndexLookup::arrays_only(path), FEW_IDS)?))
    }

    /// Lists the distinct values at `path` that may match, each of which is one group. Returns
    /// `None` if the path's index cannot distinguish all values, for example because a document has
    /// an array there, or if reading the documents is cheaper.
    fn list_groups(self, path: &Path) -> Result<Option<BTreeSet<Value>>, Error> {
        if !self.has_index(path) || !self.finds_at_most(&IndexLookup::arrays_only(path), 0)? {
            return Ok(None);
        }
        let id_count = self.ids.last.saturating_sub(self.ids.first).unsigned_abs();
        let documents = Ord::min(id_count, self.collection.count);
        let groups_max =
            (documents / DOCUMENTS_PER_GROUP_MIN).clamp(GROUP_LIMIT_MIN, GROUP_LIMIT_MAX);
        for lookup in &self.plan.lookups {
            if self.finds_at_most(lookup, groups_max)? {
                return Ok(None);
            }
        }

        let mut low = KeyBound::new(IndexKey::Number(f64::NEG_INFINITY), true);
        let mut high = KeyBound::new(IndexKey::Array, false);
        if let Some(lookup) = self
            .filter_lookup(path)
            .filter(|lookup| !lookup.includes_texts)
        {
            match &lookup.keys {
                KeySet::Range(from, to) => {
                    low = from.clone();
                    high = to.clone();
                }
                KeySet::Points(keys) => return Ok(keys.iter().map(keys::key_to_value).collect()),
            }
        }

        self.read_distinct_values(path, low, &high, groups_max)
    }

    /// Finds the distinct values in a range by repeatedly reading the next higher value. Returns
    /// `None` if there are more than `groups_max`, or if several values can share one of the keys.
    fn read_distinct_values(
        self,
        path: &Path,
        mut low: KeyBound,
        high: &KeyBound,
        groups_max: u64,
    ) -> Result<Option<BTreeSet<Value>>, Error> {
        let descending = false;
        let offset = 0;
        let mut values = BTreeSet::new();
        for _ in 0..=groups_max {
            let rest = KeySet::Range(low, high.clone());
            let Some(value) = self.table.value_at(path, &rest, descending, offset)? else {
                return Ok(Some(values));
            };
            let Some((key, is_exact)) = keys::value_to_key(&value) else {
                break;
            };
            if !is_exact {
                break;
            }
            low = KeyBound::new(key, false);
            values.insert(value);
        }
        Ok(None)
    }
}

impl Goal<'_> {
    fn remaining(&self) -> u64 {
        match self {
            Self::Documents(count) => *count,
            Self::Groups(_, values) => values.len() as u64,
        }
    }

    /// Offers a document to the pipeline, and reduces the goal if the document matches.
    fn offer_and_count(
        &mut self,
        document: Document<'_>,
        offer: &mut Offer<'_>,
    ) -> Result<(), Error> {
        match self {
            Self::Documents(count) => {
                if offer(document)? {
                    *count = count.saturating_sub(1);
                }
            }
            Self::Groups(path, values) => {
                let value = path
                    .value_in(&*document.parse_fields(&NeededFields::only(path.first()))?)
                    .clone();
                if offer(document)? {
                    values.remove(&value);
                }
            }
        }
        Ok(())
    }
}

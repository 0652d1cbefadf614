//! Filtering, sorting, pagination and column selection for lists, as in RabbitMQ.
//!
//! An item is converted to JSON only when it is written, so a page costs little more than its
//! items.

mod parts;

use std::borrow::Cow;
use std::cell::Cell;
use std::cmp::Ordering;
use std::ops::Range;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use menzil_core::Pattern;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

use super::error::ApiError;
use super::reply::{Reply, ok};
use crate::http::request::query::Query;
pub(crate) use parts::ListPart;

/// An item of a list.
pub(crate) trait ListItem {
    /// Returns the text that the `name` option filters on.
    fn name(&self) -> Cow<'_, str>;

    /// Returns the complete item.
    fn json(&self) -> Value;

    /// Returns a single field, if that is cheaper than building the complete item.
    fn field(&self, _path: &str) -> Option<Value> {
        None
    }

    /// Returns the value at a path such as `message_stats.publish`; null if there is none.
    fn sort_key(&self, path: &str) -> Value {
        let value = self
            .field(path)
            .or_else(|| take_field(&mut self.json(), path));
        value.unwrap_or_default()
    }

    /// Returns the value of [`ListItem::sort_key`] for the request's `sort` option, if it is cached.
    fn cached_sort_key(&self) -> Option<&Value> {
        None
    }

    /// The fields that the option `search` looks at besides the name. [`ListItem::field`] must
    /// provide them.
    const SEARCH_FIELDS: &'static [&'static str] = &[];
}

impl ListItem for Value {
    const SEARCH_FIELDS: &'static [&'static str] = &[
        "user",
        "vhost",
        "exchange",
        "pattern",
        "upstream",
        "upstream_queue",
    ];

    fn name(&self) -> Cow<'_, str> {
        let name = self.get("name").and_then(Self::as_str);
        name.unwrap_or_default().into()
    }

    fn json(&self) -> Value {
        self.clone()
    }

    fn field(&self, path: &str) -> Option<Value> {
        path.split('.')
            .try_fold(self, |parent, key| parent.get(key))
            .cloned()
    }
}

/// A named item whose JSON is built only when it is needed.
pub(crate) struct LazyItem<F> {
    pub(crate) name: String,
    pub(crate) to_json: F,
}

impl<F: Fn() -> Value> ListItem for LazyItem<F> {
    fn name(&self) -> Cow<'_, str> {
        Cow::from(&self.name)
    }

    fn json(&self) -> Value {
        (self.to_json)()
    }

    fn field(&self, path: &str) -> Option<Value> {
        (path == "name").then(|| self.name().into())
    }
}

impl Query {
    /// Responds with the requested columns of one object.
    pub(crate) fn object_response(&self, object: Value) -> Reply {
        ok(&self.columns()?.select(object))
    }

    /// Responds with a filtered, sorted and paginated list. Without a sort option, the items keep
    /// their order.
    pub(crate) fn list_response<T: ListItem>(&self, mut items: Vec<T>) -> Reply {
        let columns = self.columns()?;
        let total_count = items.len();
        self.filter(&mut items, "search", T::SEARCH_FIELDS)?;
        // The option `name` applies only to paginated lists.
        if self.page()?.is_some() {
            let other_fields = &[];
            self.filter(&mut items, "name", other_fields)?;
        }
        let filtered_count = items.len();

        let page_range = self.page_range()?;
        // In a cluster, this list may be one part that another node merges. Any of its items up to
        // the end of the page may belong on the merged page, so all are sent with their sort keys.
        if let Some(part) = self.list_part() {
            let mut rows = self
                .sorted(&items, 0..page_range.end)
                .into_iter()
                .map(|item| {
                    let keys = part.sort_keys(self, &|path| item.sort_key(path));
                    (keys, columns.select(item.json()))
                });
            return parts::reply(total_count, filtered_count, &mut rows);
        }
        let page = self.sorted(&items, page_range);
        self.reply(
            total_count,
            filtered_count,
            page.len(),
            Items {
                columns,
                items: &page,
            },
        )
    }

    /// Returns the positions of the requested page, or all positions if no page is requested.
    fn page_range(&self) -> Result<Range<usize>, ApiError> {
        let Some((page, size)) = self.page()? else {
            return Ok(0..usize::MAX);
        };
        let start = (page - 1).saturating_mul(size);
        Ok(start..page.saturating_mul(size))
    }

    /// Responds with the items as an array, or as the requested page.
    fn reply(
        &self,
        total_count: usize,
        filtered_count: usize,
        item_count: usize,
        items: impl Serialize,
    ) -> Reply {
        let Some((page, page_size)) = self.page()? else {
            return ok(&items);
        };
        if self.page_range()?.start > filtered_count {
            let reason = format!(
                "Page out of range, page: {page} page size: {page_size}, len: {filtered_count}"
            );
            return Err(ApiError::new(
                StatusCode::BAD_REQUEST,
                "page_out_of_range",
                reason,
            ));
        }

        ok(&Page {
            filtered_count,
            item_count,
            items,
            page,
            page_count: filtered_count.div_ceil(page_size),
            page_size,
            total_count,
        })
    }

    /// Returns the page number and the page size, both at least 1, if a page is requested.
    fn page(&self) -> Result<Option<(usize, usize)>, ApiError> {
        let Some(page) = self.text("page") else {
            return Ok(None);
        };
        let size = self.text("page_size");
        match (page.parse(), size.map_or(Ok(PAGE_SIZE_DEFAULT), str::parse)) {
            (Ok(page @ 1..), Ok(size @ 1..=PAGE_SIZE_MAX)) => Ok(Some((page, size))),
            _ => Err(ApiError::new(
                StatusCode::BAD_REQUEST,
                "invalid_pagination_parameters",
                format_args!(
                    "Invalid pagination parameters: page number {page}, page size {}",
                    size.unwrap_or("undefined")
                ),
            )),
        }
    }

    /// Keeps the items whose name, or one of whose `fields`, matches the option.
    fn filter<T: ListItem>(
        &self,
        items: &mut Vec<T>,
        option: &str,
        fields: &[&str],
    ) -> Result<(), ApiError> {
        let Some(search_text) = self.text(option) else {
            return Ok(());
        };
        if self.flag("use_regex") {
            let pattern = Pattern::caseless(search_text.as_bytes())
                .map_err(|error| ApiError::bad_request(format_args!("{option}: {error}")))?;
            let started_at = Instant::now();
            let exceeded_work_limit = Cell::new(false);
            let is_too_expensive =
                || exceeded_work_limit.get() || started_at.elapsed() > MATCHING_TIME_MAX;
            let is_match = |text: &str| {
                let result = pattern.try_match(text.as_bytes());
                if result.is_none() {
                    exceeded_work_limit.set(true);
                }
                result == Some(true)
            };
            items.retain(|item| !is_too_expensive() && item_matches(item, fields, &is_match));
            if is_too_expensive() {
                return Err(ApiError::bad_request(format_args!(
                    "{option}: the pattern takes too long to match; use a simpler one"
                )));
            }
        } else {
            let needle = search_text.to_lowercase();
            let is_match = |text: &str| text.to_lowercase().contains(&needle);
            items.retain(|item| item_matches(item, fields, &is_match));
        }
        Ok(())
    }

    /// Returns the items at these positions of the requested order. Equal items keep their order.
    fn sorted<'i, T: ListItem>(&self, items: &'i [T], positions: Range<usize>) -> Vec<&'i T> {
        let is_reversed = self.flag("sort_reverse");
        let keys: Vec<_> = match self.text("sort") {
            Some(path) => items
                .iter()
                .map(|item| match item.cached_sort_key() {
                    Some(key) => Cow::Borrowed(key),
                    None => Cow::Owned(item.sort_key(path)),
                })
                .collect(),
            None => Vec::new(),
        };
        let compare_indexes = |a: &usize, b: &usize| {
            let order = match (keys.get(*a), keys.get(*b)) {
                (Some(key_a), Some(key_b)) => compare(key_a, key_b).then(a.cmp(b)),
                _ => a.cmp(b),
            };
            if is_reversed { order.reverse() } else { order }
        };

        // Only the items up to the end of the page need to be sorted.
        let mut order: Vec<_> = (0..items.len()).collect();
        if positions.end < order.len() {
            order.select_nth_unstable_by(positions.end, compare_indexes);
            order.truncate(positions.end);
        }
        order.sort_unstable_by(compare_indexes);
        order
            .iter()
            .skip(positions.start)
            .filter_map(|index| items.get(*index))
            .collect()
    }

    fn columns(&self) -> Result<Columns<'_>, ApiError> {
        let paths: Vec<_> = self
            .text("columns")
            .into_iter()
            .flat_map(|columns| columns.split(','))
            .collect();
        if paths.len() > COLUMNS_MAX {
            return Err(ApiError::bad_request(format_args!(
                "columns: at most {COLUMNS_MAX} can be selected"
            )));
        }
        Ok(Columns(paths))
    }
}

/// Returns whether the item's name or one of its `fields` matches.
fn item_matches(item: &impl ListItem, fields: &[&str], is_match: &dyn Fn(&str) -> bool) -> bool {
    let mut values = fields.iter().filter_map(|path| item.field(path));
    is_match(&item.name()) || values.any(|value| value.as_str().is_some_and(is_match))
}

/// The paths of the requested fields. An empty list selects all fields.
struct Columns<'a>(Vec<&'a str>);

impl Columns<'_> {
    fn select(&self, object: Value) -> Value {
        if self.0.is_empty() {
            object
        } else {
            select_paths(object, &self.0)
        }
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Page<I> {
    /// The number of items that match the filters, on all pages.
    filtered_count: usize,
    item_count: usize,
    items: I,
    page: usize,
    page_count: usize,
    page_size: usize,
    total_count: usize,
}

/// Serializes the items of a page one at a time, with only the selected columns.
struct Items<'a, T> {
    columns: Columns<'a>,
    items: &'a [&'a T],
}

impl<T: ListItem> Serialize for Items<'_, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(
            self.items
                .iter()
                .map(|item| self.columns.select(item.json())),
        )
    }
}

/// Takes the field at a path such as `message_stats.publish`.
fn take_field(object: &mut Value, path: &str) -> Option<Value> {
    let found = path
        .split('.')
        .try_fold(object, |parent, key| parent.get_mut(key));
    found.map(Value::take)
}

/// Keeps only the fields on the given paths.
fn select_paths(value: Value, paths: &[&str]) -> Value {
    if let Value::Array(items) = value {
        return items
            .into_iter()
            .map(|item| select_paths(item, paths))
            .collect();
    }
    let Value::Object(fields) = value else {
        return value;
    };
    let mut selected = Map::new();
    for (key, value) in fields {
        let nested_paths: Vec<_> = paths
            .iter()
            .filter_map(|path| path.strip_prefix(&key)?.strip_prefix('.'))
            .collect();
        if paths.contains(&key.as_str()) {
            selected.insert(key, value);
        } else if !nested_paths.is_empty() {
            selected.insert(key, select_paths(value, &nested_paths));
        }
    }
    selected.into()
}

/// Orders numbers before booleans, and booleans before strings. A missing value counts as 0.
fn compare(a: &Value, b: &Value) -> Ordering {
    let number = |value: &Value| value.as_f64().unwrap_or(0.0);
    // `None` sorts before `Some`, so these pairs order the types as well as their values.
    let by_kind = (a.as_str(), a.as_bool()).cmp(&(b.as_str(), b.as_bool()));
    by_kind.then_with(|| number(a).total_cmp(&number(b)))
}

const PAGE_SIZE_DEFAULT: usize = 100;
const PAGE_SIZE_MAX: usize = 500;
const COLUMNS_MAX: usize = 100;
/// The time limit for matching a pattern against a whole list.
const MATCHING_TIME_MAX: Duration = Duration::from_secs(1);

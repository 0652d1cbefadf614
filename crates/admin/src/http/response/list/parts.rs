//! A list whose items are on several nodes.
//!
//! Each node filters and sorts its own items, and sends those up to the end of the requested page,
//! with the keys that order them. The page is then selected from the merged parts.

use std::cmp::Ordering;

use bytes::Bytes;
use menzil_model::Name;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

use super::{ApiError, Query, Reply, compare, ok};

/// Marks a request for one node's part of a list.
#[derive(Clone, Debug)]
pub(crate) struct ListPart {
    /// The fields of the default order that are needed to merge items of different nodes. The
    /// prefix `-` means descending.
    pub(crate) order: &'static [&'static str],
    /// Virtual hosts for which no leader answered. They must still appear in the list of virtual
    /// hosts.
    pub(crate) missing_vhosts: Vec<Name>,
}

/// One node's part of a list, as it is sent to the node that merges the parts.
#[derive(Default, Deserialize, Serialize)]
struct Rows {
    total_count: usize,
    filtered_count: usize,
    /// The sort keys and the JSON of each item.
    rows: Vec<(Vec<Value>, Box<RawValue>)>,
}

impl ListPart {
    /// Returns an item's sort keys: the key for the `sort` option, then the keys of the
    /// default order.
    pub(super) fn sort_keys(&self, query: &Query, value_at: &dyn Fn(&str) -> Value) -> Vec<Value> {
        let order = self
            .order
            .iter()
            .map(|path| value_at(path.trim_start_matches('-')));
        let requested_key = query.text("sort").map_or(Value::Null, value_at);
        [requested_key].into_iter().chain(order).collect()
    }
}

/// Responds with this node's part. Each row has the sort keys and the JSON of one item.
pub(super) fn reply(
    total_count: usize,
    filtered_count: usize,
    rows: &mut dyn Iterator<Item = (Vec<Value>, Value)>,
) -> Reply {
    let rows = rows
        .map(|(keys, item)| to_raw_value(&item).map(|item| (keys, item)))
        .collect::<Result<_, _>>()
        .map_err(ApiError::internal)?;
    ok(&Rows {
        total_count,
        filtered_count,
        rows,
    })
}

impl Query {
    /// Merges the parts into the response that [`Query::list_response`] would give on a single
    /// node.
    pub(crate) fn merge_lists(&self, order: &[&str], parts: &[Bytes]) -> Reply {
        let mut merged = Rows::default();
        for part in parts {
            let part: Rows = serde_json::from_slice(part).map_err(ApiError::internal)?;
            merged.total_count += part.total_count;
            merged.filtered_count += part.filtered_count;
            merged.rows.extend(part.rows);
        }
        // The sort is stable, so rows with equal keys keep the order that their node gave them.
        if self.flag("sort_reverse") {
            merged
                .rows
                .sort_by(|(a, _), (b, _)| compare_keys(order, b, a));
        } else {
            merged
                .rows
                .sort_by(|(a, _), (b, _)| compare_keys(order, a, b));
        }

        let page_range = self.page_range()?;
        let page: Vec<&RawValue> = merged
            .rows
            .iter()
            .take(page_range.end)
            .skip(page_range.start)
            .map(|(_, item)| &**item)
            .collect();
        self.reply(merged.total_count, merged.filtered_count, page.len(), &page)
    }
}

fn compare_keys(order: &[&str], a: &[Value], b: &[Value]) -> Ordering {
    // The first key belongs to the `sort` option, and is always ascending here.
    let descending = [false]
        .into_iter()
        .chain(order.iter().map(|path| path.starts_with('-')));
    for ((a, b), is_descending) in a.iter().zip(b).zip(descending) {
        let ordering = if is_descending {
            compare(b, a)
        } else {
            compare(a, b)
        };
        if ordering.is_ne() {
            return ordering;
        }
    }
    Ordering::Equal
}

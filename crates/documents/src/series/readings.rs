//! Finds the readings of a document.

use super::state::State;
use crate::document::Row;
use crate::document::leaves::{self, Leaf};
use crate::time;

/// Larger values could make a sum overflow, which PostgreSQL refuses.
const MAGNITUDE_MAX: f64 = 1e100;

/// The fields of the broker that can have numbers.
const ADDED: [&str; 6] = [
    "_id",
    "_received_at",
    "_element",
    "_original",
    "_headers",
    "_properties",
];

/// Calls `each` with the path and value of every reading, and returns their time.
pub(super) fn visit(
    row: &Row,
    state: &State,
    buffer: &mut String,
    each: &mut dyn FnMut(&str, f64),
) -> i64 {
    let time_fields = state.time_fields(row.id);
    let mut stated = None;
    let mut found = None;
    let plausible = |leaf: Leaf<'_>| {
        leaf.time()
            .filter(|it| time::is_plausible(*it, row.received_at))
    };
    leaves::visit(&row.doc, buffer, &mut |path, leaf| {
        if path == "_time" {
            stated = plausible(leaf);
        } else if let Some(rank) = time_fields.iter().position(|field| field == path) {
            // The sinks return keys in different orders, so the order of the fields decides.
            if stated.is_none() && found.is_none_or(|(other, _)| rank < other) {
                found = plausible(leaf).map(|time| (rank, time)).or(found);
            }
        } else if let Leaf::Number(value) = leaf
            && value.abs() <= MAGNITUDE_MAX
            && !is_added(path)
        {
            each(path, value);
        }
    });
    let time = stated.or_else(|| found.map(|(_, time)| time));
    time.unwrap_or_else(|| row.received_at.cast_signed())
}

fn is_added(path: &str) -> bool {
    path.starts_with('_') && ADDED.contains(&path.split('.').next().unwrap_or(path))
}

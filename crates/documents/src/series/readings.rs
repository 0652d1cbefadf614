//! Finds the readings of a document, which are the numbers outside arrays that time series record.

use super::state::State;
use crate::document::Row;
use crate::document::leaves::{self, Leaf};
use crate::time;

/// The largest magnitude of a reading. Larger values could make a sum overflow, which is an error
/// in PostgreSQL.
const MAGNITUDE_MAX: f64 = 1e100;

/// Fields that the broker adds to a document. The numbers in them are not readings.
const BROKER_FIELDS: [&str; 6] = [
    "_id",
    "_received_at",
    "_element",
    "_original",
    "_headers",
    "_properties",
];

/// Calls `each` with the path and value of every reading, and returns their time. That time is
/// `_time`, or else a configured time field, or else the arrival time.
pub(super) fn visit(
    row: &Row,
    state: &State,
    path_buffer: &mut String,
    each: &mut dyn FnMut(&str, f64),
) -> i64 {
    let time_fields = state.time_fields(row.id);
    let mut document_time = None;
    // The time in the first of `time_fields` that has one, with that field's position.
    let mut field_time = None;
    let plausible_time = |leaf: Leaf<'_>| {
        leaf.to_time_ms()
            .filter(|time| time::is_plausible(*time, row.received_at))
    };
    leaves::for_each_leaf(&row.doc, path_buffer, &mut |path, leaf| {
        if path == "_time" {
            document_time = plausible_time(leaf);
        } else if let Some(rank) = time_fields.iter().position(|field| field == path) {
            // SQLite and PostgreSQL return keys in different orders, so the order of `time_fields`
            // decides between several times.
            let takes_precedence =
                document_time.is_none() && field_time.is_none_or(|(best_rank, _)| rank < best_rank);
            if takes_precedence && let Some(time) = plausible_time(leaf) {
                field_time = Some((rank, time));
            }
        } else if let Leaf::Number(value) = leaf
            && value.abs() <= MAGNITUDE_MAX
            && !is_broker_field(path)
        {
            each(path, value);
        }
    });
    document_time
        .or_else(|| field_time.map(|(_, time)| time))
        .unwrap_or_else(|| row.received_at.cast_signed())
}

fn is_broker_field(path: &str) -> bool {
    path.starts_with('_') && BROKER_FIELDS.contains(&path.split('.').next().unwrap_or(path))
}

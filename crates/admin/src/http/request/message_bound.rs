//! The precondition that keeps a deletion from destroying more messages than its user has seen.

use crate::http::prelude::*;

pub(crate) const OPTION: &str = "if-messages-at-most";

/// Returns the maximum number of messages that the request may destroy. An empty value is refused
/// rather than ignored.
pub(crate) fn from_query(query: &Query) -> Result<u64, ApiError> {
    query.values(OPTION).try_fold(u64::MAX, |bound, value| {
        let given: u64 = value.parse().map_err(|_| {
            ApiError::bad_request(format_args!("{OPTION}: expected a non-negative integer"))
        })?;
        Ok(bound.min(given))
    })
}

/// Returns the 409 for a deletion that exceeded the bound after removing `deleted` messages.
pub(crate) fn exceeded_error(bound: u64, deleted: usize) -> ApiError {
    let outcome = match deleted {
        0 => "nothing was deleted".to_owned(),
        _ => format!("the deletion stopped after {deleted}"),
    };
    let reason =
        format!("{OPTION}: the number of messages exceeds {bound}, so {outcome}; count them again");
    ApiError::new(StatusCode::CONFLICT, "too_many_messages", reason)
}

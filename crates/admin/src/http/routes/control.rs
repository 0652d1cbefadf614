//! Checks the options of `/api/control/{question}`.
//!
//! This route serves several operations, and its row in the route table allows the options of all
//! of them. An option that the requested operation would ignore must still be refused.

use std::collections::BTreeMap;

use serde_json::value::RawValue;

use super::fields::CONTROL;
use super::options::Options;
use crate::http::prelude::*;

/// Refuses the options that only another operation reads.
pub(super) fn check(options: &Options, body: &BTreeMap<String, &RawValue>) -> Result<(), ApiError> {
    let supported: &[&str] = match options.parameter("question") {
        Some("set-policy" | "clear-policy") => &["vhost", "name", "pattern"],
        Some("cancel-delays") => &["vhost", "exchange", "ids"],
        Some("queue" | "explain" | "effective" | "delays") => return check_vhost(options, body),
        Some(_) | None => return Ok(()),
    };
    let is_given = |name: &str| body.get(name).is_some_and(|value| value.get() != "null");
    let mut names = CONTROL.iter().map(|field| field.name);
    match names.find(|name| is_given(name) && !supported.contains(name)) {
        Some(name) => Err(refusal(name, "remove it")),
        None => check_vhost(options, body),
    }
}

/// Checks that a `vhost` in the URL equals the one in the body. Clients of 0.1.0 send an empty
/// value.
fn check_vhost(options: &Options, body: &BTreeMap<String, &RawValue>) -> Result<(), ApiError> {
    let body_vhost: Option<String> = body
        .get("vhost")
        .and_then(|value| serde_json::from_str(value.get()).ok());
    let vhost = body_vhost.as_deref().unwrap_or("/");
    if options
        .query
        .values("vhost")
        .all(|given| given.is_empty() || given == vhost)
    {
        return Ok(());
    }
    Err(refusal("vhost", "give it in the body, not in the URL"))
}

fn refusal(name: &str, advice: &str) -> ApiError {
    ApiError::bad_request(format_args!(
        "{name}: this operation would ignore the option, so nothing was done; {advice}"
    ))
}

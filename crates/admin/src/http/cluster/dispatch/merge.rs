//! Joins the answers of several nodes into what a single node would answer.
//!
//! The response of one node is called a part. Findings are the problems that the doctor, the
//! broker's self-diagnosis, reports.

use std::collections::HashMap;

use bytes::Bytes;

use super::rule::MergeStrategy;
use crate::alerts::list::AlertList;
use crate::http::prelude::*;

/// The maximum number of findings of one kind, which is the same as on a single node.
const FINDINGS_PER_KIND_MAX: usize = 10;
const OLDEST_MESSAGE_FIELD: &str = "oldest_message";

/// Merges successful responses. `parts` has the name of each node and its body, beginning with this
/// node.
pub(super) fn merge_responses(
    merge: MergeStrategy,
    query: &Query,
    parts: Vec<(String, Bytes)>,
) -> Reply {
    let (nodes, parts): (Vec<_>, Vec<_>) = parts.into_iter().unzip();
    let parse_parts = || {
        parts
            .iter()
            .map(|part| serde_json::from_slice(part))
            .collect::<Result<Vec<Value>, _>>()
            .map_err(ApiError::internal)
    };
    match merge {
        MergeStrategy::List(order) => query.merge_lists(order, &parts),
        MergeStrategy::Concatenated(field, order) => ok(&concatenate(parse_parts()?, field, order)),
        MergeStrategy::Totals => ok(&parse_parts()?.into_iter().reduce(add_totals)),
        MergeStrategy::Findings => ok(&merge_findings(&nodes, parse_parts()?)),
        MergeStrategy::Alerts => {
            let lists: Vec<AlertList> =
                serde_json::from_value(parse_parts()?.into()).map_err(ApiError::internal)?;
            ok(&lists.into_iter().reduce(AlertList::merge))
        }
        // This strategy looks for the node that has one client connection. The response of such a
        // node is returned without a merge, so at this point no node has the connection.
        MergeStrategy::Owner => Err(ApiError::not_found()),
        MergeStrategy::Each => no_content(),
    }
}

fn take_list(object: &mut Value, field: &str) -> Vec<Value> {
    let list = object.get_mut(field).and_then(Value::as_array_mut);
    list.map_or_default(std::mem::take)
}

fn string_field<'a>(object: &'a Value, field: &str) -> Option<&'a str> {
    object.get(field)?.as_str()
}

/// Returns the first part, with its list `field` replaced by the items of all parts, sorted by
/// their field `order`.
fn concatenate(mut parts: Vec<Value>, field: &str, order: &str) -> Option<Value> {
    let mut items: Vec<_> = parts
        .iter_mut()
        .flat_map(|part| take_list(part, field))
        .collect();
    items.sort_by(|a, b| string_field(a, order).cmp(&string_field(b, order)));
    let mut local = parts.into_iter().next()?;
    *local.get_mut(field)? = items.into();
    Some(local)
}

/// Adds the totals of one node's overview to `sum`, and keeps the older of their oldest messages.
fn add_totals(mut sum: Value, mut part: Value) -> Value {
    for field in [
        "message_stats",
        "queue_totals",
        "churn_rates",
        "object_totals",
    ] {
        if let (Some(sum), Some(part)) = (sum.get_mut(field), part.get_mut(field)) {
            add_numbers(sum, part.take());
        }
    }
    let age = |overview: &Value| overview.pointer("/oldest_message/seconds")?.as_u64();
    if age(&part) > age(&sum)
        && let (Some(oldest), Some(older)) = (
            sum.get_mut(OLDEST_MESSAGE_FIELD),
            part.get_mut(OLDEST_MESSAGE_FIELD),
        )
    {
        *oldest = older.take();
    }
    sum
}

/// Adds the numbers in `part` to the corresponding numbers in `sum`.
fn add_numbers(sum: &mut Value, part: Value) {
    match (sum, part) {
        (Value::Object(sum), Value::Object(part)) => {
            for (field, value) in part {
                add_numbers(sum.entry(field).or_insert(Value::Null), value);
            }
        }
        (Value::Array(sum), Value::Array(part)) => add_samples(sum, part),
        (sum @ Value::Null, part) => *sum = part,
        (sum, part) => {
            if let (Some(a), Some(b)) = (sum.as_u64(), part.as_u64()) {
                *sum = a.saturating_add(b).into();
            } else if let (Some(a), Some(b)) = (sum.as_f64(), part.as_f64()) {
                *sum = (a + b).into();
            }
        }
    }
}

/// Adds two series of samples.
///
/// Nodes take samples at different moments. The result has the timestamps of the longer series, and
/// each sample is increased by the other series' latest value at that time. Both series have the
/// newest sample first.
fn add_samples(sum: &mut Vec<Value>, mut part: Vec<Value>) {
    if part.len() > sum.len() {
        std::mem::swap(sum, &mut part);
    }
    let time = |sample: &Value| sample.get("timestamp").and_then(Value::as_u64);
    for sample in sum {
        let latest = part.iter().find(|other| time(other) <= time(sample));
        let value = latest.and_then(|latest| latest.get("sample"));
        if let (Some(total), Some(value)) = (sample.get_mut("sample"), value) {
            add_numbers(total, value.clone());
        }
    }
}

/// Merges the doctor's findings without duplicates. Findings about the cluster are taken from this
/// node only, and a finding about another node is prefixed with that node's name.
fn merge_findings(nodes: &[String], parts: Vec<Value>) -> Value {
    let mut merged = Vec::new();
    let mut seen = Vec::new();
    let mut omitted = 0;
    for (index, (node, mut part)) in nodes.iter().zip(parts).enumerate() {
        let is_remote = index > 0;
        omitted += part.get("omitted").and_then(Value::as_u64).unwrap_or(0);
        for mut finding in take_list(&mut part, "findings") {
            let concerns_cluster = string_field(&finding, "object_type") == Some("cluster");
            if (is_remote && concerns_cluster) || seen.contains(&finding) {
                continue;
            }
            seen.push(finding.clone());
            let concerns_remote_node = is_remote && string_field(&finding, "vhost").is_none();
            if concerns_remote_node && let Some(Value::String(text)) = finding.get_mut("text") {
                *text = format!("On node {node}: {text}");
            }
            merged.push(finding);
        }
    }

    omitted += limit_findings(&mut merged);
    if omitted > 0 {
        json!({ "findings": merged, "omitted": omitted })
    } else {
        json!({ "findings": merged })
    }
}

/// Keeps at most [`FINDINGS_PER_KIND_MAX`] findings of each kind. Returns the number removed.
fn limit_findings(merged: &mut Vec<Value>) -> u64 {
    let mut omitted = 0;
    // Serious findings come first, so that the limit removes the less important ones.
    merged.sort_by_key(|finding| string_field(finding, "severity") != Some("serious"));
    let mut counts_by_kind = HashMap::<_, usize>::new();
    merged.retain(|finding| {
        let count = counts_by_kind
            .entry(string_field(finding, "kind").map(str::to_owned))
            .or_default();
        *count += 1;
        let is_kept = *count <= FINDINGS_PER_KIND_MAX;
        if !is_kept {
            omitted += 1;
        }
        is_kept
    });
    omitted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_add_counters_rates_and_unaligned_samples() {
        let part = |count: u64, rate: f64, samples: &[(u64, u64)]| {
            let samples = samples
                .iter()
                .map(|(at, value)| json!({"timestamp": at, "sample": value}));
            let details = json!({"rate": rate, "samples": samples.collect::<Vec<_>>()});
            json!({"queue_totals": {"messages": count, "messages_details": details}})
        };
        let without_vhosts = json!({"queue_totals": {}});
        let parts = [
            without_vhosts,
            part(1, 0.5, &[(15, 1)]),
            part(2, -2.0, &[(20, 2), (10, 7)]),
        ];
        let sum = parts.into_iter().reduce(add_totals);
        assert_eq!(sum, Some(part(3, -1.5, &[(20, 3), (10, 7)])));
    }
}

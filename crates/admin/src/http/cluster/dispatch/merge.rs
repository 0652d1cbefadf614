//! Joins the answers of several nodes into what a single node would answer.

use std::collections::HashMap;

use bytes::Bytes;

use super::rule::Merge;
use crate::http::prelude::*;

/// As on one node.
const FINDINGS_PER_KIND_MAX: usize = 10;
const OLDEST: &str = "oldest_message";

/// `parts` are successful responses with the names of their nodes, beginning with this node's.
pub(super) fn merged(merge: Merge, query: &Query, parts: Vec<(String, Bytes)>) -> Reply {
    let (nodes, parts): (Vec<_>, Vec<_>) = parts.into_iter().unzip();
    let objects = || {
        let all = parts.iter().map(|part| serde_json::from_slice(part));
        all.collect::<Result<Vec<Value>, _>>()
            .map_err(ApiError::internal)
    };
    match merge {
        Merge::List(order) => query.merge_lists(order, &parts),
        Merge::Concatenated(field, order) => ok(&concatenated(objects()?, field, order)),
        Merge::Totals => ok(&objects()?.into_iter().reduce(totals)),
        Merge::Findings => ok(&findings(&nodes, objects()?)),
        Merge::Owner => Err(ApiError::not_found()),
        Merge::Each => no_content(),
    }
}

fn take_list(object: &mut Value, field: &str) -> Vec<Value> {
    let list = object.get_mut(field).and_then(Value::as_array_mut);
    list.map(std::mem::take).unwrap_or_default()
}

fn text<'a>(object: &'a Value, field: &str) -> Option<&'a str> {
    object.get(field)?.as_str()
}

fn concatenated(mut parts: Vec<Value>, field: &str, order: &str) -> Option<Value> {
    let mut all: Vec<_> = parts
        .iter_mut()
        .flat_map(|part| take_list(part, field))
        .collect();
    all.sort_by(|a, b| text(a, order).cmp(&text(b, order)));
    let mut own = parts.into_iter().next()?;
    *own.get_mut(field)? = all.into();
    Some(own)
}

fn totals(mut sum: Value, mut part: Value) -> Value {
    for field in [
        "message_stats",
        "queue_totals",
        "churn_rates",
        "object_totals",
    ] {
        if let Some((sum, part)) = sum.get_mut(field).zip(part.get_mut(field)) {
            add(sum, part.take());
        }
    }
    let age = |overview: &Value| overview.pointer("/oldest_message/seconds")?.as_u64();
    if age(&part) > age(&sum)
        && let Some((own, older)) = sum.get_mut(OLDEST).zip(part.get_mut(OLDEST))
    {
        *own = older.take();
    }
    sum
}

fn add(sum: &mut Value, part: Value) {
    match (sum, part) {
        (Value::Object(sum), Value::Object(part)) => {
            for (field, value) in part {
                add(sum.entry(field).or_insert(Value::Null), value);
            }
        }
        (Value::Array(sum), Value::Array(part)) => add_samples(sum, part),
        (sum @ Value::Null, part) => *sum = part,
        (sum, part) => {
            if let Some((a, b)) = sum.as_u64().zip(part.as_u64()) {
                *sum = a.saturating_add(b).into();
            } else if let Some((a, b)) = sum.as_f64().zip(part.as_f64()) {
                *sum = (a + b).into();
            }
        }
    }
}

/// Nodes sample at different moments. The longer series gives the times, and the other adds its
/// latest value at each. Both have the newest sample first.
fn add_samples(sum: &mut Vec<Value>, mut part: Vec<Value>) {
    if part.len() > sum.len() {
        std::mem::swap(sum, &mut part);
    }
    let time = |sample: &Value| sample.get("timestamp").and_then(Value::as_u64);
    for sample in sum {
        let latest = part.iter().find(|other| time(other) <= time(sample));
        let value = latest.and_then(|latest| latest.get("sample"));
        if let Some((own, value)) = sample.get_mut("sample").zip(value) {
            add(own, value.clone());
        }
    }
}

/// A finding that several nodes share is listed once, and those about the cluster are this node's.
/// One about another node begins with its name.
fn findings(nodes: &[String], parts: Vec<Value>) -> Value {
    let mut all = Vec::new();
    let mut seen = Vec::new();
    let mut omitted = 0;
    for (number, (node, mut part)) in nodes.iter().zip(parts).enumerate() {
        omitted += part.get("omitted").and_then(Value::as_u64).unwrap_or(0);
        for mut finding in take_list(&mut part, "findings") {
            let is_of_cluster = text(&finding, "object_type") == Some("cluster");
            if number > 0 && is_of_cluster || seen.contains(&finding) {
                continue;
            }
            seen.push(finding.clone());
            let is_of_other_node = number > 0 && text(&finding, "vhost").is_none();
            if is_of_other_node && let Some(Value::String(text)) = finding.get_mut("text") {
                *text = format!("On node {node}: {text}");
            }
            all.push(finding);
        }
    }
    all.sort_by_key(|finding| text(finding, "severity") != Some("serious"));
    let mut listed = HashMap::<_, usize>::new();
    all.retain(|finding| {
        let count = listed
            .entry(text(finding, "kind").map(str::to_owned))
            .or_default();
        *count += 1;
        omitted += u64::from(*count > FINDINGS_PER_KIND_MAX);
        *count <= FINDINGS_PER_KIND_MAX
    });
    if omitted > 0 {
        json!({ "findings": all, "omitted": omitted })
    } else {
        json!({ "findings": all })
    }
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
        let sum = parts.into_iter().reduce(totals);
        assert_eq!(sum, Some(part(3, -1.5, &[(20, 3), (10, 7)])));
    }
}

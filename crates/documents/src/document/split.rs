//! Splits a payload into the elements of an array. If the array is inside an object, each element
//! also gets that object's other fields, so that no part of the payload is lost.

use std::collections::HashSet;

use serde_json::value::RawValue;

use super::json::Json;

/// The longest array that is split. A longer one is stored as one document.
const ELEMENTS_MAX: usize = 10_000;

/// The most bytes that the documents of a split array may repeat. If the copies of the topic and of
/// the fields around the array exceed this limit, the array is not split. If the copies of the
/// headers exceed it, only the first document gets the headers.
pub(super) const REPEATED_BYTES_MAX: usize = 8 << 20;

/// Returns the elements of the payload if it is an array, or else of the array at `path`. The
/// result is empty if there is no such array, and `None` if it exceeds a limit.
pub(super) fn elements(
    payload: &Json,
    path: Option<&str>,
    topic_bytes: usize,
) -> Option<Vec<Json>> {
    let nested = path.and_then(|path| take_array(payload, path));
    let (array, outer) = match &nested {
        Some((array, outer)) => (array, Some(Json::parse(outer)?)),
        None if payload.text.starts_with('[') => (&payload.text, None),
        None => return Some(Vec::new()),
    };
    let elements: Vec<&RawValue> = serde_json::from_str(array).unwrap_or_default();

    // Each row has the topic twice: in a column and in the document.
    let repeated_bytes = 2 * topic_bytes + outer.as_ref().map_or(0, |json| json.text.len());
    if elements.len() > ELEMENTS_MAX
        || elements.len().saturating_mul(repeated_bytes) > REPEATED_BYTES_MAX
    {
        return None;
    }
    let parse = |element: &RawValue| match &outer {
        Some(outer) => merge(element.get(), outer),
        None => Json::parse(element.get()),
    };
    elements.into_iter().map(parse).collect()
}

/// Returns the array at a dotted path, and the object without it.
fn take_array(object: &Json, path: &str) -> Option<(String, String)> {
    object.members().find_map(|(key, member)| {
        let rest = path.strip_prefix(key)?;
        let (name, value) = member.split_at_checked(key.len() + r#""":"#.len())?;
        let (array, remainder) = if rest.is_empty() && value.starts_with('[') {
            (value.to_owned(), None)
        } else {
            let rest = rest.strip_prefix('.')?;
            let (array, inner) = take_array(&Json::parse(value)?, rest)?;
            (array, (inner != "{}").then(|| format!("{name}{inner}")))
        };
        let others: Vec<_> = object
            .members()
            .filter_map(|(other, member)| (other != key).then_some(member))
            .chain(remainder.as_deref())
            .collect();
        Some((array, format!("{{{}}}", others.join(","))))
    })
}

/// Adds the fields of `outer` to an element. Those that the element has too move to `_outer`.
fn merge(element: &str, outer: &Json) -> Option<Json> {
    let element = if element.starts_with('{') {
        Json::parse(element)?
    } else {
        Json::parse(&format!(r#"{{"payload":{element}}}"#))?
    };
    let (keys, mut members): (HashSet<_>, Vec<_>) = element.members().unzip();
    let mut hidden = Vec::new();
    for (key, member) in outer.members() {
        if keys.contains(key) || key == "_outer" {
            hidden.push(member);
        } else {
            members.push(member);
        }
    }
    let hidden_member = format!(r#""_outer":{{{}}}"#, hidden.join(","));
    if !hidden.is_empty() {
        if keys.contains("_outer") {
            return None;
        }
        members.push(&hidden_member);
    }
    Json::parse(&format!("{{{}}}", members.join(",")))
}

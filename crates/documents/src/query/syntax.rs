//! The request body, its limits, and the checks that all operators share.

use super::value::Value;
use crate::Error;

const BODY_BYTES_MAX: usize = 1 << 20;
const DEPTH_MAX: usize = 32;
const REGEXES_MAX: usize = 32;
/// Each value of an `$all` becomes a condition with its own copy of the path.
const ALL_VALUES_MAX: usize = 1000;

/// Parses a body that is an object with some of `keys`, or is empty.
pub(super) fn parse_body(text: &str, keys: &[&str]) -> Result<Value, Error> {
    if text.len() > BODY_BYTES_MAX {
        return Err(invalid_query(
            "the query exceeds 1 MiB; split it into several",
        ));
    }
    let text = if text.trim().is_empty() { "{}" } else { text };
    let mut body: Value = serde_json::from_str(text)
        .map_err(|error| invalid_query(format!("the query is not valid JSON: {error}")))?;
    if body.depth() > DEPTH_MAX {
        return Err(invalid_query(format!(
            "the query is nested more than {DEPTH_MAX} levels deep; simplify it"
        )));
    }
    if count_regexes(&body) > REGEXES_MAX {
        return Err(invalid_query(format!(
            "the query has more than {REGEXES_MAX} $regex operators; combine them with |"
        )));
    }
    if count_all_values(&body) > ALL_VALUES_MAX {
        return Err(invalid_query(format!(
            "the query has more than {ALL_VALUES_MAX} values in $all; use fewer"
        )));
    }
    check_duplicates(&body)?;
    check_options("the query", &body, keys)?;
    // A top-level null is the same as a missing key.
    if let Value::Object(fields) = &mut body {
        fields.retain(|(_, value)| *value != Value::Null);
    }
    Ok(body)
}

fn count_regexes(value: &Value) -> usize {
    let nested: usize = value.children().map(count_regexes).sum();
    if value.get("$regex").is_some() {
        nested + 1
    } else {
        nested
    }
}

fn count_all_values(value: &Value) -> usize {
    let own = value.get("$all").map_or(0, |all| all.as_list().len());
    own + value.children().map(count_all_values).sum::<usize>()
}

fn check_duplicates(value: &Value) -> Result<(), Error> {
    let mut seen = std::collections::BTreeSet::new();
    for (name, _) in value.as_object().unwrap_or_default() {
        if !seen.insert(name) {
            return Err(invalid_query(format!(
                "the key {name:?} appears twice in one object; merge the two, or use $and"
            )));
        }
    }
    value.children().try_for_each(check_duplicates)
}

pub(super) fn invalid_query(text: impl Into<String>) -> Error {
    Error::Invalid(text.into())
}

/// Returns the error for a malformed operand. `expected` describes what the operator expects.
pub(super) fn operand_error(operator: &str, expected: &str) -> Error {
    invalid_query(format!("{operator} needs {expected}"))
}

/// The error for a value that an expression cannot use.
pub(super) fn type_error(operator: &str, expected: &str, value: &Value) -> Error {
    invalid_query(format!(
        "{operator} needs {expected}, but got {}; select the documents first with $match, or use \
         $cond, or $convert with onError",
        describe_value(value)
    ))
}

/// A short description of a value.
pub(super) fn describe_value(value: &Value) -> String {
    match value {
        Value::Object(_) => "an object".to_owned(),
        Value::Array(_) => "an array".to_owned(),
        Value::Text(text) if text.len() > 100 => "a long string".to_owned(),
        Value::Null | Value::Number(_) | Value::Text(_) | Value::Bool(_) => {
            serde_json::to_string(value).unwrap_or_default()
        }
    }
}

/// The error for a name that is not among `known`.
pub(super) fn unknown_name_error(kind: &str, name: &str, known: &str) -> Error {
    invalid_query(format!("unsupported {kind} {name:?}; use one of: {known}"))
}

pub(super) fn require_object<'a>(
    operator: &str,
    value: &'a Value,
) -> Result<&'a [(String, Value)], Error> {
    value
        .as_object()
        .ok_or_else(|| operand_error(operator, "a JSON object"))
}

/// The name and operand of an object with one field.
pub(super) fn single_field(value: &Value) -> Option<(&str, &Value)> {
    match value.as_object()? {
        [(name, operand)] => Some((name, operand)),
        _ => None,
    }
}

/// Whether a value is an object whose first key is an operator.
pub(super) fn is_operator(value: &Value) -> bool {
    matches!(value.as_object(), Some([(name, _), ..]) if name.starts_with('$'))
}

/// Checks that `value` is an object with no keys other than `keys`.
pub(super) fn check_options(operator: &str, value: &Value, keys: &[&str]) -> Result<(), Error> {
    let mut names = require_object(operator, value)?
        .iter()
        .map(|(name, _)| name);
    match names.find(|name| !keys.contains(&name.as_str())) {
        Some(name) => Err(invalid_query(format!(
            "unknown key {name:?} in {operator}; use one of: {}",
            keys.join(", ")
        ))),
        None => Ok(()),
    }
}

pub(super) fn parse_unsigned(operator: &str, value: &Value) -> Result<u64, Error> {
    value
        .as_u64()
        .ok_or_else(|| operand_error(operator, "a whole number that is not negative"))
}

/// A boolean, or a number that stands for one.
pub(super) fn parse_flag(value: &Value) -> Option<bool> {
    if let Value::Bool(flag) = value {
        return Some(*flag);
    }
    value.as_f64().map(|number| number != 0.0)
}

/// Checks the name of a field that a stage creates.
pub(super) fn check_field_name(operator: &str, name: &str) -> Result<String, Error> {
    if name.is_empty() || name.starts_with('$') || name.contains(['.', '\0']) {
        return Err(invalid_query(format!(
            "{operator} cannot create the field {name:?}; use a name without dots or a leading $"
        )));
    }
    Ok(name.to_owned())
}

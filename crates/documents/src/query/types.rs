//! MongoDB's names for the types of JSON values, for `$type`.

use super::syntax::operand_error;
use super::value::Value;
use crate::Error;

/// The BSON types that a JSON value can have, with their numbers.
const TYPES: [(&str, i64); 8] = [
    ("double", 1),
    ("string", 2),
    ("object", 3),
    ("array", 4),
    ("bool", 8),
    ("null", 10),
    ("int", 16),
    ("long", 18),
];

/// The name of a value's type. An integer has the smallest type that holds it, as in MongoDB's
/// import of JSON.
pub(super) fn name_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Number(number) => match number.as_i64().map(i32::try_from) {
            Some(Ok(_)) => "int",
            Some(Err(_)) => "long",
            None => "double",
        },
        Value::Text(_) => "string",
        Value::Object(_) => "object",
        Value::Array(_) => "array",
        Value::Bool(_) => "bool",
    }
}

/// Parses the operand of a filter's `$type` into the names of the types that match.
pub(super) fn parse(operand: &Value) -> Result<Vec<&'static str>, Error> {
    let wanted = operand.as_list();
    let is_known = |given| TYPES.iter().any(|known| selects(given, *known));
    if wanted.is_empty() || !wanted.iter().all(is_known) {
        return Err(operand_error(
            "$type",
            "one or more of number, double, int, long, string, object, array, bool and null",
        ));
    }
    let selected = TYPES
        .into_iter()
        .filter(|known| wanted.iter().any(|given| selects(given, *known)));
    Ok(selected.map(|(name, _)| name).collect())
}

fn selects(given: &Value, known: (&str, i64)) -> bool {
    let (name, number) = known;
    match given.as_str() {
        Some("number") => matches!(name, "double" | "int" | "long"),
        Some(text) => text == name,
        None => given.as_i64() == Some(number),
    }
}

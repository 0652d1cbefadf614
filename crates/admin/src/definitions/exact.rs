//! Preserves arguments that JSON cannot represent, such as byte arrays and repeated keys.
//!
//! An export has them twice: approximately in `arguments`, and exactly in `menzil_arguments`, an
//! AMQP field table in base64 that RabbitMQ ignores. An edited value in `arguments` takes
//! precedence.

use std::collections::BTreeMap;

use base64ct::{Base64, Encoding as _};
use menzil_model::table::write_value;
use menzil_model::wire::Writer as _;
use menzil_model::{Table, Value, text_of};
use serde_json::Value as Json;

use super::file::Arguments;
use super::json::{table_from_json, table_from_json_fields, value_to_json};

type Field<'a> = (&'a [u8], Value<'a>);

/// Encodes the arguments of a queue or exchange that a round trip through JSON would change, if
/// there are any. The width of an integer does not matter to these objects.
pub(super) fn encode_arguments(arguments: &Table) -> Option<String> {
    encode_inexact_fields(arguments.fields().map(|(key, value)| {
        let integer = value
            .as_integer()
            .and_then(|integer| integer.try_into().ok());
        (key, integer.map_or(value, Value::I64))
    }))
}

/// Encodes like [`encode_arguments`], but keeps the width of integers, which is part of a binding's
/// identity.
pub(super) fn encode_binding_arguments(arguments: &Table) -> Option<String> {
    encode_inexact_fields(arguments.fields())
}

fn encode_inexact_fields<'a>(fields: impl Iterator<Item = Field<'a>>) -> Option<String> {
    let changed = group_by_name(fields)
        .into_values()
        .filter(|group| !matches!(group.as_slice(), [(key, value)] if survives_json(key, *value)));
    let content = encode_sorted(changed.flatten());
    (!content.is_empty()).then(|| Base64::encode_string(&content))
}

/// Combines the JSON arguments with `exact`, the result of [`encode_arguments`].
pub(super) fn decode_arguments(
    arguments: &Arguments,
    exact: Option<&str>,
) -> Result<Table, String> {
    let Some(exact) = exact else {
        return table_from_json(arguments);
    };
    let content = Base64::decode_vec(exact).map_err(|_| UNREADABLE)?;
    let exact = Table::copy_from(&content).map_err(|_| UNREADABLE)?;
    let mut json_arguments = arguments.clone();
    let mut fields = Vec::new();
    for (name, group) in group_by_name(exact.fields()) {
        // The exact fields are used only if the JSON value has not been edited since the export.
        let exported = group.last().map(|(_, value)| json_round_trip(*value));
        if json_arguments.get(&name) == exported.as_ref() {
            json_arguments.remove(&name);
            fields.extend(group);
        }
    }
    let json_arguments = table_from_json(&json_arguments)?;
    let content = encode_sorted(fields.into_iter().chain(json_arguments.fields()));
    Ok(Table::copy_from(&content).map_err(|_| UNREADABLE)?)
}

/// Groups fields by name. JSON keeps only the last field of each group.
fn group_by_name<'a>(fields: impl Iterator<Item = Field<'a>>) -> BTreeMap<String, Vec<Field<'a>>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (key, value) in fields {
        groups.entry(text_of(key)).or_default().push((key, value));
    }
    groups
}

/// Returns whether a field has the same encoding after a conversion to JSON and back.
fn survives_json(key: &[u8], value: Value<'_>) -> bool {
    let table =
        table_from_json_fields([(text_of(key).as_str(), &json_round_trip(value))].into_iter());
    table.is_ok_and(|table| table.as_bytes() == encode_field(key, value))
}

/// Writes a value as JSON and parses it again, which may change the last digit of a fraction.
fn json_round_trip(value: Value<'_>) -> Json {
    serde_json::from_str(&value_to_json(value).to_string()).unwrap_or_default()
}

/// Encodes the fields sorted by key, which is their order in JSON.
fn encode_sorted<'a>(fields: impl Iterator<Item = Field<'a>>) -> Vec<u8> {
    let mut fields: Vec<_> = fields.collect();
    fields.sort_by_key(|(key, _)| *key);
    fields
        .into_iter()
        .flat_map(|(key, value)| encode_field(key, value))
        .collect()
}

fn encode_field(key: &[u8], value: Value<'_>) -> Vec<u8> {
    let mut field = Vec::new();
    field.put_short_string(key);
    write_value(&mut field, value);
    field
}

const UNREADABLE: &str = "menzil_arguments is not a base64-encoded field table; remove it";

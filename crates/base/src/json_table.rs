//! Converts between JSON values and AMQP field values.

use menzil_model::table::write_value;
use menzil_model::wire::Writer as _;
use menzil_model::{Table, Value, text_of};
use serde_json::Value as Json;

/// Converts a JSON object to a field table. Each JSON type becomes the corresponding field type,
/// and `null` becomes void. The error names the key.
pub fn table_from_json(object: &serde_json::Map<String, Json>) -> Result<Table, String> {
    table_from_json_fields(object.iter().map(|(key, value)| (key.as_str(), value)))
}

/// Converts JSON fields to a field table as [`table_from_json`] does, and keeps their order.
pub fn table_from_json_fields<'a>(
    fields: impl Iterator<Item = (&'a str, &'a Json)>,
) -> Result<Table, String> {
    let mut content = Vec::new();
    for (key, value) in fields {
        if key.len() > menzil_model::Name::BYTES_MAX {
            return Err(format!("the key {key:?} is longer than 255 bytes"));
        }
        content.put_short_string(key.as_bytes());
        write_json(&mut content, value).map_err(|error| format!("{key}: {error}"))?;
    }
    Table::copy_from(&content).map_err(|_| "the value is nested too deeply".to_owned())
}

/// Converts a JSON value to a table with one unnamed field, from which a [`Value`] can be borrowed.
pub fn field_from_json(value: &Json) -> Result<Table, String> {
    let mut content = Vec::new();
    content.put_short_string(b"");
    write_json(&mut content, value)?;
    Table::copy_from(&content).map_err(|_| "the value is nested too deeply".to_owned())
}

fn write_json(out: &mut Vec<u8>, value: &Json) -> Result<(), String> {
    match value {
        Json::Null => write_value(out, Value::Void),
        Json::Bool(flag) => write_value(out, Value::Bool(*flag)),
        Json::String(text) => write_value(out, Value::LongString(text.as_bytes())),
        Json::Number(number) => match (number.as_i64(), number.as_f64()) {
            (Some(integer), _) => write_value(out, Value::I64(integer)),
            // An integer above `i64::MAX` is refused, because a float would lose its precision.
            (None, Some(float)) if !number.is_u64() => write_value(out, Value::F64(float)),
            _ => return Err(format!("{number} is too large")),
        },
        // `A` and `F` are AMQP's type tags for an array and a table.
        Json::Array(items) => {
            let mut content = Vec::new();
            for item in items {
                write_json(&mut content, item)?;
            }
            out.put_u8(b'A');
            out.put_long_string(&content);
        }
        Json::Object(object) => {
            out.put_u8(b'F');
            out.put_long_string(table_from_json(object)?.as_bytes());
        }
    }
    Ok(())
}

/// A value of a field table as JSON. Bytes that are not UTF-8 are escaped.
pub fn value_to_json(value: Value<'_>) -> Json {
    match value {
        Value::Void => Json::Null,
        Value::Bool(flag) => flag.into(),
        Value::I8(number) => number.into(),
        Value::U8(number) => number.into(),
        Value::I16(number) => number.into(),
        Value::U16(number) => number.into(),
        Value::I32(number) => number.into(),
        Value::U32(number) => number.into(),
        Value::I64(number) => number.into(),
        Value::F32(number) => number.into(),
        Value::F64(number) => number.into(),
        Value::Timestamp(seconds) => seconds.into(),
        Value::Decimal(scale, digits) => (f64::from(digits) / 10_f64.powi(scale.into())).into(),
        Value::LongString(bytes) | Value::Binary(bytes) => text_of(bytes).into(),
        Value::Array(items) => items.map(value_to_json).collect(),
        Value::Table(fields) => fields
            .map(|(key, value)| (text_of(key), value_to_json(value)))
            .collect(),
    }
}

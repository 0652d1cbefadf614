//! Arguments that JSON has no type for, such as byte arrays, or no place for: a repeated key.
//!
//! An export has them twice: among `arguments` as well as JSON can say them, and as an AMQP field
//! table in base64 under `menzil_arguments`, which RabbitMQ passes over. Where somebody has edited
//! the first, it counts.

use std::collections::BTreeMap;

use base64ct::{Base64, Encoding as _};
use menzil_model::table::write_value;
use menzil_model::wire::Writer as _;
use menzil_model::{Table, Value, text_of};
use serde_json::Value as Json;

use super::file::Arguments;
use super::json::{json_of_value, table_of, table_of_fields};

type Field<'a> = (&'a [u8], Value<'a>);

/// Those that would come back as something else, if there are any.
/// To a queue or an exchange the width of a whole number means nothing.
pub(super) fn write(arguments: &Table) -> Option<String> {
    write_fields(arguments.fields().map(|(key, value)| {
        let whole = value.as_integer().and_then(|whole| whole.try_into().ok());
        (key, whole.map_or(value, Value::I64))
    }))
}

/// As [`write()`]; a binding with another width is another binding.
pub(super) fn write_of_binding(arguments: &Table) -> Option<String> {
    write_fields(arguments.fields())
}

fn write_fields<'a>(fields: impl Iterator<Item = Field<'a>>) -> Option<String> {
    let changed = by_name(fields)
        .into_values()
        .filter(|all| !matches!(all.as_slice(), [(key, value)] if survives(key, *value)));
    let content = in_order(changed.flatten());
    (!content.is_empty()).then(|| Base64::encode_string(&content))
}

/// The arguments of a file, given what [`write()`] said of them.
pub(super) fn read(arguments: &Arguments, exact: Option<&str>) -> Result<Table, String> {
    let Some(exact) = exact else {
        return table_of(arguments);
    };
    let content = Base64::decode_vec(exact).map_err(|_| UNREADABLE)?;
    let exact = Table::copy_from(&content).map_err(|_| UNREADABLE)?;
    let mut others = arguments.clone();
    let mut fields = Vec::new();
    for (name, all) in by_name(exact.fields()) {
        if others.get(&name) == all.last().map(|(_, value)| reread(*value)).as_ref() {
            others.remove(&name);
            fields.extend(all);
        }
    }
    let others = table_of(&others)?;
    let content = in_order(fields.into_iter().chain(others.fields()));
    Ok(Table::copy_from(&content).map_err(|_| UNREADABLE)?)
}

/// Of each name JSON has only the last.
fn by_name<'a>(fields: impl Iterator<Item = Field<'a>>) -> BTreeMap<String, Vec<Field<'a>>> {
    let mut named = BTreeMap::<_, Vec<_>>::new();
    for field in fields {
        named.entry(text_of(field.0)).or_default().push(field);
    }
    named
}

fn survives(key: &[u8], value: Value<'_>) -> bool {
    let back = table_of_fields([(text_of(key).as_str(), &reread(value))].into_iter());
    back.is_ok_and(|back| back.as_bytes() == encoded(key, value))
}

/// As it comes out of a file: the last digit of a fraction may differ.
fn reread(value: Value<'_>) -> Json {
    serde_json::from_str(&json_of_value(value).to_string()).unwrap_or_default()
}

/// By their keys, as JSON has them.
fn in_order<'a>(fields: impl Iterator<Item = Field<'a>>) -> Vec<u8> {
    let mut fields: Vec<_> = fields.collect();
    fields.sort_by_key(|(key, _)| *key);
    fields
        .into_iter()
        .flat_map(|(key, value)| encoded(key, value))
        .collect()
}

fn encoded(key: &[u8], value: Value<'_>) -> Vec<u8> {
    let mut field = Vec::new();
    field.put_short_string(key);
    write_value(&mut field, value);
    field
}

const UNREADABLE: &str = "menzil_arguments is not a base64-encoded field table; remove it";

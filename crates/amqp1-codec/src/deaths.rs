//! Converts between the header `x-death` and the annotation `x-opt-deaths`.

use menzil_model::table::{self, Fields, Value as Field};
use menzil_model::wire::Writer as _;

use crate::annotations::last_death_ms;
use crate::encode::{Compound, write_array, write_value};
use crate::from_basic::{text, timestamp};
use crate::to_basic::{nested, write_field};
use crate::value::{Items, Value};

pub(crate) const DEATHS: &[u8] = b"x-opt-deaths";

/// The keys of an entry of `x-opt-deaths`, and their names in `x-death`, in RabbitMQ's order.
const FIELDS: [(&[u8], &[u8]); 6] = [
    (b"count", b"count"),
    (b"reason", b"reason"),
    (b"queue", b"queue"),
    (b"first-time", b"time"),
    (b"exchange", b"exchange"),
    (b"routing-keys", b"routing-keys"),
];

/// The entries of an `x-opt-deaths` that has RabbitMQ's form.
pub(crate) fn death_entries(value: Value<'_>) -> Option<Items<'_>> {
    let is_entry = |entry| matches!(entry, Value::Map(map) if map.get(b"queue").text().is_some());
    match value {
        Value::Array(entries) | Value::List(entries) => {
            { entries }.all(is_entry).then_some(entries)
        }
        _ => None,
    }
}

/// Appends the entries of `x-opt-deaths` as the header `x-death`.
pub(crate) fn write_death_header(entries: Items<'_>, out: &mut Vec<u8>) {
    out.put_short_string(b"x-death");
    nested(out, b'A', |out| {
        for entry in entries {
            if let Value::Map(map) = entry {
                nested(out, b'F', |out| write_death_table(map, out));
            }
        }
    });
}

fn write_death_table(entry: Items<'_>, out: &mut Vec<u8>) {
    if let Some(ttl) = entry.get(b"ttl").integer() {
        out.put_short_string(b"original-expiration");
        table::write_value(out, Field::LongString(ttl.to_string().as_bytes()));
    }
    for (key, name) in FIELDS {
        let value = entry.get(key);
        if value != Value::Null {
            out.put_short_string(name);
            write_field(out, value, 2);
        }
    }
}

/// Appends the header `x-death` as the array of maps that `x-opt-deaths` is. `annotations` are the
/// message's stored ones.
pub(crate) fn write_deaths<'a>(
    deaths: impl Iterator<Item = Field<'a>>,
    annotations: Items<'_>,
    out: &mut Vec<u8>,
) {
    let array = Compound::array(out, 0xD1);
    let mut count = 0;
    let mut entries = Vec::new();
    for death in deaths {
        let Field::Table(fields) = death else {
            continue;
        };
        entries.clear();
        let last_ms = repeated_at_ms(fields, annotations);
        let pairs: u32 = fields
            .map(|(name, field)| write_death_field(name, field, last_ms, &mut entries))
            .sum();
        out.put_u32(u32::try_from(entries.len() + 4).unwrap_or(u32::MAX));
        out.put_u32(2 * pairs);
        out.put(&entries);
        count += 1;
    }
    array.end(out, count);
}

/// The last time of an entry of `x-death` that counts more than one, if that is recorded.
fn repeated_at_ms(entry: Fields<'_>, annotations: Items<'_>) -> Option<i64> {
    let find = |wanted: &[u8]| Some({ entry }.find(|(name, _)| *name == wanted)?.1);
    match (find(b"count")?, find(b"queue")?, find(b"reason")?) {
        (Field::I64(2..), Field::LongString(queue), Field::LongString(reason)) => {
            last_death_ms(annotations, queue, reason)
        }
        _ => None,
    }
}

/// Returns the number of entries that it has appended.
fn write_death_field(
    name: &[u8],
    field: Field<'_>,
    last_ms: Option<i64>,
    out: &mut Vec<u8>,
) -> u32 {
    let mut put = |name: &[u8], value| {
        write_value(out, Value::Symbol(name));
        write_value(out, value);
        1
    };
    match (name, field) {
        (b"queue" | b"exchange", Field::LongString(value)) => put(name, text(value)),
        (b"reason", Field::LongString(reason)) => put(name, Value::Symbol(reason)),
        (b"count", Field::I64(count)) => put(name, Value::U64(count.cast_unsigned())),
        (b"time", Field::Timestamp(at)) => {
            let last = last_ms.map_or_else(|| timestamp(at), Value::Timestamp);
            put(b"first-time", timestamp(at)) + put(b"last-time", last)
        }
        (b"original-expiration", Field::LongString(ttl)) => {
            let ttl = str::from_utf8(ttl).ok().and_then(|ttl| ttl.parse().ok());
            put(b"ttl", Value::U32(ttl.unwrap_or(u32::MAX)))
        }
        (b"routing-keys", Field::Array(keys)) => {
            write_value(out, Value::Symbol(name));
            let keys = keys.filter_map(|key| {
                if let Field::LongString(key) = key {
                    Some(key)
                } else {
                    None
                }
            });
            write_array(out, false, keys);
            1
        }
        _ => 0,
    }
}

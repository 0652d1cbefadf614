//! Converts a message's dead-letter history between the AMQP 0-9-1 header `x-death` and the AMQP
//! 1.0 annotation `x-opt-deaths`. Each has one entry for each queue and reason.

use menzil_model::table::{self, Fields, Value as Field};
use menzil_model::wire::Writer as _;

use crate::annotations::last_death_ms;
use crate::encode::{Compound, write_array, write_value};
use crate::format;
use crate::from_basic::{string_or_binary, timestamp};
use crate::to_basic::{ARRAY_TAG, TABLE_TAG, write_field, write_nested};
use crate::value::{Items, Value};

pub(crate) const DEATHS: &[u8] = b"x-opt-deaths";

/// The nesting depth of an entry's fields, which are in a table within the array `x-death`.
const ENTRY_FIELD_DEPTH: usize = 2;

/// The keys of an entry of `x-opt-deaths`, and their names in `x-death`, in RabbitMQ's order.
const KEYS_AND_FIELD_NAMES: [(&[u8], &[u8]); 6] = [
    (b"count", b"count"),
    (b"reason", b"reason"),
    (b"queue", b"queue"),
    (b"first-time", b"time"),
    (b"exchange", b"exchange"),
    (b"routing-keys", b"routing-keys"),
];

/// Returns the entries of `x-opt-deaths`, or `None` unless each is a map that names a queue.
pub(crate) fn death_entries(value: Value<'_>) -> Option<Items<'_>> {
    let is_entry = |entry| matches!(entry, Value::Map(map) if map.get(b"queue").text().is_some());
    let (Value::Array(entries) | Value::List(entries)) = value else {
        return None;
    };
    entries.into_iter().all(is_entry).then_some(entries)
}

/// Appends the entries of `x-opt-deaths` as the header `x-death`.
pub(crate) fn write_death_header(entries: Items<'_>, out: &mut Vec<u8>) {
    out.put_short_string(b"x-death");
    write_nested(out, ARRAY_TAG, |out| {
        for entry in entries {
            if let Value::Map(map) = entry {
                write_nested(out, TABLE_TAG, |out| write_death_table(map, out));
            }
        }
    });
}

fn write_death_table(entry: Items<'_>, out: &mut Vec<u8>) {
    if let Some(ttl) = entry.get(b"ttl").integer() {
        out.put_short_string(b"original-expiration");
        table::write_value(out, Field::LongString(ttl.to_string().as_bytes()));
    }
    for (key, name) in KEYS_AND_FIELD_NAMES {
        let value = entry.get(key);
        if value != Value::Null {
            out.put_short_string(name);
            write_field(out, value, ENTRY_FIELD_DEPTH);
        }
    }
}

/// Appends the entries of the header `x-death` as the value of `x-opt-deaths`, an array of maps.
/// `annotations` are the message's stored annotations, which supply the time of the latest
/// dead-lettering. The header has only the time of the first.
pub(crate) fn write_deaths<'a>(
    deaths: impl Iterator<Item = Field<'a>>,
    annotations: Items<'_>,
    out: &mut Vec<u8>,
) {
    let array = Compound::array(out, format::MAP32);
    let mut count = 0;
    let mut map_content = Vec::new();
    for death in deaths {
        let Field::Table(fields) = death else {
            continue;
        };
        map_content.clear();
        let last_ms = repeated_at_ms(fields, annotations);
        let mut pair_count = 0;
        for (name, field) in fields {
            pair_count += write_death_field(name, field, last_ms, &mut map_content);
        }

        // An element of an array has no format code, so the map starts with its size. The size
        // includes the count field, which counts keys and values separately.
        let map_bytes = size_of::<u32>() + map_content.len();
        out.put_u32(u32::try_from(map_bytes).unwrap_or(u32::MAX));
        out.put_u32(2 * pair_count);
        out.put(&map_content);
        count += 1;
    }
    array.end(out, count);
}

/// Returns the recorded time of the latest dead-lettering, for an `x-death` entry whose count is
/// above 1.
fn repeated_at_ms(entry: Fields<'_>, annotations: Items<'_>) -> Option<i64> {
    let find = |wanted: &[u8]| {
        entry
            .into_iter()
            .find(|(name, _)| *name == wanted)
            .map(|(_, field)| field)
    };
    match (find(b"count")?, find(b"queue")?, find(b"reason")?) {
        (Field::I64(2..), Field::LongString(queue), Field::LongString(reason)) => {
            last_death_ms(annotations, queue, reason)
        }
        _ => None,
    }
}

/// Converts one field of an `x-death` entry. Returns the number of key-value pairs appended.
/// `last_ms` is the time of the latest dead-lettering, if there was more than one.
fn write_death_field(
    name: &[u8],
    field: Field<'_>,
    last_ms: Option<i64>,
    out: &mut Vec<u8>,
) -> u32 {
    let mut put = |name: &[u8], value| {
        write_value(out, Value::Symbol(name));
        write_value(out, value);
    };
    match (name, field) {
        (b"queue" | b"exchange", Field::LongString(value)) => put(name, string_or_binary(value)),
        (b"reason", Field::LongString(reason)) => put(name, Value::Symbol(reason)),
        (b"count", Field::I64(count)) => put(name, Value::U64(count.cast_unsigned())),
        (b"time", Field::Timestamp(at)) => {
            let last = last_ms.map_or_else(|| timestamp(at), Value::Timestamp);
            put(b"first-time", timestamp(at));
            put(b"last-time", last);
            return 2;
        }
        (b"original-expiration", Field::LongString(ttl)) => {
            let ttl = str::from_utf8(ttl).ok().and_then(|ttl| ttl.parse().ok());
            put(b"ttl", Value::U32(ttl.unwrap_or(u32::MAX)));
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
            let is_symbol = false;
            write_array(out, is_symbol, keys);
        }
        _ => return 0,
    }
    1
}

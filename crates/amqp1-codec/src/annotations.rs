//! Annotations that are added to a message after it is published. There are two sources.
//!
//! A consumer can return a message with the outcome `modified`, and supply annotations. The queue
//! stores them in an AMQP 0-9-1 field table. If a field table cannot represent a value exactly, the
//! value is *embedded*: its AMQP 1.0 encoding is stored as a binary field. Every binary field of
//! that table is an embedded value.
//!
//! The broker also records the time of a message's latest *death*, which is a dead-lettering. It
//! does so in the *extension*, a prefix of the stored properties that holds AMQP 1.0 data.

use menzil_model::Table;
use menzil_model::table::{self, Value as Field};
use menzil_model::wire::{Reader, Writer as _};

use crate::encode::{Compound, write_value};
use crate::original::{split_annotations, with_annotations};
use crate::to_basic::{TOP_LEVEL, short_string, write_field};
use crate::value::{Items, Value, read_value};

/// The name of an annotation that lists the queue, the reason and the time of each dead-lettering,
/// newest first. The header `x-death` has only the first time for a queue and reason. Consumers do
/// not get this annotation.
pub(crate) const LAST_DEATHS: &[u8] = b"x-opt-menzil-last-deaths";
const LAST_DEATHS_MAX: usize = 32;

/// Converts the annotations of `modified` to the field table that a queue keeps.
pub fn to_stored_annotations(map: Items<'_>) -> Table {
    let mut content = Vec::new();
    for (key, encoded) in map.encoded_pairs() {
        let (Some(name), Some(value)) = (short_string(key), decode(encoded)) else {
            continue;
        };
        content.put_short_string(name);
        match value {
            Value::List(_)
            | Value::Map(_)
            | Value::Array(_)
            | Value::Timestamp(_)
            | Value::U64(_)
            | Value::Uuid(_)
            | Value::Other(..) => table::write_value(&mut content, Field::Binary(encoded)),
            _ => write_field(&mut content, value, TOP_LEVEL),
        }
    }
    Table::new(content.into()).unwrap_or_default()
}

/// Appends the result of [`to_stored_annotations`] as headers of AMQP 0-9-1.
pub fn write_annotation_headers(annotations: &Table, out: &mut Vec<u8>) {
    for (name, field) in annotations.fields() {
        out.put_short_string(name);
        match embedded_value(field) {
            Some((_, value)) => write_field(out, value, TOP_LEVEL),
            None => table::write_value(out, field),
        }
    }
}

/// Copies the embedded values of `annotations` into the extension of `properties`, so that AMQP 1.0
/// consumers receive them unchanged.
pub fn with_exact_annotations(properties: Vec<u8>, annotations: &Table) -> Vec<u8> {
    let entries: Vec<_> = annotations
        .fields()
        .filter_map(|(name, field)| {
            let (encoded, _) = embedded_value(field)?;
            Some((name, encoded))
        })
        .collect();
    with_annotations(properties, &entries)
}

/// Returns the earliest time for redelivery that a consumer has requested, if any.
pub fn delivery_time_ms(annotations: &Table) -> Option<u64> {
    let field = annotations.find(b"x-opt-delivery-time")?;
    let at_ms = match (embedded_value(field), field) {
        (Some((_, value)), _) => value.integer()?,
        (None, Field::Timestamp(seconds)) => i128::from(seconds) * 1000,
        (None, _) => field.as_integer()?,
    };
    at_ms.try_into().ok()
}

/// Records the time of a repeated dead-lettering in the extension of stored properties.
pub fn with_last_death(properties: Vec<u8>, queue: &[u8], reason: &[u8], at_ms: u64) -> Vec<u8> {
    let (annotations, _) = split_annotations(&properties).unwrap_or_default();
    let queue = Value::Binary(queue);
    let reason = Value::Binary(reason);
    let time = Value::Timestamp(at_ms.try_into().unwrap_or(i64::MAX));
    // The new entry replaces any earlier one for the same queue and reason.
    let others = last_deaths(annotations).filter(|death| !death.starts_with(&[queue, reason]));
    let deaths = std::iter::once([queue, reason, time]).chain(others);

    let mut encoded = Vec::new();
    let list = Compound::list(&mut encoded);
    let mut count = 0;
    for value in deaths.take(LAST_DEATHS_MAX).flatten() {
        write_value(&mut encoded, value);
        count += 1;
    }
    list.end(&mut encoded, count);
    with_annotations(properties, &[(LAST_DEATHS, &encoded)])
}

/// The time that [`with_last_death`] has recorded in these annotations.
pub(crate) fn last_death_ms(annotations: Items<'_>, queue: &[u8], reason: &[u8]) -> Option<i64> {
    last_deaths(annotations).find_map(|death| match death {
        [
            Value::Binary(death_queue),
            Value::Binary(death_reason),
            Value::Timestamp(at_ms),
        ] => (death_queue == queue && death_reason == reason).then_some(at_ms),
        _ => None,
    })
}

/// Returns the queue, the reason and the time of each recorded dead-lettering.
fn last_deaths(annotations: Items<'_>) -> impl Iterator<Item = [Value<'_>; 3]> {
    let mut values = match annotations.get(LAST_DEATHS) {
        Value::List(values) => values,
        _ => Items::default(),
    };
    std::iter::from_fn(move || Some([values.next()?, values.next()?, values.next()?]))
        .take(LAST_DEATHS_MAX)
}

/// The encoding and the value of a field that holds an AMQP 1.0 value.
fn embedded_value(field: Field<'_>) -> Option<(&[u8], Value<'_>)> {
    match field {
        Field::Binary(encoded) => Some((encoded, decode(encoded)?)),
        _ => None,
    }
}

/// Decodes bytes that hold exactly one value.
fn decode(encoded: &[u8]) -> Option<Value<'_>> {
    let mut reader = Reader::new(encoded);
    let value = read_value(&mut reader).ok()?;
    reader.is_empty().then_some(value)
}

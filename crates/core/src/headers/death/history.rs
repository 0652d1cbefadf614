//! Reads and writes the `x-death`, `x-first-death-*` and `x-last-death-*` headers.

use menzil_model::table::{Fields, write_value};
use menzil_model::wire::Writer;
use menzil_model::{Message, Properties, Value};

use super::event::DeadLetterEvent;
use super::properties::{find_string_field, merge_tables, routing_keys_in_header};
use crate::arguments::parse_expiration;

/// Maximum number of `x-death` entries. The oldest are dropped.
pub(super) const DEATHS_MAX: usize = 1000;

/// Maximum total size of the `x-death` entries.
pub(super) const DEATHS_BYTES_MAX: usize = 64 << 10;

pub(crate) const X_DEATH: &[u8] = b"x-death";
const CC: &[u8] = b"CC";

// The type tags of AMQP field values.
pub(in crate::headers) const ARRAY_TAG: u8 = b'A';
const TABLE_TAG: u8 = b'F';

/// Builds the headers of a dead letter with at most `entries_max` `x-death` entries. If
/// `entries_max` is 0, no header is added. The existing history is continued only if
/// `trusts_history` is set.
pub(super) fn build_dead_letter_headers(
    message: &Message,
    death: &DeadLetterEvent<'_>,
    trusts_history: bool,
    entries_max: usize,
) -> Vec<u8> {
    let properties = Properties::of_stored(message.properties());
    let mut added = Vec::new();
    if entries_max > 0 {
        let untrusted = Properties::default();
        let history = if trusts_history {
            &properties
        } else {
            &untrusted
        };
        let earlier_entries = x_death_entries(history);
        write_x_death_header(
            message,
            &properties,
            death,
            earlier_entries,
            entries_max,
            &mut added,
        );

        let mut put = |name: &str, value: &[u8]| {
            added.put_short_string(name.as_bytes());
            write_value(&mut added, Value::LongString(value));
        };
        let reason = death.reason.header_value();
        let keeps_first_death = trusts_history && has_first_death_header(&properties);
        if !keeps_first_death {
            put("x-first-death-reason", reason);
            put("x-first-death-queue", death.queue.as_bytes());
            put("x-first-death-exchange", message.exchange());
        }
        put("x-last-death-reason", reason);
        put("x-last-death-queue", death.queue.as_bytes());
        put("x-last-death-exchange", message.exchange());
    }

    // A dead-letter routing key replaces all routing keys, so the `CC` header is removed.
    let removed_header = death.routing_key.map(|_| CC);
    merge_tables(
        &added,
        properties.headers.unwrap_or_default(),
        removed_header,
    )
}

fn has_first_death_header(properties: &Properties<'_>) -> bool {
    let mut fields = properties.header_fields();
    fields.any(|(name, _)| name == b"x-first-death-reason")
}

/// Returns the `x-death` entries, newest first.
pub(in crate::headers) fn x_death_entries<'a>(
    properties: &Properties<'a>,
) -> impl Iterator<Item = Fields<'a>> + Clone + use<'a> {
    let found = properties
        .header_fields()
        .find(|(name, _)| *name == X_DEATH);
    let items = found.and_then(|(_, value)| {
        let Value::Array(items) = value else {
            return None;
        };
        Some(items)
    });
    items.into_iter().flatten().filter_map(|item| {
        let Value::Table(fields) = item else {
            return None;
        };
        Some(fields)
    })
}

/// Whether an `x-death` entry has the event's queue and reason.
pub(super) fn entry_matches_event(death: &DeadLetterEvent<'_>, entry: Fields<'_>) -> bool {
    find_string_field(entry, b"queue") == Some(death.queue.as_bytes())
        && find_string_field(entry, b"reason") == Some(death.reason.header_value())
}

/// Writes the updated `x-death` header. The entry for this queue and reason comes first, with its
/// count incremented. The others follow unchanged.
fn write_x_death_header<'a>(
    message: &Message,
    properties: &Properties<'_>,
    death: &DeadLetterEvent<'_>,
    earlier_entries: impl Iterator<Item = Fields<'a>> + Clone,
    entries_max: usize,
    out: &mut Vec<u8>,
) {
    let is_same_cause = |fields: &Fields<'_>| entry_matches_event(death, *fields);
    let mut deaths = Vec::new();
    match earlier_entries.clone().find(is_same_cause) {
        Some(existing) => put_table(&mut deaths, &increment_death_count(existing)),
        None => put_table(&mut deaths, &new_death_entry(message, properties, death)),
    }
    for other in earlier_entries
        .filter(|fields| !is_same_cause(fields))
        .take(entries_max - 1)
    {
        if deaths.len() + other.rest().len() > DEATHS_BYTES_MAX {
            break;
        }
        put_table(&mut deaths, other.rest());
    }
    out.put_short_string(X_DEATH);
    out.put_u8(ARRAY_TAG);
    out.put_long_string(&deaths);
}

/// Appends encoded fields as a table value.
fn put_table(out: &mut Vec<u8>, content: &[u8]) {
    out.put_u8(TABLE_TAG);
    out.put_long_string(content);
}

/// Builds a new `x-death` entry for this queue and reason.
fn new_death_entry(
    message: &Message,
    properties: &Properties<'_>,
    death: &DeadLetterEvent<'_>,
) -> Vec<u8> {
    let mut table = Vec::new();
    let mut put = |name: &str, value: Value<'_>| {
        table.put_short_string(name.as_bytes());
        write_value(&mut table, value);
    };
    let ttl = properties.expiration.map(parse_expiration);
    if let Some(Ok(ttl)) = ttl {
        let text = ttl.to_string();
        put("original-expiration", Value::LongString(text.as_bytes()));
    }
    put("count", Value::I64(1));
    put("reason", Value::LongString(death.reason.header_value()));
    put("queue", Value::LongString(death.queue.as_bytes()));
    put("time", Value::Timestamp(death.now / 1000));
    put("exchange", Value::LongString(message.exchange()));
    let mut keys = Vec::new();
    for key in [message.routing_key()]
        .into_iter()
        .chain(routing_keys_in_header(properties, CC))
    {
        write_value(&mut keys, Value::LongString(key));
    }
    table.put_short_string(b"routing-keys");
    table.put_u8(ARRAY_TAG);
    table.put_long_string(&keys);
    table
}

/// Copies an `x-death` entry and increments its count.
fn increment_death_count(fields: Fields<'_>) -> Vec<u8> {
    let mut table = Vec::new();
    for (name, value) in fields {
        table.put_short_string(name);
        if name == b"count"
            && let Some(count) = value.as_integer()
            && let Ok(count) = i64::try_from(count)
        {
            write_value(&mut table, Value::I64(count.saturating_add(1)));
        } else {
            write_value(&mut table, value);
        }
    }
    table
}

//! Reads and replaces the headers and properties of a stored message.

use menzil_model::table::Fields;
use menzil_model::wire::Writer;
use menzil_model::{Message, Name, Properties, Value};
use smallvec::SmallVec;

use crate::arguments::as_string;

/// Maximum size of property flags and properties in a content header: the usual frame size of 128
/// KiB, less 20 bytes of overhead. Larger properties cannot be delivered to any client.
pub(super) const PROPERTIES_BYTES_MAX: usize = (128 << 10) - 20;

/// Returns the routing keys in a `CC` or `BCC` header.
pub(super) fn routing_keys_in_header<'a>(
    properties: &Properties<'a>,
    header: &[u8],
) -> SmallVec<[&'a [u8]; 4]> {
    let found = properties.header_fields().find(|(name, _)| *name == header);
    let Some((_, Value::Array(items))) = found else {
        return SmallVec::new();
    };
    items.filter_map(as_string).collect()
}

/// Whether stored properties fit into a content header.
pub(crate) fn fits_in_frame(properties: &[u8]) -> bool {
    let (_, basic_properties) = Properties::split(properties);
    basic_properties.len() <= PROPERTIES_BYTES_MAX
}

/// Returns a copy of the message with a new exchange, routing key and properties, and without its
/// notes (internal metadata).
pub(crate) fn with_routing_and_properties(
    message: &Message,
    exchange: &[u8],
    key: &[u8],
    properties: &[u8],
) -> Message {
    if message.chunks().is_empty() {
        return Message::copied(exchange, key, properties, message.inline_body());
    }
    // Keep the body in its parts.
    let inline_bytes_max = 0;
    Message::new(
        &Name::truncated_from(exchange),
        &Name::truncated_from(key),
        properties,
        message.chunks().to_vec(),
        inline_bytes_max,
    )
}

pub(crate) fn find_string_field<'a>(mut fields: Fields<'a>, name: &[u8]) -> Option<&'a [u8]> {
    let (_, value) = fields.find(|(field, _)| *field == name)?;
    as_string(value)
}

/// Adds headers to stored properties, replacing any with the same names.
pub(crate) fn with_headers(stored: &[u8], added: &[u8]) -> Vec<u8> {
    let mut properties = Properties::of_stored(stored);
    let headers = merge_tables(added, properties.headers.unwrap_or_default(), None);
    properties.headers = Some(&headers);
    properties.replacing(stored)
}

/// Merges two tables, sorted by field name, as RabbitMQ does when it adds to a table. Of fields
/// with the same name, the first is kept. The field `removed_name` is left out.
pub(crate) fn merge_tables(added: &[u8], existing: &[u8], removed_name: Option<&[u8]>) -> Vec<u8> {
    let mut fields: Vec<(&[u8], &[u8])> = Fields::of(added)
        .encoded()
        .chain(Fields::of(existing).encoded())
        .collect();
    fields.retain(|(name, _)| Some(*name) != removed_name);
    fields.sort_by_key(|(name, _)| *name);
    fields.dedup_by_key(|(name, _)| *name);
    let mut table = Vec::with_capacity(added.len() + existing.len());
    for (_, field) in fields {
        table.put(field);
    }
    table
}

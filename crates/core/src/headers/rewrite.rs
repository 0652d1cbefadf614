//! Rewrites the headers of a message and preserves all other properties byte for byte.

use menzil_model::Properties;
use menzil_model::table::Fields;
use menzil_model::wire::{Reader, Writer};

/// Rebuilds the headers by calling `write` with the name and encoding of each field. Returns `None`
/// if there is no headers table. A table that becomes empty is kept.
pub(crate) fn rewrite_headers(
    properties: &[u8],
    mut write: impl FnMut(&[u8], &[u8], &mut Vec<u8>),
) -> Option<Vec<u8>> {
    let headers = Properties::of_stored(properties).headers?;
    let start = headers_table_offset(properties)?;
    let mut out = Vec::with_capacity(properties.len());
    out.put(properties.get(..start)?);
    // Reserve the table's length field, which is filled in below.
    out.put_u32(0);
    let mut fields = Fields::of(headers);
    let mut rest = headers;
    while let Some((name, _)) = fields.next() {
        let length = rest.len() - fields.rest().len();
        let (field, following_fields) = rest.split_at_checked(length).unwrap_or_default();
        rest = following_fields;
        write(name, field, &mut out);
    }
    let content_start = start + LENGTH_BYTES;
    let length = u32::try_from(out.len() - content_start).ok()?;
    out.get_mut(start..content_start)?
        .copy_from_slice(&length.to_be_bytes());
    out.put(properties.get(content_start + headers.len()..)?);
    Some(out)
}

/// Returns the offset of the headers table's length field, which follows the flags, `content-type`
/// and `content-encoding` (AMQP 0-9-1 §4.2.6.1).
fn headers_table_offset(properties: &[u8]) -> Option<usize> {
    let (_, basic_properties) = Properties::split(properties);
    let mut reader = Reader::new(basic_properties);
    let flags = reader.u16().ok()?;
    for flag in [CONTENT_TYPE, CONTENT_ENCODING] {
        if flags & flag != 0 {
            reader.short_string().ok()?;
        }
    }
    Some(properties.len() - reader.rest().len())
}

const CONTENT_TYPE: u16 = 1 << 15;
const CONTENT_ENCODING: u16 = 1 << 14;
const LENGTH_BYTES: usize = 4;

//! Encoding of the type system (AMQP 1.0 §1.6).
//!
//! Each value starts with a format code. A value of variable size has a *narrow* form, whose size
//! and count take one byte each, and a *wide* form, in which they take four.

use menzil_model::wire::Writer as _;

use crate::format;
use crate::value::{Items, Value, WIDE_FORMAT_BIT};

/// Appends a value.
pub fn write_value(out: &mut Vec<u8>, value: Value<'_>) {
    let mut put_fixed_width = |code: u8, bytes: &[u8]| {
        out.put_u8(code);
        out.put(bytes);
    };
    match value {
        Value::Null => put_fixed_width(format::NULL, &[]),
        Value::Bool(flag) => put_fixed_width(if flag { format::TRUE } else { format::FALSE }, &[]),
        Value::U8(number) => put_fixed_width(format::UBYTE, &[number]),
        Value::U16(number) => put_fixed_width(format::USHORT, &number.to_be_bytes()),
        Value::U32(number @ ..=0xFF) => {
            put_fixed_width(format::SMALL_UINT, &[number.to_le_bytes()[0]]);
        }
        Value::U32(number) => put_fixed_width(format::UINT, &number.to_be_bytes()),
        Value::U64(number) => put_fixed_width(format::ULONG, &number.to_be_bytes()),
        Value::I8(number) => put_fixed_width(format::BYTE, &number.to_be_bytes()),
        Value::I16(number) => put_fixed_width(format::SHORT, &number.to_be_bytes()),
        Value::I32(number) => put_fixed_width(format::INT, &number.to_be_bytes()),
        Value::I64(number) => put_fixed_width(format::LONG, &number.to_be_bytes()),
        Value::F32(number) => put_fixed_width(format::FLOAT, &number.to_be_bytes()),
        Value::F64(number) => put_fixed_width(format::DOUBLE, &number.to_be_bytes()),
        Value::Timestamp(at_ms) => put_fixed_width(format::TIMESTAMP, &at_ms.to_be_bytes()),
        Value::Uuid(uuid) => put_fixed_width(format::UUID, &uuid.to_be_bytes()),
        Value::Other(code, bytes) => put_fixed_width(code, bytes),
        Value::Binary(bytes) => write_sized(out, format::BINARY8, bytes),
        Value::String(bytes) => write_sized(out, format::STRING8, bytes),
        Value::Symbol(bytes) => write_sized(out, format::SYMBOL8, bytes),
        Value::List(items) => write_items(out, format::LIST32, items),
        Value::Map(items) => write_items(out, format::MAP32, items),
        Value::Array(items) => write_items(out, format::ARRAY32, items),
    }
}

/// Appends the numeric descriptor of the value that follows.
pub fn write_descriptor(out: &mut Vec<u8>, code: u16) {
    if let Ok(code) = u8::try_from(code) {
        out.put(&[format::DESCRIBED, format::SMALL_ULONG, code]);
    } else {
        out.put_u8(format::DESCRIBED);
        write_value(out, Value::U64(code.into()));
    }
}

/// Appends a described list, without its trailing nulls.
pub fn write_list(out: &mut Vec<u8>, code: u16, fields: &[Value<'_>]) {
    write_descriptor(out, code);
    let count = fields
        .iter()
        .rposition(|field| *field != Value::Null)
        .map_or(0, |last| last + 1);
    if count == 0 {
        return out.put_u8(format::LIST0);
    }
    let list = Compound::list(out);
    for field in fields.iter().take(count) {
        write_value(out, *field);
    }
    list.end(out, count);
}

/// Appends a map.
pub fn write_map<'a>(out: &mut Vec<u8>, pairs: impl IntoIterator<Item = (Value<'a>, Value<'a>)>) {
    let map = Compound::map(out);
    let mut count = 0;
    for (key, value) in pairs {
        write_value(out, key);
        write_value(out, value);
        count += 2;
    }
    map.end(out, count);
}

/// Appends an array of symbols if `is_symbol` is true, and otherwise an array of strings.
pub fn write_array(
    out: &mut Vec<u8>,
    is_symbol: bool,
    texts: impl IntoIterator<Item = impl AsRef<[u8]>>,
) {
    let code = if is_symbol {
        format::SYMBOL32
    } else {
        format::STRING32
    };
    let array = Compound::array(out, code);
    let mut count = 0;
    for text in texts {
        out.put_long_string(text.as_ref());
        count += 1;
    }
    array.end(out, count);
}

fn write_sized(out: &mut Vec<u8>, code: u8, bytes: &[u8]) {
    write_size(out, code, bytes.len());
    out.put(bytes);
}

/// Appends the format code and the size of a binary, string or symbol. `code` is the narrow format
/// code, which is widened if the size needs it.
pub(crate) fn write_size(out: &mut Vec<u8>, code: u8, size: usize) {
    if let Ok(size) = u8::try_from(size) {
        out.put(&[code, size]);
    } else {
        out.put_u8(code | WIDE_FORMAT_BIT);
        out.put_u32(u32::try_from(size).unwrap_or(u32::MAX));
    }
}

fn write_items(out: &mut Vec<u8>, code: u8, items: Items<'_>) {
    let compound = Compound::begin(out, code);
    // Only an array has a format code that its elements share.
    if let Some(element_code) = items.code {
        out.put_u8(element_code);
    }
    out.put(items.bytes);
    compound.end(out, items.count as usize);
}

/// The bytes of the size and the count of a compound value, in its wide and its narrow form.
const WIDE_HEAD_BYTES: usize = 8;
const NARROW_HEAD_BYTES: usize = 2;

/// A list, map or array whose elements are being appended.
#[must_use]
pub struct Compound {
    /// The offset of the size field in the output.
    start: usize,
}

impl Compound {
    /// Begins a list.
    pub fn list(out: &mut Vec<u8>) -> Self {
        Self::begin(out, format::LIST32)
    }

    /// Begins a map.
    pub fn map(out: &mut Vec<u8>) -> Self {
        Self::begin(out, format::MAP32)
    }

    /// Begins an array whose elements have that format code.
    pub(crate) fn array(out: &mut Vec<u8>, code: u8) -> Self {
        let array = Self::begin(out, format::ARRAY32);
        out.put_u8(code);
        array
    }

    /// Appends the wide format code, and reserves space for the size and the count.
    fn begin(out: &mut Vec<u8>, code: u8) -> Self {
        out.put(&[code, 0, 0, 0, 0, 0, 0, 0, 0]);
        let start = out.len() - WIDE_HEAD_BYTES;
        Self { start }
    }

    /// Fills in the size and `count`, and switches to the narrow form if both fit into a byte. A
    /// map counts its keys and its values.
    pub fn end(self, out: &mut Vec<u8>, count: usize) {
        let content_bytes = out.len() - self.start - WIDE_HEAD_BYTES;
        let code_offset = self.start - 1;
        let Some([code, head @ ..]) = out.get_mut(code_offset..self.start + WIDE_HEAD_BYTES) else {
            return;
        };
        // The encoded size includes the count field.
        if let (Ok(size), Ok(count)) = (
            u8::try_from(content_bytes + size_of::<u8>()),
            u8::try_from(count),
        ) {
            *code &= !WIDE_FORMAT_BIT;
            // The narrow form uses two of the eight reserved bytes, and the rest are removed.
            head.copy_from_slice(&[size, count, 0, 0, 0, 0, 0, 0]);
            out.drain(self.start + NARROW_HEAD_BYTES..self.start + WIDE_HEAD_BYTES);
        } else {
            let wide_size = (content_bytes + size_of::<u32>()) as u64;
            let size_and_count = wide_size << u32::BITS | count as u64;
            head.copy_from_slice(&size_and_count.to_be_bytes());
        }
    }
}

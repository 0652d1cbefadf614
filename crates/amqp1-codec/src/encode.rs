//! Encoding of the type system (AMQP 1.0 §1.6).

use menzil_model::wire::Writer as _;

use crate::value::{Items, Value, WIDE};

/// Appends a value.
pub fn write_value(out: &mut Vec<u8>, value: Value<'_>) {
    let mut fixed = |code: u8, bytes: &[u8]| {
        out.put_u8(code);
        out.put(bytes);
    };
    match value {
        Value::Null => fixed(0x40, &[]),
        Value::Bool(flag) => fixed(if flag { 0x41 } else { 0x42 }, &[]),
        Value::U8(number) => fixed(0x50, &[number]),
        Value::U16(number) => fixed(0x60, &number.to_be_bytes()),
        Value::U32(number @ ..=0xFF) => fixed(0x52, &[number.to_le_bytes()[0]]),
        Value::U32(number) => fixed(0x70, &number.to_be_bytes()),
        Value::U64(number) => fixed(0x80, &number.to_be_bytes()),
        Value::I8(number) => fixed(0x51, &number.to_be_bytes()),
        Value::I16(number) => fixed(0x61, &number.to_be_bytes()),
        Value::I32(number) => fixed(0x71, &number.to_be_bytes()),
        Value::I64(number) => fixed(0x81, &number.to_be_bytes()),
        Value::F32(number) => fixed(0x72, &number.to_be_bytes()),
        Value::F64(number) => fixed(0x82, &number.to_be_bytes()),
        Value::Timestamp(at_ms) => fixed(0x83, &at_ms.to_be_bytes()),
        Value::Uuid(uuid) => fixed(0x98, &uuid.to_be_bytes()),
        Value::Other(code, bytes) => fixed(code, bytes),
        Value::Binary(bytes) => write_sized(out, 0xA0, bytes),
        Value::String(bytes) => write_sized(out, 0xA1, bytes),
        Value::Symbol(bytes) => write_sized(out, 0xA3, bytes),
        Value::List(items) => write_items(out, 0xD0, items),
        Value::Map(items) => write_items(out, 0xD1, items),
        Value::Array(items) => write_items(out, 0xF0, items),
    }
}

/// Appends the numeric descriptor of the value that follows.
pub fn write_descriptor(out: &mut Vec<u8>, code: u16) {
    if let Ok(code) = u8::try_from(code) {
        out.put(&[0x00, 0x53, code]);
    } else {
        out.put_u8(0);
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
        return out.put_u8(0x45);
    }
    let list = Compound::list(out);
    fields
        .iter()
        .take(count)
        .for_each(|field| write_value(out, *field));
    list.end(out, count);
}

/// Appends a map.
pub fn write_map<'a>(out: &mut Vec<u8>, pairs: impl IntoIterator<Item = (Value<'a>, Value<'a>)>) {
    let map = Compound::map(out);
    let count = pairs
        .into_iter()
        .flat_map(<[Value<'_>; 2]>::from)
        .map(|value| write_value(out, value))
        .count();
    map.end(out, count);
}

/// Appends an array of symbols, or else of strings.
pub fn write_array(
    out: &mut Vec<u8>,
    is_symbol: bool,
    texts: impl IntoIterator<Item = impl AsRef<[u8]>>,
) {
    let array = Compound::array(out, if is_symbol { 0xB3 } else { 0xB1 });
    let count = texts
        .into_iter()
        .map(|text| out.put_long_string(text.as_ref()))
        .count();
    array.end(out, count);
}

fn write_sized(out: &mut Vec<u8>, code: u8, bytes: &[u8]) {
    write_size(out, code, bytes.len());
    out.put(bytes);
}

/// Appends the format code and the size of a binary, string or symbol, given its short code.
pub(crate) fn write_size(out: &mut Vec<u8>, code: u8, size: usize) {
    if let Ok(size) = u8::try_from(size) {
        out.put(&[code, size]);
    } else {
        out.put_u8(code | WIDE);
        out.put_u32(u32::try_from(size).unwrap_or(u32::MAX));
    }
}

fn write_items(out: &mut Vec<u8>, code: u8, items: Items<'_>) {
    let compound = Compound::begin(out, code);
    out.extend(items.code);
    out.put(items.bytes);
    compound.end(out, items.count as usize);
}

/// A list or map whose elements are being appended.
#[must_use]
pub struct Compound {
    /// The position of its size.
    start: usize,
}

impl Compound {
    /// Begins a list.
    pub fn list(out: &mut Vec<u8>) -> Self {
        Self::begin(out, 0xD0)
    }

    /// Begins a map.
    pub fn map(out: &mut Vec<u8>) -> Self {
        Self::begin(out, 0xD1)
    }

    /// Begins an array whose elements have that format code.
    pub(crate) fn array(out: &mut Vec<u8>, code: u8) -> Self {
        let array = Self::begin(out, 0xF0);
        out.put_u8(code);
        array
    }

    fn begin(out: &mut Vec<u8>, code: u8) -> Self {
        out.put(&[code, 0, 0, 0, 0, 0, 0, 0, 0]);
        let start = out.len() - 8;
        Self { start }
    }

    /// Ends it after `count` elements; a map has two for each key.
    pub fn end(self, out: &mut Vec<u8>, count: usize) {
        let size = out.len() - self.start - 8;
        let Some([code, head @ ..]) = out.get_mut(self.start - 1..self.start + 8) else {
            return;
        };
        if let (Ok(size), Ok(count)) = (u8::try_from(size + 1), u8::try_from(count)) {
            *code &= !WIDE;
            head.copy_from_slice(&[size, count, 0, 0, 0, 0, 0, 0]);
            out.drain(self.start + 2..self.start + 8);
        } else {
            head.copy_from_slice(&((size as u64 + 4) << 32 | count as u64).to_be_bytes());
        }
    }
}

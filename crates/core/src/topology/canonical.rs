//! A canonical encoding of field values. Two encodings are equal exactly when RabbitMQ's headers
//! exchange treats the values as equal.
//!
//! Integers of any width compare by value, but 1 differs from 1.0. Floats of both widths compare by
//! value, and strings equal binaries. Inside arrays and tables, the types must also match.
//!
//! As in RabbitMQ, a timestamp in a message is converted to milliseconds and one in a binding is
//! not, so equal timestamps do not match unless they are zero.

use menzil_model::Value;
use menzil_model::table::{Items, NESTING_MAX};
use menzil_model::wire::Writer;

/// Whether a value comes from a binding or from a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueSource {
    /// An argument of a binding.
    Binding,
    /// A header of a message.
    Message,
}

/// Appends the canonical encoding of a value. Callers handle `Void` separately: in a binding it
/// tests for presence, and in a message it equals nothing.
pub(crate) fn put_canonical_value(out: &mut Vec<u8>, value: Value<'_>, source: ValueSource) {
    match value {
        Value::Timestamp(seconds) => {
            let scale = match source {
                ValueSource::Binding => 1,
                ValueSource::Message => 1000,
            };
            put_integer(out, i128::from(seconds) * scale);
        }
        Value::F32(number) => {
            put_with_type_tag(out, b'f', &f64::from(number).to_bits().to_be_bytes());
        }
        Value::F64(number) => put_with_type_tag(out, b'f', &number.to_bits().to_be_bytes()),
        Value::LongString(bytes) | Value::Binary(bytes) => put_with_type_tag(out, b's', bytes),
        Value::Array(items) => put_array(out, items, 0),
        // RabbitMQ represents both an empty table and an empty array as the empty list.
        Value::Table(fields) if fields.rest().is_empty() => out.put_u8(b'A'),
        Value::Bool(_) | Value::Decimal(..) | Value::Table(_) | Value::Void => {
            put_nested_value(out, value, 0);
        }
        Value::I8(_)
        | Value::U8(_)
        | Value::I16(_)
        | Value::U16(_)
        | Value::I32(_)
        | Value::U32(_)
        | Value::I64(_) => put_integer(out, value.as_integer().unwrap_or_default()),
    }
}

fn put_integer(out: &mut Vec<u8>, number: i128) {
    put_with_type_tag(out, b'i', &number.to_be_bytes());
}

/// Appends a value nested in an array or table, including its type.
fn put_nested_value(out: &mut Vec<u8>, value: Value<'_>, depth: usize) {
    match value {
        Value::Array(items) => put_array(out, items, depth + 1),
        Value::Table(fields) => {
            let start = begin_length_prefixed_value(out, b'F');
            if depth < NESTING_MAX {
                for (name, value) in fields {
                    out.put_short_string(name);
                    put_nested_value(out, value, depth + 1);
                }
            }
            end_length_prefixed_value(out, start);
        }
        Value::Bool(_)
        | Value::I8(_)
        | Value::U8(_)
        | Value::I16(_)
        | Value::U16(_)
        | Value::I32(_)
        | Value::U32(_)
        | Value::I64(_)
        | Value::F32(_)
        | Value::F64(_)
        | Value::Decimal(..)
        | Value::LongString(_)
        | Value::Timestamp(_)
        | Value::Void
        | Value::Binary(_) => menzil_model::table::write_value(out, value),
    }
}

fn put_array(out: &mut Vec<u8>, items: Items<'_>, depth: usize) {
    // An empty top-level array has no length, so that it equals an empty table.
    if items.as_bytes().is_empty() && depth == 0 {
        out.put_u8(b'A');
        return;
    }
    let start = begin_length_prefixed_value(out, b'A');
    if depth < NESTING_MAX {
        for item in items {
            put_nested_value(out, item, depth + 1);
        }
    }
    end_length_prefixed_value(out, start);
}

/// Writes a tag and a length placeholder. Returns the offset of the content.
fn begin_length_prefixed_value(out: &mut Vec<u8>, tag: u8) -> usize {
    out.put_u8(tag);
    out.put_u64(0);
    out.len()
}

fn end_length_prefixed_value(out: &mut [u8], start: usize) {
    let length = (out.len() - start) as u64;
    if let Some(placeholder) = out.get_mut(start - size_of::<u64>()..start) {
        placeholder.copy_from_slice(&length.to_be_bytes());
    }
}

fn put_with_type_tag(out: &mut Vec<u8>, tag: u8, bytes: &[u8]) {
    out.put_u8(tag);
    out.put(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;
    use menzil_model::table::read_value;
    use menzil_model::wire::Reader;
    use menzil_model::{Table, TableBuilder};

    fn values_match(binding: Value<'_>, message: Value<'_>) -> bool {
        let mut left = Vec::new();
        let mut right = Vec::new();
        put_canonical_value(&mut left, binding, ValueSource::Binding);
        put_canonical_value(&mut right, message, ValueSource::Message);
        left == right
    }

    fn table_with_array(values: &[Value<'_>]) -> Table {
        let mut content = Vec::new();
        for value in values {
            menzil_model::table::write_value(&mut content, *value);
        }
        let mut array = vec![b'A'];
        array.put_long_string(&content);
        let value = read_value(&mut Reader::new(&array)).unwrap();
        TableBuilder::new().field("array", value).build()
    }

    #[test]
    fn integers_of_any_width_are_equal() {
        let ones = [
            Value::I8(1),
            Value::U8(1),
            Value::I16(1),
            Value::U16(1),
            Value::I32(1),
            Value::U32(1),
            Value::I64(1),
        ];
        for left in ones {
            for right in ones {
                assert!(values_match(left, right));
            }
            assert!(!values_match(left, Value::F64(1.0)));
            assert!(!values_match(left, Value::LongString(b"1")));
            assert!(!values_match(left, Value::Bool(true)));
            assert!(!values_match(left, Value::I8(-1)));
            assert!(!values_match(left, Value::Decimal(0, 1)));
        }
    }

    #[test]
    fn floats_and_texts_are_equal_whatever_their_type_octet() {
        assert!(values_match(Value::F32(1.5), Value::F64(1.5)));
        assert!(!values_match(Value::F32(0.1), Value::F64(0.1)));
        assert!(values_match(Value::LongString(b"a"), Value::Binary(b"a")));
        assert!(!values_match(Value::LongString(b"true"), Value::Bool(true)));
        assert!(values_match(Value::Decimal(2, 314), Value::Decimal(2, 314)));
        assert!(!values_match(
            Value::Decimal(1, 314),
            Value::Decimal(2, 314)
        ));
    }

    #[test]
    fn a_timestamp_is_seconds_in_a_binding_and_milliseconds_in_a_message() {
        assert!(!values_match(Value::Timestamp(5), Value::Timestamp(5)));
        assert!(values_match(Value::I32(5000), Value::Timestamp(5)));
        assert!(values_match(Value::Timestamp(5), Value::I64(5)));
        assert!(!values_match(Value::I64(5), Value::Timestamp(u64::MAX)));
    }

    #[test]
    fn inside_arrays_the_types_count() {
        let one = table_with_array(&[Value::I32(1)]);
        let long = table_with_array(&[Value::I64(1)]);
        let value = |table: &Table| {
            let bytes: &'static [u8] = Box::leak(Box::from(table.as_bytes()));
            menzil_model::table::Fields::of(bytes).next().unwrap().1
        };
        assert!(values_match(value(&one), value(&one)));
        assert!(!values_match(value(&one), value(&long)));
        assert!(!values_match(value(&one), Value::I32(1)));
        let empty = table_with_array(&[]);
        assert!(values_match(
            value(&empty),
            Value::Table(Table::empty().fields())
        ));
        let in_array = table_with_array(&[value(&empty)]);
        let table_in_array = table_with_array(&[Value::Table(Table::empty().fields())]);
        assert!(!values_match(value(&in_array), value(&table_in_array)));
        // RabbitMQ treats the type octets `L` and `l` as the same type.
        let mut other = long.as_bytes().to_vec();
        let position = other.iter().position(|byte| *byte == b'l').unwrap();
        other[position] = b'L';
        assert!(values_match(
            value(&Table::copy_from(&other).unwrap()),
            value(&long)
        ));
    }
}

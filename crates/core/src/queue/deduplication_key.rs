//! Deduplication keys of messages.

use menzil_model::fact::MessageKey;
use menzil_model::table::Fields;
use menzil_model::{Name, Properties, Value};
use twox_hash::XxHash3_128;

/// Returns the key of a message with these properties: a hash of the header's value and type, or of
/// the `message_id` if no header is configured. A message without a key is never a duplicate.
pub(crate) fn deduplication_key_of(header: Option<&Name>, properties: &[u8]) -> Option<MessageKey> {
    let properties = Properties::of_stored(properties);
    match header {
        None => properties.message_id.map(|id| hash_typed_value(b'S', id)),
        Some(header) => {
            let mut fields = Fields::of(properties.headers?);
            let (_, value) = fields.find(|(name, _)| *name == header.as_bytes())?;
            deduplication_key_of_value(value)
        }
    }
}

/// Hashes a header value together with its AMQP type tag. A void value gives no key.
fn deduplication_key_of_value(value: Value<'_>) -> Option<MessageKey> {
    Some(match value {
        Value::Void => return None,
        Value::Bool(flag) => hash_typed_value(b't', &[u8::from(flag)]),
        Value::I8(number) => hash_typed_value(b'b', &number.to_be_bytes()),
        Value::U8(number) => hash_typed_value(b'B', &number.to_be_bytes()),
        Value::I16(number) => hash_typed_value(b's', &number.to_be_bytes()),
        Value::U16(number) => hash_typed_value(b'u', &number.to_be_bytes()),
        Value::I32(number) => hash_typed_value(b'I', &number.to_be_bytes()),
        Value::U32(number) => hash_typed_value(b'i', &number.to_be_bytes()),
        Value::I64(number) => hash_typed_value(b'l', &number.to_be_bytes()),
        Value::F32(number) => hash_typed_value(b'f', &number.to_be_bytes()),
        Value::F64(number) => hash_typed_value(b'd', &number.to_be_bytes()),
        Value::Decimal(scale, number) => {
            let unscaled = u64::from(number).to_be_bytes();
            hash_typed_value(b'D', &[&[scale][..], &unscaled].concat())
        }
        Value::LongString(text) => hash_typed_value(b'S', text),
        Value::Array(items) => hash_typed_value(b'A', items.as_bytes()),
        Value::Timestamp(seconds) => hash_typed_value(b'T', &seconds.to_be_bytes()),
        Value::Table(fields) => hash_typed_value(b'F', fields.rest()),
        Value::Binary(bytes) => hash_typed_value(b'x', bytes),
    })
}

/// Hashes a value, with its field type as the seed.
fn hash_typed_value(kind: u8, bytes: &[u8]) -> MessageKey {
    MessageKey(XxHash3_128::oneshot_with_seed(kind.into(), bytes))
}

#[cfg(test)]
mod tests {
    use menzil_model::TableBuilder;

    use super::*;

    fn dedup_key_for(header: Option<&'static str>, value: Option<Value<'_>>) -> Option<MessageKey> {
        let table = TableBuilder::new().field("other", Value::U8(1));
        let table = match value {
            Some(value) => table.field("id", value),
            None => table,
        };
        let table = table.build();
        let properties = Properties {
            headers: Some(table.as_bytes()),
            message_id: Some(b"one"),
            ..Properties::default()
        };
        let mut bytes = Vec::new();
        properties.write(&mut bytes);
        deduplication_key_of(header.map(Name::from).as_ref(), &bytes)
    }

    #[test]
    fn the_key_is_the_value_with_its_type() {
        let table = TableBuilder::new().field("a", Value::U8(1)).build();
        let values = [
            Value::Bool(true),
            Value::I8(1),
            Value::U8(1),
            Value::I16(1),
            Value::U16(1),
            Value::I32(1),
            Value::U32(1),
            Value::I64(1),
            Value::F32(1.0),
            Value::F64(1.0),
            Value::Decimal(0, 1),
            Value::Decimal(1, 1),
            Value::LongString(b"\x01"),
            Value::LongString(b""),
            Value::Timestamp(1),
            Value::Table(table.fields()),
            Value::Binary(b"\x01"),
            Value::I64(2),
        ];
        let keys: Vec<_> = values
            .iter()
            .map(|v| dedup_key_for(Some("id"), Some(*v)))
            .collect();
        for (at, key) in keys.iter().enumerate() {
            assert!(key.is_some(), "{:?}", values[at]);
            assert_eq!(*key, dedup_key_for(Some("id"), Some(values[at])));
            assert!(!keys[..at].contains(key), "{:?}", values[at]);
        }
    }

    #[test]
    fn key_defaults_to_the_message_id() {
        assert_eq!(
            dedup_key_for(None, None),
            dedup_key_for(None, Some(Value::U8(1)))
        );
        assert_eq!(
            dedup_key_for(None, None),
            dedup_key_for(Some("id"), Some(Value::LongString(b"one")))
        );
    }

    #[test]
    fn a_missing_value_gives_no_key() {
        assert_eq!(dedup_key_for(Some("id"), None), None);
        assert_eq!(dedup_key_for(Some("id"), Some(Value::Void)), None);
        assert_eq!(deduplication_key_of(None, &[0, 0]), None);
        assert_eq!(deduplication_key_of(Some(&Name::from("id")), &[0, 0]), None);
        assert_eq!(deduplication_key_of(None, b"bad"), None);
    }

    /// Keys are stored in the journal, so their values must never change.
    #[test]
    fn key_values_are_stable() {
        let text = dedup_key_for(Some("id"), Some(Value::LongString(b"order-4711"))).unwrap();
        let number = dedup_key_for(Some("id"), Some(Value::I64(4711))).unwrap();
        assert_eq!(
            format!("{:032x}", text.0),
            "8d979b9d660d667185dd8a5b1d030278"
        );
        assert_eq!(
            format!("{:032x}", number.0),
            "5b40a2f55eb816f3b16c81210235e18b"
        );
    }
}

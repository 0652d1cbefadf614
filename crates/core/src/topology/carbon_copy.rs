//! Sender-selected distribution: the headers `CC` and `BCC` add routing keys to a message.

use menzil_model::table::Fields;
use menzil_model::wire::Writer;
use menzil_model::{Properties, Value};
use smallvec::SmallVec;

use crate::api::Refusal;
use crate::arguments::ErlangTerm;
use crate::headers::rewrite_headers;

/// A message's routing key and the keys in its `CC` and `BCC` headers, which may be longer than a
/// short string. Every key applies at every exchange on the route.
#[derive(Clone, Debug)]
pub struct RoutingKeys<'a>(SmallVec<[&'a [u8]; 4]>);

impl<'a> RoutingKeys<'a> {
    /// Creates a list with only the routing key.
    pub fn one(routing_key: &'a [u8]) -> Self {
        Self(SmallVec::from_slice(&[routing_key]))
    }

    /// Collects the routing key, then the `CC` keys, then the `BCC` keys. Items that are not long
    /// strings are skipped. A header that is not an array is refused.
    pub fn new(routing_key: &'a [u8], properties: &Properties<'a>) -> Result<Self, Refusal> {
        let mut keys = Self::one(routing_key);
        if let Some(headers) = properties.headers {
            for (header, header_name) in [(CC, "CC"), (BCC, "BCC")] {
                keys.add_keys_from_header(headers, header, header_name)?;
            }
        }
        Ok(keys)
    }

    fn add_keys_from_header(
        &mut self,
        headers: &'a [u8],
        header: &[u8],
        header_name: &'static str,
    ) -> Result<(), Refusal> {
        let found = Fields::of(headers).find(|(name, _)| *name == header);
        match found {
            None => Ok(()),
            Some((_, Value::Array(items))) => {
                for item in items {
                    if let Value::LongString(key) = item {
                        self.0.push(key);
                    }
                }
                Ok(())
            }
            Some((_, value)) => Err(Refusal::InvalidHeader {
                header: header_name,
                kind: value.type_name(),
                value: ErlangTerm(value).to_string(),
            }),
        }
    }

    /// Appends more routing keys.
    #[must_use]
    pub(crate) fn with_extra_keys(mut self, others: impl Iterator<Item = &'a [u8]>) -> Self {
        self.0.extend(others);
        self
    }

    #[cfg(test)]
    pub(super) fn from_keys(keys: SmallVec<[&'a [u8]; 4]>) -> Self {
        Self(keys)
    }

    /// Returns the keys, starting with the message's own. There may be duplicates.
    pub fn iter(&self) -> impl Iterator<Item = &'a [u8]> + '_ {
        self.0.iter().copied()
    }
}

/// Removes the `BCC` header and preserves everything else byte for byte. Returns `None` if there is
/// no such header. A headers table that becomes empty is kept.
pub fn strip_bcc(properties: &[u8]) -> Option<Vec<u8>> {
    let headers = Properties::of_stored(properties).headers?;
    Fields::of(headers).find(|(name, _)| *name == BCC)?;
    rewrite_headers(properties, |name, field, out| {
        if name != BCC {
            out.put(field);
        }
    })
}

const CC: &[u8] = b"CC";
pub(super) const BCC: &[u8] = b"BCC";

#[cfg(test)]
mod tests {
    use super::*;
    use menzil_model::table::{read_value, write_value};
    use menzil_model::wire::Reader;
    use menzil_model::{Table, TableBuilder};
    use proptest::prelude::*;

    fn encode_array(items: &[Value<'_>]) -> Vec<u8> {
        let mut content = Vec::new();
        for item in items {
            write_value(&mut content, *item);
        }
        let mut bytes = vec![b'A'];
        bytes.put_long_string(&content);
        bytes
    }

    fn decode_value(bytes: &[u8]) -> Value<'_> {
        read_value(&mut Reader::new(bytes)).unwrap()
    }

    fn routing_keys_of(headers: &Table) -> Result<Vec<&[u8]>, Refusal> {
        let properties = Properties {
            headers: Some(headers.as_bytes()),
            ..Properties::default()
        };
        RoutingKeys::new(b"key", &properties).map(|keys| keys.iter().collect())
    }

    #[test]
    fn cc_and_bcc_add_their_long_strings_in_order() {
        let bcc = encode_array(&[Value::LongString(b"b1")]);
        let cc = encode_array(&[
            Value::LongString(b"c1"),
            Value::I32(7),
            Value::Binary(b"no"),
            Value::LongString(b"key"),
            Value::LongString(b""),
        ]);
        let headers = TableBuilder::new()
            .field("BCC", decode_value(&bcc))
            .field("CC", decode_value(&cc))
            .field("cc", Value::LongString(b"other"))
            .build();
        assert_eq!(
            routing_keys_of(&headers),
            Ok(vec![&b"key"[..], b"c1", b"key", b"", b"b1"])
        );
        assert_eq!(routing_keys_of(&Table::empty()), Ok(vec![&b"key"[..]]));
    }

    #[test]
    fn non_array_headers_are_refused_cc_first() {
        let headers = TableBuilder::new()
            .field("BCC", Value::Void)
            .field("CC", Value::LongString(b"q2"))
            .build();
        assert_eq!(
            routing_keys_of(&headers),
            Err(Refusal::InvalidHeader {
                header: "CC",
                kind: "longstr",
                value: "<<\"q2\">>".to_owned(),
            })
        );
        let headers = TableBuilder::new().field("BCC", Value::Void).build();
        assert!(matches!(
            routing_keys_of(&headers),
            Err(Refusal::InvalidHeader {
                header: "BCC",
                kind: "void",
                ..
            })
        ));
    }

    fn encode_properties(properties: &Properties<'_>) -> Vec<u8> {
        let mut bytes = Vec::new();
        properties.write(&mut bytes);
        bytes
    }

    #[test]
    fn without_bcc_there_is_nothing_to_strip() {
        let headers = TableBuilder::new().field("CC", Value::Void).build();
        let with_headers = Properties {
            headers: Some(headers.as_bytes()),
            ..Properties::default()
        };
        assert_eq!(strip_bcc(&encode_properties(&with_headers)), None);
        assert_eq!(strip_bcc(&encode_properties(&Properties::default())), None);
        assert_eq!(strip_bcc(b""), None);
    }

    proptest! {
        #[test]
        fn stripping_bcc_preserves_every_other_byte(
            before in prop::collection::vec(("[a-c]{0,3}", any::<u64>()), 0..4),
            after in prop::collection::vec(("[a-c]{0,3}", any::<i64>()), 0..4),
            content_type in prop::option::of("[a-z]{0,9}"),
            content_encoding in prop::option::of("[a-z]{0,9}"),
            message_id in prop::option::of("[a-z]{0,9}"),
            twice: bool,
        ) {
            let bcc = encode_array(&[Value::LongString(b"secret")]);
            let build = |with_bcc: bool| {
                let mut table = TableBuilder::new();
                for (name, number) in &before {
                    table = table.field(name, Value::Timestamp(*number));
                }
                if with_bcc {
                    table = table.field("BCC", decode_value(&bcc));
                }
                for (name, number) in &after {
                    table = table.field(name, Value::I64(*number));
                }
                if with_bcc && twice {
                    table = table.field("BCC", Value::Bool(true));
                }
                table.build()
            };
            let with_bcc = build(true);
            let without_bcc = build(false);
            let mut properties = Properties {
                content_type: content_type.as_deref().map(str::as_bytes),
                content_encoding: content_encoding.as_deref().map(str::as_bytes),
                message_id: message_id.as_deref().map(str::as_bytes),
                headers: Some(with_bcc.as_bytes()),
                ..Properties::default()
            };
            let stripped = strip_bcc(&encode_properties(&properties));
            properties.headers = Some(without_bcc.as_bytes());
            prop_assert_eq!(stripped, Some(encode_properties(&properties)));
        }

        #[test]
        fn stripping_arbitrary_bytes_gives_valid_properties_or_none(bytes in prop::collection::vec(any::<u8>(), 0..99)) {
            if let Some(stripped) = strip_bcc(&bytes) {
                prop_assert!(Properties::parse(&stripped).is_ok());
            }
        }
    }
}

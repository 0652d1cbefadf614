//! Message properties. Encoding decoded properties reproduces the original bytes.

use bytes::Bytes;

use crate::{Error, ShortString, Table};

/// The properties of a message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Properties {
    /// The MIME type of the body.
    pub content_type: Option<ShortString>,
    /// The encoding of the body, such as `gzip`.
    pub content_encoding: Option<ShortString>,
    /// Application headers.
    pub headers: Option<Table>,
    /// The delivery mode: 2 is persistent, and anything else is transient.
    pub delivery_mode: Option<u8>,
    /// The priority in a priority queue.
    pub priority: Option<u8>,
    /// The request that this message answers.
    pub correlation_id: Option<ShortString>,
    /// The queue for the answer.
    pub reply_to: Option<ShortString>,
    /// The time to live in milliseconds, as text.
    pub expiration: Option<ShortString>,
    /// The identity of the message, by which duplicates are recognised.
    pub message_id: Option<ShortString>,
    /// Seconds since 1970.
    pub timestamp: Option<u64>,
    /// The property `type`.
    pub kind: Option<ShortString>,
    /// The publishing user, which the broker checks.
    pub user_id: Option<ShortString>,
    /// The publishing application.
    pub app_id: Option<ShortString>,
    /// Deprecated by the standard.
    pub cluster_id: Option<ShortString>,
}

pub(crate) fn parse(bytes: &[u8]) -> Result<menzil_model::Properties<'_>, Error> {
    menzil_model::Properties::parse(bytes)
        .map_err(|error| Error::protocol(format!("malformed properties ({error:?})")))
}

impl Properties {
    /// Decodes the property flags and property list of a content header. The values refer to
    /// `bytes` without copying it.
    pub(crate) fn decode(bytes: &Bytes) -> Result<Self, Error> {
        let parsed = parse(bytes)?;
        let text = |value: Option<&[u8]>| value.map(|value| bytes.slice_ref(value).into());
        Ok(Self {
            content_type: text(parsed.content_type),
            content_encoding: text(parsed.content_encoding),
            headers: parsed
                .headers
                .map(|content| Table::from_encoded(bytes.slice_ref(content))),
            delivery_mode: parsed.delivery_mode,
            priority: parsed.priority,
            correlation_id: text(parsed.correlation_id),
            reply_to: text(parsed.reply_to),
            expiration: text(parsed.expiration),
            message_id: text(parsed.message_id),
            timestamp: parsed.timestamp,
            kind: text(parsed.kind),
            user_id: text(parsed.user_id),
            app_id: text(parsed.app_id),
            cluster_id: text(parsed.cluster_id),
        })
    }

    /// Borrows the properties without checking their lengths.
    #[doc(hidden)]
    pub fn borrowed(&self) -> menzil_model::Properties<'_> {
        menzil_model::Properties {
            content_type: self.content_type.as_ref().map(ShortString::as_bytes),
            content_encoding: self.content_encoding.as_ref().map(ShortString::as_bytes),
            headers: self.headers.as_ref().map(Table::content),
            delivery_mode: self.delivery_mode,
            priority: self.priority,
            correlation_id: self.correlation_id.as_ref().map(ShortString::as_bytes),
            reply_to: self.reply_to.as_ref().map(ShortString::as_bytes),
            expiration: self.expiration.as_ref().map(ShortString::as_bytes),
            message_id: self.message_id.as_ref().map(ShortString::as_bytes),
            timestamp: self.timestamp,
            kind: self.kind.as_ref().map(ShortString::as_bytes),
            user_id: self.user_id.as_ref().map(ShortString::as_bytes),
            app_id: self.app_id.as_ref().map(ShortString::as_bytes),
            cluster_id: self.cluster_id.as_ref().map(ShortString::as_bytes),
        }
    }

    /// Appends the property flags and the property list of a content header.
    #[doc(hidden)]
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<(), Error> {
        let headers = self
            .headers
            .as_ref()
            .map(|table| table.validated_bytes("headers"));
        let properties = menzil_model::Properties {
            content_type: checked(self.content_type.as_ref(), "content_type")?,
            content_encoding: checked(self.content_encoding.as_ref(), "content_encoding")?,
            headers: headers.transpose()?,
            delivery_mode: self.delivery_mode,
            priority: self.priority,
            correlation_id: checked(self.correlation_id.as_ref(), "correlation_id")?,
            reply_to: checked(self.reply_to.as_ref(), "reply_to")?,
            expiration: checked(self.expiration.as_ref(), "expiration")?,
            message_id: checked(self.message_id.as_ref(), "message_id")?,
            timestamp: self.timestamp,
            kind: checked(self.kind.as_ref(), "type")?,
            user_id: checked(self.user_id.as_ref(), "user_id")?,
            app_id: checked(self.app_id.as_ref(), "app_id")?,
            cluster_id: checked(self.cluster_id.as_ref(), "cluster_id")?,
        };
        properties.write(out);
        Ok(())
    }
}

#[inline]
fn checked<'a>(value: Option<&'a ShortString>, name: &str) -> Result<Option<&'a [u8]>, Error> {
    value.map(|value| value.validated_bytes(name)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn any_properties_keep_their_bytes(
            flags in any::<u16>(),
            texts in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..=255), 14),
        ) {
            let mut bytes = (flags & !0b11).to_be_bytes().to_vec();
            for (bit, text) in (2..16).rev().zip(texts).filter(|(bit, _)| flags >> bit & 1 == 1) {
                // Bit 13 marks the headers, 12 the delivery mode, 11 the priority and 6 the
                // timestamp. The other properties are short strings.
                match bit {
                    13 => bytes.extend(b"\0\0\0\x08\x01kt\x07\x01kt\0"),
                    11 | 12 => bytes.push(bit),
                    6 => bytes.extend(u64::MAX.to_be_bytes()),
                    _ => bytes.extend([&[u8::try_from(text.len()).unwrap()], &text[..]].concat()),
                }
            }
            let mut encoded = Vec::new();
            Properties::decode(&bytes.clone().into()).unwrap().encode(&mut encoded).unwrap();
            prop_assert_eq!(encoded, bytes);
        }
    }
}

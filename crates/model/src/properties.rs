//! Zero-copy parsing of the property list of a `basic` content header (AMQP 0-9-1 §4.2.6.1, class
//! 60). Stored messages keep these bytes unchanged, whichever protocol wrote them.
//!
//! A message in the AMQP 1.0 format has data that these properties cannot express. That data is
//! stored before the flags, in an *extension*, which no AMQP 0-9-1 client can send or receive
//! (ADR 0032):
//!
//! ```text
//! stored properties := [0x00 0x02  size:u32  extension]  flags  list
//! ```

use crate::table::{Fields, TableError, check_fields};
use crate::wire::{Reader, Truncated, Writer};

/// An error in parsing a property list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PropertiesError {
    /// A value runs past the end.
    Truncated,
    /// Bytes are left over after the last property.
    Trailing,
    /// The continuation bit or an undefined property flag is set.
    UnknownFlag,
    /// The headers table is invalid.
    Headers(TableError),
}

impl From<Truncated> for PropertiesError {
    fn from(_: Truncated) -> Self {
        Self::Truncated
    }
}

/// The properties of one message, borrowed from its bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Properties<'a> {
    /// MIME type.
    pub content_type: Option<&'a [u8]>,
    /// MIME encoding.
    pub content_encoding: Option<&'a [u8]>,
    /// The validated content of the headers table.
    pub headers: Option<&'a [u8]>,
    /// The delivery mode: 2 means persistent, and any other value transient.
    pub delivery_mode: Option<u8>,
    /// The priority, from 0 to 255.
    pub priority: Option<u8>,
    /// The application's correlation id.
    pub correlation_id: Option<&'a [u8]>,
    /// The address to reply to.
    pub reply_to: Option<&'a [u8]>,
    /// The TTL in milliseconds, as a decimal string.
    pub expiration: Option<&'a [u8]>,
    /// The application's message id.
    pub message_id: Option<&'a [u8]>,
    /// The message's timestamp, in seconds since 1970.
    pub timestamp: Option<u64>,
    /// The application's message type (the `type` property).
    pub kind: Option<&'a [u8]>,
    /// The user who published the message.
    pub user_id: Option<&'a [u8]>,
    /// The application that published the message.
    pub app_id: Option<&'a [u8]>,
    /// The cluster id, which AMQP 0-9-1 has deprecated.
    pub cluster_id: Option<&'a [u8]>,
}

// The position of each property's bit in the property flags.
const CONTENT_TYPE_BIT: u16 = 15;
const CONTENT_ENCODING_BIT: u16 = 14;
const HEADERS_BIT: u16 = 13;
const DELIVERY_MODE_BIT: u16 = 12;
const PRIORITY_BIT: u16 = 11;
const CORRELATION_ID_BIT: u16 = 10;
const REPLY_TO_BIT: u16 = 9;
const EXPIRATION_BIT: u16 = 8;
const MESSAGE_ID_BIT: u16 = 7;
const TIMESTAMP_BIT: u16 = 6;
const TYPE_BIT: u16 = 5;
const USER_ID_BIT: u16 = 4;
const APP_ID_BIT: u16 = 3;
const CLUSTER_ID_BIT: u16 = 2;
/// The two lowest flag bits, which belong to no property.
const FLAGS_UNKNOWN: u16 = 0b11;

/// The length of the marker and the size that precede an extension.
const EXTENSION_HEADER_BYTES: usize = 6;

/// The capacity that is reserved in case new properties are longer than those that they replace.
const GROWTH_BYTES: usize = 64;

impl<'a> Properties<'a> {
    /// The marker that starts an extension. These bytes are not valid property flags.
    pub const EXTENSION: [u8; 2] = [0x00, 0x02];

    /// Splits stored properties into the extension, including its marker and size, and the AMQP
    /// 0-9-1 flags and list. The first slice is empty if there is no extension.
    #[inline]
    pub fn split(stored: &[u8]) -> (&[u8], &[u8]) {
        let size = stored
            .strip_prefix(&Self::EXTENSION)
            .and_then(<[u8]>::first_chunk);
        let end = size.map_or(0, |size| {
            (u32::from_be_bytes(*size) as usize).saturating_add(EXTENSION_HEADER_BYTES)
        });
        stored.split_at_checked(end).unwrap_or((&[], stored))
    }

    /// Reads stored properties, which were checked when they were published.
    #[inline]
    pub fn of_stored(stored: &'a [u8]) -> Self {
        let (_, properties) = Self::split(stored);
        Self::parse(properties).unwrap_or_default()
    }

    /// Whether stored properties include a priority. Reads only their flags.
    #[doc(hidden)]
    #[inline]
    pub fn stored_has_priority(stored: &[u8]) -> bool {
        let (_, properties) = Self::split(stored);
        properties
            .first_chunk()
            .is_some_and(|flags| u16::from_be_bytes(*flags) & (1 << PRIORITY_BIT) != 0)
    }

    /// Encodes these properties, keeping the extension of the `stored` properties that they
    /// replace.
    pub fn replacing(&self, stored: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(stored.len() + GROWTH_BYTES);
        let (extension, _) = Self::split(stored);
        out.put(extension);
        self.write(&mut out);
        out
    }

    /// Parses and validates the property flags and list.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, PropertiesError> {
        Self::parse_with_header_names(bytes, |_| ())
    }

    /// Validates the property flags and list as [`Properties::parse`] does, and keeps no values.
    #[doc(hidden)]
    pub fn check(bytes: &[u8]) -> Result<(), PropertiesError> {
        Properties::parse_with_header_names(bytes, |_| ()).map(|_| ())
    }

    /// Parses like [`Properties::parse`], and calls `each_name` with the name of each header.
    /// Inlining lets the compiler avoid storing the properties that the caller does not use.
    #[doc(hidden)]
    #[inline]
    pub fn parse_with_header_names(
        bytes: &'a [u8],
        each_name: impl FnMut(&[u8]),
    ) -> Result<Self, PropertiesError> {
        let mut reader = Reader::new(bytes);
        let flags = reader.u16()?;
        if flags & FLAGS_UNKNOWN != 0 {
            return Err(PropertiesError::UnknownFlag);
        }

        let has = |bit: u16| flags & (1 << bit) != 0;
        let mut parsed = Self::default();
        if has(CONTENT_TYPE_BIT) {
            parsed.content_type = Some(reader.short_string()?);
        }
        if has(CONTENT_ENCODING_BIT) {
            parsed.content_encoding = Some(reader.short_string()?);
        }
        if has(HEADERS_BIT) {
            let headers = reader.long_string()?;
            let depth = 0;
            check_fields(headers, depth, each_name).map_err(PropertiesError::Headers)?;
            parsed.headers = Some(headers);
        }
        if has(DELIVERY_MODE_BIT) {
            parsed.delivery_mode = Some(reader.u8()?);
        }
        if has(PRIORITY_BIT) {
            parsed.priority = Some(reader.u8()?);
        }
        if has(CORRELATION_ID_BIT) {
            parsed.correlation_id = Some(reader.short_string()?);
        }
        if has(REPLY_TO_BIT) {
            parsed.reply_to = Some(reader.short_string()?);
        }
        if has(EXPIRATION_BIT) {
            parsed.expiration = Some(reader.short_string()?);
        }
        if has(MESSAGE_ID_BIT) {
            parsed.message_id = Some(reader.short_string()?);
        }
        if has(TIMESTAMP_BIT) {
            parsed.timestamp = Some(reader.u64()?);
        }
        if has(TYPE_BIT) {
            parsed.kind = Some(reader.short_string()?);
        }
        if has(USER_ID_BIT) {
            parsed.user_id = Some(reader.short_string()?);
        }
        if has(APP_ID_BIT) {
            parsed.app_id = Some(reader.short_string()?);
        }
        if has(CLUSTER_ID_BIT) {
            parsed.cluster_id = Some(reader.short_string()?);
        }
        if reader.is_empty() {
            Ok(parsed)
        } else {
            Err(PropertiesError::Trailing)
        }
    }

    /// True for delivery mode 2.
    pub fn is_persistent(&self) -> bool {
        self.delivery_mode == Some(2)
    }

    /// Returns the header fields, which are empty if there is no headers table.
    pub fn header_fields(&self) -> Fields<'a> {
        Fields::of(self.headers.unwrap_or_default())
    }

    /// Appends the encoded property flags and list.
    pub fn write(&self, out: &mut Vec<u8>) {
        let mut flags = 0_u16;
        let mut set = |bit: u16, present: bool| flags |= u16::from(present) << bit;
        set(CONTENT_TYPE_BIT, self.content_type.is_some());
        set(CONTENT_ENCODING_BIT, self.content_encoding.is_some());
        set(HEADERS_BIT, self.headers.is_some());
        set(DELIVERY_MODE_BIT, self.delivery_mode.is_some());
        set(PRIORITY_BIT, self.priority.is_some());
        set(CORRELATION_ID_BIT, self.correlation_id.is_some());
        set(REPLY_TO_BIT, self.reply_to.is_some());
        set(EXPIRATION_BIT, self.expiration.is_some());
        set(MESSAGE_ID_BIT, self.message_id.is_some());
        set(TIMESTAMP_BIT, self.timestamp.is_some());
        set(TYPE_BIT, self.kind.is_some());
        set(USER_ID_BIT, self.user_id.is_some());
        set(APP_ID_BIT, self.app_id.is_some());
        set(CLUSTER_ID_BIT, self.cluster_id.is_some());
        out.put_u16(flags);

        let put_optional = |out: &mut Vec<u8>, value: Option<&[u8]>| {
            if let Some(value) = value {
                out.put_short_string(value);
            }
        };
        put_optional(out, self.content_type);
        put_optional(out, self.content_encoding);
        if let Some(headers) = self.headers {
            out.put_long_string(headers);
        }
        if let Some(mode) = self.delivery_mode {
            out.put_u8(mode);
        }
        if let Some(priority) = self.priority {
            out.put_u8(priority);
        }
        put_optional(out, self.correlation_id);
        put_optional(out, self.reply_to);
        put_optional(out, self.expiration);
        put_optional(out, self.message_id);
        if let Some(timestamp) = self.timestamp {
            out.put_u64(timestamp);
        }
        put_optional(out, self.kind);
        put_optional(out, self.user_id);
        put_optional(out, self.app_id);
        put_optional(out, self.cluster_id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn any_bytes_are_properties_or_an_error(
            bytes in prop::collection::vec(any::<u8>(), 0..120)
        ) {
            if let Ok(properties) = Properties::parse(&bytes) {
                let mut written = Vec::new();
                properties.write(&mut written);
                prop_assert_eq!(written, bytes);
            }
        }
    }

    #[test]
    fn a_string_header_that_is_cut_short_is_refused() {
        let headers = b"\x01aV\x02bcS\0\0\0\x02xy";
        for length in 0..=headers.len() {
            let mut bytes = vec![0x20, 0];
            bytes.put_long_string(&headers[..length]);
            let mut names = Vec::new();
            let parsed = Properties::parse_with_header_names(&bytes, |name| names.put(name));
            let (expected, expected_names): (_, Option<&[u8]>) = match length {
                0 => (Ok(()), Some(b"")),
                3 => (Ok(()), Some(b"a")),
                13 => (Ok(()), Some(b"abc")),
                _ => (Err(PropertiesError::Headers(TableError::Truncated)), None),
            };
            assert_eq!(parsed.map(|_| ()), expected, "{length}");
            assert_eq!(Properties::check(&bytes), expected, "{length}");
            assert!(expected_names.is_none_or(|expected| expected == names));
        }
    }

    #[test]
    fn a_full_property_list_round_trips() {
        let text: &[u8] = b"text";
        let properties = Properties {
            content_type: Some(text),
            content_encoding: Some(text),
            headers: Some(b"\x01kV"),
            delivery_mode: Some(2),
            priority: Some(9),
            correlation_id: Some(text),
            reply_to: Some(text),
            expiration: Some(b"100"),
            message_id: Some(text),
            timestamp: Some(1),
            kind: Some(text),
            user_id: Some(text),
            app_id: Some(text),
            cluster_id: Some(text),
        };
        let mut written = Vec::new();
        properties.write(&mut written);
        let parsed = Properties::parse(&written).unwrap();
        let mut again = Vec::new();
        parsed.write(&mut again);
        assert_eq!(written, again);
        assert!(parsed.is_persistent());
        assert_eq!(parsed.header_fields().count(), 1);
    }
}

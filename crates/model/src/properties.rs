//! Zero-copy parsing of the property list of a `basic` content header (AMQP 0-9-1 §4.2.6.1, class
//! 60). Stored messages keep these bytes unchanged, whichever protocol wrote them.
//!
//! A message in the AMQP 1.0 format has an extension before the list, which no AMQP 0-9-1 client
//! can send or receive (ADR 0032):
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
    /// 2 is persistent, anything else transient.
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
    /// Seconds since 1970.
    pub timestamp: Option<u64>,
    /// The application's message type (the `type` property).
    pub kind: Option<&'a [u8]>,
    /// The user who published the message.
    pub user_id: Option<&'a [u8]>,
    /// The application that published the message.
    pub app_id: Option<&'a [u8]>,
    /// Deprecated.
    pub cluster_id: Option<&'a [u8]>,
}

const FLAGS_UNKNOWN: u16 = 0b11;

impl<'a> Properties<'a> {
    /// The marker that starts an extension. These bytes are not valid property flags.
    pub const EXTENSION: [u8; 2] = [0x00, 0x02];

    /// Splits stored properties into their extension with its marker and size, and the rest.
    #[inline]
    pub fn split(stored: &[u8]) -> (&[u8], &[u8]) {
        let size = stored
            .strip_prefix(&Self::EXTENSION)
            .and_then(<[u8]>::first_chunk);
        let end = size.map_or(0, |size| {
            (u32::from_be_bytes(*size) as usize).saturating_add(6)
        });
        stored.split_at_checked(end).unwrap_or((&[], stored))
    }

    /// Reads stored properties, which were checked when they were published.
    #[inline]
    pub fn of_stored(stored: &'a [u8]) -> Self {
        Self::parse(Self::split(stored).1).unwrap_or_default()
    }

    /// Whether stored properties include a priority. Reads only their flags.
    #[doc(hidden)]
    #[inline]
    pub fn stored_has_priority(stored: &[u8]) -> bool {
        let flags = Self::split(stored).1.first_chunk();
        flags.is_some_and(|flags| u16::from_be_bytes(*flags) & (1 << 11) != 0)
    }

    /// Encodes these properties, keeping the extension of the `stored` properties that they
    /// replace.
    pub fn replacing(&self, stored: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(stored.len() + 64);
        out.put(Self::split(stored).0);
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

    /// As [`Properties::parse`], and calls `each_name` with the name of each header. It is inlined,
    /// so that properties which the caller does not use are only skipped.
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
        let mut read = Self::default();
        if has(15) {
            read.content_type = Some(reader.short_string()?);
        }
        if has(14) {
            read.content_encoding = Some(reader.short_string()?);
        }
        if has(13) {
            let headers = reader.long_string()?;
            check_fields(headers, 0, each_name).map_err(PropertiesError::Headers)?;
            read.headers = Some(headers);
        }
        if has(12) {
            read.delivery_mode = Some(reader.u8()?);
        }
        if has(11) {
            read.priority = Some(reader.u8()?);
        }
        if has(10) {
            read.correlation_id = Some(reader.short_string()?);
        }
        if has(9) {
            read.reply_to = Some(reader.short_string()?);
        }
        if has(8) {
            read.expiration = Some(reader.short_string()?);
        }
        if has(7) {
            read.message_id = Some(reader.short_string()?);
        }
        if has(6) {
            read.timestamp = Some(reader.u64()?);
        }
        if has(5) {
            read.kind = Some(reader.short_string()?);
        }
        if has(4) {
            read.user_id = Some(reader.short_string()?);
        }
        if has(3) {
            read.app_id = Some(reader.short_string()?);
        }
        if has(2) {
            read.cluster_id = Some(reader.short_string()?);
        }
        if reader.is_empty() {
            Ok(read)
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
        set(15, self.content_type.is_some());
        set(14, self.content_encoding.is_some());
        set(13, self.headers.is_some());
        set(12, self.delivery_mode.is_some());
        set(11, self.priority.is_some());
        set(10, self.correlation_id.is_some());
        set(9, self.reply_to.is_some());
        set(8, self.expiration.is_some());
        set(7, self.message_id.is_some());
        set(6, self.timestamp.is_some());
        set(5, self.kind.is_some());
        set(4, self.user_id.is_some());
        set(3, self.app_id.is_some());
        set(2, self.cluster_id.is_some());
        out.put_u16(flags);
        let short = |out: &mut Vec<u8>, value: Option<&[u8]>| {
            if let Some(value) = value {
                out.put_short_string(value);
            }
        };
        short(out, self.content_type);
        short(out, self.content_encoding);
        if let Some(headers) = self.headers {
            out.put_long_string(headers);
        }
        if let Some(mode) = self.delivery_mode {
            out.put_u8(mode);
        }
        if let Some(priority) = self.priority {
            out.put_u8(priority);
        }
        short(out, self.correlation_id);
        short(out, self.reply_to);
        short(out, self.expiration);
        short(out, self.message_id);
        if let Some(timestamp) = self.timestamp {
            out.put_u64(timestamp);
        }
        short(out, self.kind);
        short(out, self.user_id);
        short(out, self.app_id);
        short(out, self.cluster_id);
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
            let read = Properties::parse_with_header_names(&bytes, |name| names.put(name));
            let (expected, expected_names): (_, Option<&[u8]>) = match length {
                0 => (Ok(()), Some(b"")),
                3 => (Ok(()), Some(b"a")),
                13 => (Ok(()), Some(b"abc")),
                _ => (Err(PropertiesError::Headers(TableError::Truncated)), None),
            };
            assert_eq!(read.map(|_| ()), expected, "{length}");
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
        let read = Properties::parse(&written).unwrap();
        let mut again = Vec::new();
        read.write(&mut again);
        assert_eq!(written, again);
        assert!(read.is_persistent());
        assert_eq!(read.header_fields().count(), 1);
    }
}

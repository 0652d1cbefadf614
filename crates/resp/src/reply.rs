//! Replies, and their encoding in each version of the protocol.

/// The version of the protocol, which `HELLO` selects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Version {
    /// RESP2 has no maps and no pushes, and restricts the commands of a subscriber.
    #[default]
    Resp2,
    /// In RESP3, messages are pushes, which may come between replies.
    Resp3,
}

/// A value for the client.
#[derive(Clone, Copy, Debug)]
pub enum Reply<'a> {
    /// A simple string.
    Status(&'static str),
    /// An error, which begins with a prefix such as `ERR`. Any text from the client must pass
    /// through [`crate::escape_for_display`].
    Error(&'a str),
    /// A count or an identifier.
    Integer(u64),
    /// A binary string.
    Bulk(&'a [u8]),
    /// No value.
    Null,
    /// A list.
    Array(&'a [Self]),
    /// The start of a list of that length. Its elements follow as separate replies.
    ArrayHeader(usize),
    /// Keys and values in turn; an array in RESP2.
    Map(&'a [Self]),
    /// Out-of-band data; an array in RESP2.
    Push(&'a [Self]),
}

impl Reply<'_> {
    /// `+OK`
    pub const OK: Self = Self::Status("OK");

    pub(crate) fn encode(&self, version: Version, out: &mut Vec<u8>) {
        let mut write_aggregate = |kind: u8, count: usize, items: &[Self]| {
            write_header(version.aggregate_type_byte(kind), count as u64, out);
            for item in items {
                item.encode(version, out);
            }
        };
        match (*self, version) {
            (Self::Status(text), _) => write_line(b"+", text.as_bytes(), out),
            (Self::Error(text), _) => write_line(b"-", text.as_bytes(), out),
            // RESP integers are signed, so a value above `i64::MAX` is written as the negative
            // number with the same bits.
            (Self::Integer(number), _) if number.cast_signed() < 0 => {
                out.push(b':');
                write_header(b'-', number.cast_signed().unsigned_abs(), out);
            }
            (Self::Integer(number), _) => write_header(b':', number, out),
            (Self::Bulk(bytes), _) => {
                write_header(b'$', bytes.len() as u64, out);
                write_line(b"", bytes, out);
            }
            (Self::Null, Version::Resp2) => out.extend_from_slice(b"$-1\r\n"),
            (Self::Null, Version::Resp3) => out.extend_from_slice(b"_\r\n"),
            (Self::Map(items), Version::Resp3) => write_aggregate(b'%', items.len() / 2, items),
            (Self::Array(items) | Self::Map(items), _) => write_aggregate(b'*', items.len(), items),
            (Self::ArrayHeader(count), _) => write_aggregate(b'*', count, &[]),
            (Self::Push(items), _) => write_aggregate(b'>', items.len(), items),
        }
    }
}

impl Version {
    /// Returns this version's type byte for a RESP3 aggregate type. RESP2 has only arrays.
    fn aggregate_type_byte(self, kind: u8) -> u8 {
        match self {
            Self::Resp2 => b'*',
            Self::Resp3 => kind,
        }
    }
}

/// Writes the start of a push: the `words`, and the header of the bulk string for the payload. The
/// caller appends the payload itself, so that it need not be copied here.
pub(crate) fn begin_message(
    version: Version,
    words: &[&[u8]],
    payload_bytes: u64,
    out: &mut Vec<u8>,
) {
    write_header(
        version.aggregate_type_byte(b'>'),
        words.len() as u64 + 1,
        out,
    );
    for word in words {
        Reply::Bulk(word).encode(version, out);
    }
    write_header(b'$', payload_bytes, out);
}

fn write_header(kind: u8, number: u64, out: &mut Vec<u8>) {
    out.push(kind);
    write_digits(number, out);
    out.extend_from_slice(b"\r\n");
}

/// Writes a number in decimal. This runs for each message, and costs less than `write!`.
fn write_digits(number: u64, out: &mut Vec<u8>) {
    if number >= 10 {
        write_digits(number / 10, out);
    }
    out.push(b'0' + (number % 10) as u8);
}

fn write_line(prefix: &[u8], text: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(prefix);
    out.extend_from_slice(text);
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scalars_are_encoded_as_in_the_specification() {
        for (reply, expected) in [
            (Reply::OK, "+OK\r\n"),
            (Reply::Error("ERR no"), "-ERR no\r\n"),
            (Reply::Integer(0), ":0\r\n"),
            (Reply::Integer(1090), ":1090\r\n"),
            (Reply::Integer(u64::MAX), ":-1\r\n"),
            (Reply::Bulk(b""), "$0\r\n\r\n"),
            (Reply::Bulk(b"0123456789"), "$10\r\n0123456789\r\n"),
            (Reply::Null, "$-1\r\n"),
        ] {
            let mut out = Vec::new();
            reply.encode(Version::Resp2, &mut out);
            assert_eq!(out, expected.as_bytes());
        }
    }
}

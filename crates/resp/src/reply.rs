//! Replies, and their encoding in each version of the protocol.

use redis_protocol::resp2::encode::encode_borrowed;
use redis_protocol::resp2::types::BorrowedFrame;

/// The version of the protocol, which `HELLO` selects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Version {
    /// Has no maps and no pushes, and restricts the commands of a subscriber.
    #[default]
    Resp2,
    /// Messages are pushes, which may come between replies.
    Resp3,
}

/// A value for the client.
#[derive(Clone, Copy, Debug)]
pub enum Reply<'a> {
    /// A simple string.
    Status(&'static str),
    /// Begins with its prefix, such as `ERR`. A client's text must pass through [`crate::shown`].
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
        let mut aggregate = |kind: u8, count: usize, items: &[Self]| {
            write_header(version.aggregate(kind), count as u64, out);
            for item in items {
                item.encode(version, out);
            }
        };
        // These scalars are the same in both versions.
        let frame = match (*self, version) {
            (Self::Status(text), _) => BorrowedFrame::SimpleString(text.as_bytes()),
            (Self::Error(text), _) => BorrowedFrame::Error(text),
            (Self::Integer(number), _) => BorrowedFrame::Integer(number.cast_signed()),
            (Self::Bulk(bytes), _) => BorrowedFrame::BulkString(bytes),
            (Self::Null, Version::Resp2) => BorrowedFrame::Null,
            (Self::Null, Version::Resp3) => return out.extend_from_slice(b"_\r\n"),
            (Self::Map(items), Version::Resp3) => return aggregate(b'%', items.len() / 2, items),
            (Self::Array(items) | Self::Map(items), _) => {
                return aggregate(b'*', items.len(), items);
            }
            (Self::ArrayHeader(count), _) => return aggregate(b'*', count, &[]),
            (Self::Push(items), _) => return aggregate(b'>', items.len(), items),
        };
        let start = out.len();
        out.resize(start + frame.encode_len(false), 0);
        let room = out.get_mut(start..).unwrap_or_default();
        // The only error is a lack of room.
        let written = encode_borrowed(room, &frame, false).unwrap_or(0);
        out.truncate(start + written);
    }
}

impl Version {
    /// The type byte that stands for that RESP3 aggregate.
    fn aggregate(self, kind: u8) -> u8 {
        match self {
            Self::Resp2 => b'*',
            Self::Resp3 => kind,
        }
    }
}

/// Writes a push up to the content of its last element, a bulk string that is sent without a copy.
pub(crate) fn begin_message(version: Version, words: &[&[u8]], bytes: u64, out: &mut Vec<u8>) {
    write_header(version.aggregate(b'>'), words.len() as u64 + 1, out);
    for word in words {
        Reply::Bulk(word).encode(version, out);
    }
    write_header(b'$', bytes, out);
}

fn write_header(kind: u8, count: u64, out: &mut Vec<u8>) {
    use std::io::Write as _;
    // Writing to a vector cannot fail.
    let _ = write!(out, "{}{count}\r\n", char::from(kind));
}

//! Request framing. A request is an array of bulk strings, or an inline command.
//!
//! ```text
//! *2\r\n $4\r\n ECHO\r\n $2\r\n hi\r\n          ECHO hi\r\n
//! ```
//!
//! A request is read in two passes. [`Framer`] finds its end and checks the limits, and `decode`
//! then splits the complete array. The framer keeps its position between reads, so a request takes
//! linear time however it is split.

use std::borrow::Cow;

use crate::inline;

/// The name of a command, or one of its arguments.
pub type Argument<'a> = Cow<'a, [u8]>;

/// A complete request.
#[derive(Debug, PartialEq, Eq)]
pub struct Request<'a> {
    /// The command name and its arguments. The list is empty for a blank line or an empty array,
    /// which get no reply.
    pub arguments: Vec<Argument<'a>>,
    /// The length of the request in the input.
    pub bytes: usize,
}

/// Why the input cannot be read any further.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameError {
    /// The request exceeds the given size. The call may be repeated with a higher limit.
    TooLarge,
    /// The request is malformed. Holds the error text for the client.
    Malformed(&'static str),
}

/// Finds the end of the first request in a growing buffer.
#[derive(Debug, Default)]
pub struct Framer {
    /// Input before this offset has been checked.
    checked_bytes: usize,
    /// The number of bulk strings that are still to come; `None` before the array's header.
    strings_missing: Option<usize>,
}

impl Framer {
    /// Reads the request at the start of `input`. Returns `None` if it is incomplete; call again
    /// with more input appended.
    pub fn read<'a>(
        &mut self,
        input: &'a [u8],
        bytes_max: usize,
    ) -> Result<Option<Request<'a>>, FrameError> {
        let is_array = input.starts_with(b"*");
        let end = if is_array {
            self.scan_array(input, bytes_max)?
        } else {
            self.scan_line(input)?
        };
        let Some(frame) = end.and_then(|end| input.get(..end)) else {
            return Ok(None);
        };
        *self = Self::default();
        let arguments = if is_array {
            decode(frame).ok_or(INVALID_REQUEST)?
        } else {
            inline::split(frame).ok_or(FrameError::Malformed("unbalanced quotes in request"))?
        };
        Ok(Some(Request {
            arguments,
            bytes: frame.len(),
        }))
    }

    /// Returns the length of an inline command, or `None` if it is incomplete.
    fn scan_line(&mut self, input: &[u8]) -> Result<Option<usize>, FrameError> {
        let mut unseen = input.iter().take(INLINE_BYTES_MAX).skip(self.checked_bytes);
        if let Some(offset) = unseen.position(|byte| *byte == b'\n') {
            return Ok(Some(self.checked_bytes + offset + 1));
        }
        self.checked_bytes = input.len();
        if self.checked_bytes >= INLINE_BYTES_MAX {
            return Err(FrameError::Malformed("too big inline request"));
        }
        Ok(None)
    }

    /// Returns the length of an array, or `None` if it is incomplete.
    fn scan_array(&mut self, input: &[u8], bytes_max: usize) -> Result<Option<usize>, FrameError> {
        if self.strings_missing.is_none() {
            let Some(header) = read_header(input, INVALID_ARRAY_LENGTH)? else {
                return Ok(None);
            };
            if header.number > ARGUMENTS_MAX {
                return Err(INVALID_ARRAY_LENGTH);
            }
            self.checked_bytes = header.bytes;
            self.strings_missing = Some(header.number);
        }
        while let Some(missing) = self.strings_missing
            && missing > 0
        {
            let Some(end) = self.scan_bulk_string(input, bytes_max)? else {
                return Ok(None);
            };
            self.checked_bytes = end;
            self.strings_missing = Some(missing - 1);
        }
        Ok(Some(self.checked_bytes))
    }

    /// Returns the offset at which the next bulk string ends, or `None` if it is incomplete.
    #[inline]
    fn scan_bulk_string(
        &self,
        input: &[u8],
        bytes_max: usize,
    ) -> Result<Option<usize>, FrameError> {
        let rest = input.get(self.checked_bytes..).unwrap_or_default();
        if rest.first().is_some_and(|kind| *kind != b'$') {
            return Err(FrameError::Malformed("expected '$'"));
        }
        let Some(header) = read_header(rest, INVALID_BULK_LENGTH)? else {
            return Ok(None);
        };
        let start = self.checked_bytes + header.bytes;
        let end = header.number.saturating_add(start + CRLF.len());
        if end > bytes_max {
            return Err(FrameError::TooLarge);
        }
        match input.get(end - CRLF.len()..end) {
            None => Ok(None),
            Some(b"\r\n") => Ok(Some(end)),
            Some(_) => Err(INVALID_BULK_LENGTH),
        }
    }
}

/// The line that starts an array or a bulk string, such as `$12\r\n`.
struct Header {
    /// The number of elements in the array, or of bytes in the string.
    number: usize,
    /// The length of the line.
    bytes: usize,
}

/// Reads a header. Returns `None` if it is incomplete, and the error `invalid` if it is malformed.
fn read_header(input: &[u8], invalid: FrameError) -> Result<Option<Header>, FrameError> {
    let prefix = input.get(..HEADER_BYTES_MAX).unwrap_or(input);
    let Some(end) = prefix.windows(CRLF.len()).position(|pair| pair == CRLF) else {
        return if prefix.len() < HEADER_BYTES_MAX {
            Ok(None)
        } else {
            Err(invalid)
        };
    };
    // Skip the type byte, `*` or `$`.
    let digits = prefix.get(1..end).ok_or(invalid)?;
    let text = str::from_utf8(digits).map_err(|_| invalid)?;
    Ok(Some(Header {
        number: text.parse().map_err(|_| invalid)?,
        bytes: end + CRLF.len(),
    }))
}

/// Splits an array that the framer has checked into its bulk strings.
fn decode(frame: &[u8]) -> Option<Vec<Argument<'_>>> {
    let array = read_header(frame, INVALID_REQUEST).ok()??;
    let mut arguments = Vec::with_capacity(array.number);
    let mut rest = frame.get(array.bytes..)?;
    for _ in 0..array.number {
        let header = read_header(rest, INVALID_REQUEST).ok()??;
        let end = header.bytes + header.number;
        arguments.push(Cow::Borrowed(rest.get(header.bytes..end)?));
        rest = rest.get(end + CRLF.len()..)?;
    }
    Some(arguments)
}

const CRLF: &[u8; 2] = b"\r\n";
const INVALID_ARRAY_LENGTH: FrameError = FrameError::Malformed("invalid multibulk length");
const INVALID_BULK_LENGTH: FrameError = FrameError::Malformed("invalid bulk length");
const INVALID_REQUEST: FrameError = FrameError::Malformed("invalid request");
const ARGUMENTS_MAX: usize = 16_384;
const INLINE_BYTES_MAX: usize = 64 << 10;
const HEADER_BYTES_MAX: usize = 24;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_the_same_however_it_arrives() {
        for input in [
            &b"*3\r\n$3\r\nget\r\n$0\r\n\r\n$2\r\n\r\n\r\n"[..],
            b" get '' \"\\r\\x0a\"\r\n",
        ] {
            let mut framer = Framer::default();
            for end in 0..input.len() {
                assert_eq!(framer.read(&input[..end], 99), Ok(None));
            }
            let request = framer.read(input, 99).unwrap().unwrap();
            assert_eq!(request.arguments, [&b"get"[..], b"", b"\r\n"]);
            assert_eq!(Framer::default().read(input, 99), Ok(Some(request)));
        }
    }

    #[test]
    fn a_higher_limit_continues_a_request_that_was_too_large() {
        let input = b"*2\r\n$1\r\na\r\n$3\r\nabc\r\n";
        let mut framer = Framer::default();
        assert_eq!(framer.read(input, 19), Err(FrameError::TooLarge));
        assert_eq!(framer.read(input, 20).unwrap().unwrap().bytes, 20);
    }
}

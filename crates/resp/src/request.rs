//! Request framing. A request is an array of bulk strings, or an inline command.
//!
//! ```text
//! *2\r\n $4\r\n ECHO\r\n $2\r\n hi\r\n          ECHO hi\r\n
//! ```
//!
//! Invariant: the decoder sees only a complete, flat array within the limits. The framer keeps its
//! position between reads, so a request costs linear time however it is split.

use std::borrow::Cow;

use crate::inline;

/// The name of a command, or one of its arguments.
pub type Argument<'a> = Cow<'a, [u8]>;

/// A complete request.
#[derive(Debug, PartialEq, Eq)]
pub struct Request<'a> {
    /// Empty for a blank line or an empty array, which get no reply.
    pub arguments: Vec<Argument<'a>>,
    /// Its length in the input.
    pub bytes: usize,
}

/// Why the input cannot be read any further.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameError {
    /// The request exceeds the given size. The call may be repeated with a higher limit.
    TooLarge,
    /// With the text for the client.
    Malformed(&'static str),
}

/// Finds the end of the first request in a growing buffer.
#[derive(Debug, Default)]
pub struct Framer {
    /// Input before this offset has been checked.
    at: usize,
    /// Bulk strings that are still to come; `None` before the array's header.
    missing: Option<usize>,
}

impl Framer {
    /// The request at the start of `input`. After `None`, call again with more input appended.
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
        let bytes = frame.len();
        Ok(Some(Request { arguments, bytes }))
    }

    fn scan_line(&mut self, input: &[u8]) -> Result<Option<usize>, FrameError> {
        let mut unseen = input.iter().take(INLINE_BYTES_MAX).skip(self.at);
        if let Some(offset) = unseen.position(|byte| *byte == b'\n') {
            return Ok(Some(self.at + offset + 1));
        }
        self.at = input.len();
        if self.at >= INLINE_BYTES_MAX {
            return Err(FrameError::Malformed("too big inline request"));
        }
        Ok(None)
    }

    fn scan_array(&mut self, input: &[u8], bytes_max: usize) -> Result<Option<usize>, FrameError> {
        while self.missing != Some(0) {
            let rest = input.get(self.at..).unwrap_or_default();
            let Some(missing) = self.missing else {
                let invalid = FrameError::Malformed("invalid multibulk length");
                let Some((count, header_bytes)) = header(rest, invalid)? else {
                    return Ok(None);
                };
                if count > ARGUMENTS_MAX {
                    return Err(invalid);
                }
                self.at = header_bytes;
                self.missing = Some(count);
                continue;
            };
            if rest.first().is_some_and(|kind| *kind != b'$') {
                return Err(FrameError::Malformed("expected '$'"));
            }
            let invalid = FrameError::Malformed("invalid bulk length");
            let Some((length, header_bytes)) = header(rest, invalid)? else {
                return Ok(None);
            };
            let end = length.saturating_add(self.at + header_bytes + 2);
            if end > bytes_max {
                return Err(FrameError::TooLarge);
            }
            match input.get(end - 2..end) {
                None => return Ok(None),
                Some(b"\r\n") => {
                    self.at = end;
                    self.missing = Some(missing - 1);
                }
                Some(_) => return Err(invalid),
            }
        }
        Ok(Some(self.at))
    }
}

/// The number in a line such as `$12\r\n`, and the line's length.
fn header(input: &[u8], invalid: FrameError) -> Result<Option<(usize, usize)>, FrameError> {
    let start = input.get(..HEADER_BYTES_MAX).unwrap_or(input);
    let Some(end) = start.windows(2).position(|pair| pair == b"\r\n") else {
        return if start.len() < HEADER_BYTES_MAX {
            Ok(None)
        } else {
            Err(invalid)
        };
    };
    let digits = start.get(1..end).and_then(|text| str::from_utf8(text).ok());
    let number = digits.and_then(|text| text.parse().ok()).ok_or(invalid)?;
    Ok(Some((number, end + 2)))
}

/// Splits an array that the framer has checked into its bulk strings.
fn decode(frame: &[u8]) -> Option<Vec<Argument<'_>>> {
    let (count, header_bytes) = header(frame, INVALID_REQUEST).ok()??;
    let mut arguments = Vec::with_capacity(count);
    let mut rest = frame.get(header_bytes..)?;
    for _ in 0..count {
        let (length, start) = header(rest, INVALID_REQUEST).ok()??;
        arguments.push(Cow::Borrowed(rest.get(start..start + length)?));
        rest = rest.get(start + length + 2..)?;
    }
    Some(arguments)
}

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

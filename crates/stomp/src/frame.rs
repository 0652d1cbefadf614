//! Parses frames in place, and writes header lines.
//!
//! ```text
//! COMMAND EOL  *(name ":" value EOL)  EOL  body  NUL        EOL := [CR] LF
//! ```
//!
//! The *head* of a frame is everything before its body. The result does not depend on how the input
//! is split. While a frame is incomplete, only newly received bytes are searched.

use std::borrow::Cow;
use std::str::FromStr;

use memchr::{memchr, memchr2, memchr2_iter};
use smallvec::SmallVec;

use crate::fault::{Fault, excerpt};

const NUL: u8 = 0;

/// The maximum number of distinct headers in a frame, as in RabbitMQ.
const HEADERS_MAX: usize = 100;
/// The maximum size of the command and headers, chosen so that the headers also fit into an AMQP
/// 0-9-1 frame.
const HEAD_BYTES_MAX: usize = 64 << 10;

type Header<'a> = (Cow<'a, [u8]>, Cow<'a, [u8]>);

/// A frame that borrows from the input.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Frame<'a> {
    /// The first line.
    pub(crate) command: &'a [u8],
    headers: SmallVec<[Header<'a>; 8]>,
    /// The body, without the final NUL.
    pub(crate) body: &'a [u8],
}

impl Frame<'_> {
    /// The unescaped names and values. Of repeated names, only the first is kept.
    pub(crate) fn headers(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.headers.iter().map(|(name, value)| (&**name, &**value))
    }

    /// The value of a header.
    #[inline]
    pub(crate) fn header(&self, name: &str) -> Option<&[u8]> {
        self.headers()
            .find(|(key, _)| *key == name.as_bytes())
            .map(|(_, value)| value)
    }

    /// Returns a boolean header, or `None` if it is absent or has another value.
    pub(crate) fn bool_header(&self, name: &str) -> Option<bool> {
        parse_bool(self.header(name)?)
    }

    pub(crate) fn number_header<T: FromStr>(&self, name: &str) -> Result<Option<T>, Fault> {
        self.header(name)
            .map(|value| parse_number_header(name, value))
            .transpose()
    }

    /// Removes the spaces before values, which STOMP 1.0 allows.
    pub(crate) fn trim_header_values(&mut self) {
        for (_, value) in &mut self.headers {
            let spaces = value.iter().take_while(|byte| **byte == b' ').count();
            match value {
                Cow::Borrowed(text) => *text = text.get(spaces..).unwrap_or_default(),
                Cow::Owned(text) => {
                    text.drain(..spaces);
                }
            }
        }
    }
}

pub(crate) fn parse_bool(value: &[u8]) -> Option<bool> {
    match value {
        b"true" | b"True" => Some(true),
        b"false" | b"False" => Some(false),
        _ => None,
    }
}

pub(crate) fn parse_number<T: FromStr>(value: &[u8]) -> Option<T> {
    str::from_utf8(value.trim_ascii()).ok()?.parse().ok()
}

/// Parses a number like [`parse_number`], but fails with an error that names the header.
pub(crate) fn parse_number_header<T: FromStr>(name: &str, value: &[u8]) -> Result<T, Fault> {
    parse_number(value)
        .ok_or_else(|| Fault::invalid_header(name, "a whole number in its valid range"))
}

/// Finds the frames in a stream of bytes. It keeps no input, only its progress in the last frame.
#[derive(Debug, Default)]
pub(crate) struct Decoder {
    awaited: Option<Awaited>,
}

/// The part that an incomplete frame lacks. `searched` counts the bytes that are known not to
/// contain it.
#[derive(Clone, Copy, Debug)]
enum Awaited {
    /// The empty line that ends the headers.
    EmptyLine { searched: usize },
    /// The NUL that ends a body of unknown length.
    Nul { searched: usize },
    /// The rest of a frame that has this size in total.
    Length(usize),
}

impl Decoder {
    /// Takes the next frame from the input. Returns `None` if the frame is incomplete; call again
    /// with the remaining input and the bytes that have arrived since.
    ///
    /// `setting` is the name of the setting for `bytes_max`, and appears in the error for an
    /// oversized frame.
    pub(crate) fn decode<'a>(
        &mut self,
        input: &mut &'a [u8],
        bytes_max: usize,
        setting: &str,
    ) -> Result<Option<Frame<'a>>, Fault> {
        // Skip heart-beats and padding between frames.
        while let [b'\n' | b'\r' | NUL, rest @ ..] = *input {
            *input = rest;
        }
        if input.is_empty() {
            return Ok(None);
        }

        let available = *input;
        let within_limit = available.get(..bytes_max).unwrap_or(available);
        if let Some((frame, bytes)) = self.find_frame(within_limit)? {
            *input = available.get(bytes..).unwrap_or_default();
            return Ok(Some(frame));
        }

        let will_be_too_large =
            matches!(self.awaited, Some(Awaited::Length(bytes)) if bytes > bytes_max);
        if will_be_too_large || available.len() >= bytes_max {
            return Err(too_large(format!(
                "The frame is larger than {bytes_max} bytes: send a smaller one, or raise {setting}."
            )));
        }
        Ok(None)
    }

    /// The first frame and its size, if it is complete.
    fn find_frame<'a>(&mut self, input: &'a [u8]) -> Result<Option<(Frame<'a>, usize)>, Fault> {
        let searched = input.len();
        let search_start = match self.awaited.take() {
            Some(Awaited::EmptyLine { searched }) => searched,
            Some(Awaited::Length(bytes)) if input.len() < bytes => {
                return Ok(self.wait_for(Awaited::Length(bytes)));
            }
            Some(Awaited::Nul {
                searched: search_start,
            }) if memchr(NUL, input.get(search_start..).unwrap_or_default()).is_none() => {
                return Ok(self.wait_for(Awaited::Nul { searched }));
            }
            // The frame is new, or its body is now complete. Either way, parse it from its start.
            Some(Awaited::Length(_) | Awaited::Nul { .. }) | None => 0,
        };
        let Some((head, rest)) = split_head(input, search_start)? else {
            return Ok(self.wait_for(Awaited::EmptyLine { searched }));
        };

        let mut frame = parse_head(head)?;
        let body_length = match frame.header("content-length") {
            Some(value) if frame.command == b"SEND" => parse_number(value)
                .ok_or_else(|| malformed("'content-length' is not a number of bytes."))?,
            _ => match memchr(NUL, rest) {
                Some(body_length) => body_length,
                None => return Ok(self.wait_for(Awaited::Nul { searched })),
            },
        };
        // The extra byte is the final NUL.
        let bytes = body_length.saturating_add(head.len() + 1);
        match rest.split_at_checked(body_length) {
            Some((body, [NUL, ..])) => frame.body = body,
            Some((_, [_, ..])) => {
                return Err(malformed(
                    "The body does not end with NUL where 'content-length' says. That header \
                     counts bytes, not characters.",
                ));
            }
            Some((_, [])) | None => return Ok(self.wait_for(Awaited::Length(bytes))),
        }
        Ok(Some((frame, bytes)))
    }

    /// Records what the frame lacks, and returns `None`.
    fn wait_for<T>(&mut self, awaited: Awaited) -> Option<T> {
        self.awaited = Some(awaited);
        None
    }
}

type HeadAndRest<'a> = (&'a [u8], &'a [u8]);

/// Splits the input after its first empty line. The search starts at offset `search_start`.
fn split_head(input: &[u8], search_start: usize) -> Result<Option<HeadAndRest<'_>>, Fault> {
    let unsearched = input.get(search_start..input.len().min(HEAD_BYTES_MAX));
    for at in memchr2_iter(b'\n', NUL, unsearched.unwrap_or_default()) {
        match input.split_at_checked(search_start + at + 1) {
            Some(([.., NUL], _)) => {
                return Err(malformed(
                    "The frame has a NUL before the empty line that ends its headers.",
                ));
            }
            halves @ Some(([.., b'\n', b'\n'] | [.., b'\n', b'\r', b'\n'], _)) => {
                return Ok(halves);
            }
            _ => {}
        }
    }

    if input.len() >= HEAD_BYTES_MAX {
        return Err(too_large(format!(
            "The headers are larger than {HEAD_BYTES_MAX} bytes: move the data into the body."
        )));
    }
    Ok(None)
}

fn parse_head(mut head: &[u8]) -> Result<Frame<'_>, Fault> {
    let needs_no_unescaping = memchr2(b'\\', b'\r', head).is_none();
    let mut frame = Frame {
        command: take_line(&mut head),
        headers: SmallVec::new(),
        body: &[],
    };
    loop {
        let line = take_line(&mut head);
        if line.is_empty() {
            return Ok(frame);
        }
        let colon = line.iter().position(|byte| *byte == b':');
        let Some((name, [_, value @ ..])) = colon.and_then(|at| line.split_at_checked(at)) else {
            let line = excerpt(line);
            return Err(malformed(format!("The header '{line}' has no colon.")));
        };
        let (name, value) = if needs_no_unescaping {
            (name.into(), value.into())
        } else {
            (unescape(name)?, unescape(value)?)
        };
        if frame.headers.iter().any(|(earlier, _)| *earlier == name) {
            continue;
        }
        if frame.headers.len() == HEADERS_MAX {
            let detail = format!("The frame has more than {HEADERS_MAX} headers.");
            return Err(too_large(detail));
        }
        frame.headers.push((name, value));
    }
}

fn take_line<'a>(input: &mut &'a [u8]) -> &'a [u8] {
    let end = memchr(b'\n', input).unwrap_or(input.len());
    let line = input.get(..end).unwrap_or_default();
    *input = input.get(end + 1..).unwrap_or_default();
    line.strip_suffix(b"\r").unwrap_or(line)
}

/// Decodes the escapes in a header. As in RabbitMQ, escapes apply in every version and to every
/// command.
fn unescape(text: &[u8]) -> Result<Cow<'_, [u8]>, Fault> {
    if memchr2(b'\\', b'\r', text).is_none() {
        return Ok(text.into());
    }
    let mut plain = Vec::with_capacity(text.len());
    let mut bytes = text.iter();
    while let Some(byte) = bytes.next() {
        let escaped = if *byte == b'\\' { bytes.next() } else { None };
        plain.push(match (byte, escaped) {
            (b'\\', Some(b'n')) => b'\n',
            (b'\\', Some(b'r')) => b'\r',
            (b'\\', Some(b'c')) => b':',
            (b'\\', Some(b'\\')) => b'\\',
            // The error does not include the header, because it may be a password.
            (b'\\' | b'\r', _) => {
                return Err(malformed(
                    r"A header has an undefined escape or a carriage return. The escapes are \n, \r, \c and \\.",
                ));
            }
            _ => *byte,
        });
    }
    Ok(plain.into())
}

#[cold]
fn malformed(detail: impl Into<String>) -> Fault {
    Fault::fatal("Malformed frame", detail)
}

#[cold]
pub(crate) fn too_large(detail: String) -> Fault {
    Fault::limit_exceeded("Frame too large", detail)
}

pub(crate) fn put_header(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    put_escaped(out, name);
    out.push(b':');
    put_escaped(out, value);
    out.push(b'\n');
}

#[inline]
pub(crate) fn put_escaped(out: &mut Vec<u8>, text: &[u8]) {
    let is_special = |byte: &u8| matches!(byte, b'\n' | b'\r' | b':' | b'\\');
    if !text.iter().any(is_special) {
        return out.extend_from_slice(text);
    }
    for byte in text {
        match byte {
            b'\n' => out.extend_from_slice(br"\n"),
            b'\r' => out.extend_from_slice(br"\r"),
            b':' => out.extend_from_slice(br"\c"),
            b'\\' => out.extend_from_slice(br"\\"),
            _ => out.push(*byte),
        }
    }
}

pub(crate) fn put_number(out: &mut Vec<u8>, mut number: u64) {
    let start = out.len();
    loop {
        out.push(b'0' + (number % 10) as u8);
        number /= 10;
        if number == 0 {
            break;
        }
    }
    // The digits were written with the least significant one first.
    out.get_mut(start..).unwrap_or_default().reverse();
}

/// Writes `content-length`, unless the body is empty, and the blank line that ends the headers.
pub(crate) fn put_content_length(out: &mut Vec<u8>, body_bytes: u64) {
    if body_bytes > 0 {
        out.extend_from_slice(b"content-length:");
        put_number(out, body_bytes);
        out.push(b'\n');
    }
    out.push(b'\n');
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type Owned = (Vec<u8>, Vec<(Vec<u8>, Vec<u8>)>, Vec<u8>);

    /// The frames up to the first error, with the input arriving in pieces of that size.
    fn decode(bytes: &[u8], piece: usize, bytes_max: usize) -> (Vec<Owned>, Option<Fault>) {
        let mut decoder = Decoder::default();
        let mut input = Vec::new();
        let mut frames = Vec::new();
        for piece in bytes.chunks(piece) {
            input.extend_from_slice(piece);
            let mut rest = input.as_slice();
            loop {
                match decoder.decode(&mut rest, bytes_max, "the limit") {
                    Ok(Some(frame)) => {
                        let headers = frame.headers().map(|(a, b)| (a.to_vec(), b.to_vec()));
                        frames.push((frame.command.into(), headers.collect(), frame.body.into()));
                    }
                    Ok(None) => break,
                    Err(fault) => return (frames, Some(fault)),
                }
            }
            input = rest.to_vec();
            assert!(input.len() < bytes_max);
        }
        (frames, None)
    }

    #[test]
    fn an_error_names_its_cause() {
        let many: Vec<_> = (0..101).map(|number| format!("h{number}:\n")).collect();
        for (input, cause) in [
            ("SEND\nname\n\n\0", "'name' has no colon"),
            ("SEND\na:\\t\n\n\0", "undefined escape"),
            ("SEND\na:b\rc\n\n\0", "carriage return"),
            ("SEND\na:b\0", "NUL before the empty line"),
            ("SEND\ncontent-length:-1\n\n\0", "not a number"),
            ("SEND\ncontent-length:1\n\nab\0", "counts bytes"),
            ("SEND\ncontent-length:100000\n\n", "raise the limit"),
            (
                &format!("SEND\n\n{}", "x".repeat(100_000)),
                "raise the limit",
            ),
            (&"x".repeat(HEAD_BYTES_MAX), "headers are larger"),
            (&format!("SEND\n{}\n\0", many.concat()), "than 100 headers"),
        ] {
            let fault = decode(input.as_bytes(), 7, 100_000).1.unwrap();
            assert!(
                fault.is_fatal && fault.to_string().contains(cause),
                "{fault}"
            );
        }
    }

    #[test]
    fn the_first_of_repeated_headers_counts() {
        let (frames, _) = decode(b"\r\n\0SEND\r\na:1:\r\na:2\r\n\r\nbody\0\n", 1, 99);
        let headers = vec![(b"a".to_vec(), b"1:".to_vec())];
        assert_eq!(frames, [(b"SEND".to_vec(), headers, b"body".to_vec())]);
    }

    proptest! {
        #[test]
        fn a_frame_round_trips(
            headers in prop::collection::btree_map("[a:\\\\\r\né]{0,5}", "[^\0]{0,9}|[:\\\\\r\n ]{0,4}", 0..12),
            body in prop::collection::vec(any::<u8>(), 1..50),
            piece in 1_usize..200,
        ) {
            let mut headers: Vec<_> = headers.into_iter()
                .map(|(name, value)| (name.into_bytes(), value.into_bytes()))
                .collect();
            let mut bytes = b"SEND\n".to_vec();
            for (name, value) in &headers {
                put_header(&mut bytes, name, value);
            }
            put_content_length(&mut bytes, body.len() as u64);
            headers.push((b"content-length".to_vec(), body.len().to_string().into_bytes()));
            let bytes = [&bytes[..], &body, b"\0\n"].concat().repeat(2);
            let frame = (b"SEND".to_vec(), headers, body);
            prop_assert_eq!(decode(&bytes, piece, 4096), (vec![frame; 2], None));
        }

        #[test]
        fn the_result_is_the_same_however_the_input_is_split(
            input in "(SEND\n|\n|\r\n|\n\n|\0|a:b|:|\\\\c|\\\\|x|content-length:[0-9]{1,2}\n){0,40}",
            piece in 1_usize..9,
            bytes_max in 8_usize..80,
        ) {
            let input = input.as_bytes();
            prop_assert_eq!(decode(input, piece, bytes_max), decode(input, 9999, bytes_max));
        }
    }
}

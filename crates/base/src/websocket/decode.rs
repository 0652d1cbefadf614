//! Decodes client frames incrementally (RFC 6455 §5). Invariant: unmasked frames are rejected.
//!
//! ```text
//! fin:1 rsv:3 opcode:4 │ mask:1 length:7 │ length:0, 16 or 64 │ masking key:32 │ payload
//! ```

use super::GOING_AWAY;

/// An incremental frame decoder. Its input may be split at any byte.
#[derive(Debug, Default)]
pub(super) struct Decoder {
    /// The bytes of the next header that have arrived so far.
    header: Vec<u8>,
    /// The frame whose payload is being read.
    frame: Option<Frame>,
    /// Whether a fragmented message is open, so that the next data frame must be a continuation.
    in_message: bool,
    accepts_text: bool,
}

#[derive(Debug)]
struct Frame {
    opcode: u8,
    /// The number of payload bytes that have not arrived yet.
    remaining: u64,
    mask: [u8; 4],
    /// The payload of a control frame so far.
    control_payload: Vec<u8>,
}

/// A decoded control frame, or a part of a data frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Event<'b> {
    /// Bytes of a message, unmasked.
    Bytes(&'b mut [u8]),
    /// A ping, whose payload the pong must repeat.
    Ping(Vec<u8>),
    /// A close frame, with its status code and reason.
    Close(Option<u16>, Vec<u8>),
}

/// A frame that violates the protocol.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FrameError {
    /// The status code for the close frame.
    pub(super) status: u16,
    /// The description for the log.
    pub(super) reason: &'static str,
}

impl Decoder {
    pub(super) fn new(accepts_text: bool) -> Self {
        Self {
            accepts_text,
            ..Self::default()
        }
    }

    /// Returns the next event and advances `input` past it. Returns `None` if more input is needed.
    pub(super) fn next<'b>(
        &mut self,
        input: &mut &'b mut [u8],
    ) -> Option<Result<Event<'b>, FrameError>> {
        loop {
            let Some(frame) = &mut self.frame else {
                match self.take_header(input) {
                    Ok(Some(frame)) => self.frame = Some(frame),
                    Ok(None) => return None,
                    Err(error) => return Some(Err(error)),
                }
                continue;
            };

            let expected = usize::try_from(frame.remaining).unwrap_or(usize::MAX);
            let count = expected.min(input.len());
            // Taking the slice lets both halves keep the lifetime of the caller's buffer.
            let (payload, rest) = std::mem::take(input).split_at_mut(count);
            *input = rest;
            frame.unmask(payload);
            let is_complete = frame.remaining == 0;
            if !is_complete && count == 0 {
                return None;
            }

            // The payload of a data frame is passed on as it arrives.
            if frame.opcode < CONTROL_OPCODE_MIN {
                if is_complete {
                    self.frame = None;
                }
                if !payload.is_empty() {
                    return Some(Ok(Event::Bytes(payload)));
                }
                continue;
            }

            // A control frame is buffered until it is complete.
            frame.control_payload.extend_from_slice(payload);
            if !is_complete {
                return None;
            }
            let opcode = frame.opcode;
            let payload = std::mem::take(&mut frame.control_payload);
            self.frame = None;
            match opcode {
                PING => return Some(Ok(Event::Ping(payload))),
                PONG => {}
                // `check_header` leaves `CLOSE` as the only other control opcode.
                _ => return Some(parse_close(payload)),
            }
        }
    }

    /// Consumes input until the header is complete. Returns `None` if more input is needed.
    fn take_header(&mut self, input: &mut &mut [u8]) -> Result<Option<Frame>, FrameError> {
        loop {
            if let Some(frame) = self.parse_header()? {
                self.header.clear();
                return Ok(Some(frame));
            }
            let Some((byte, rest)) = std::mem::take(input).split_first_mut() else {
                return Ok(None);
            };
            self.header.push(*byte);
            *input = rest;
        }
    }

    /// Parses the buffered header. Returns `None` if it is incomplete.
    fn parse_header(&mut self) -> Result<Option<Frame>, FrameError> {
        let [first_byte, second_byte, rest @ ..] = self.header.as_slice() else {
            return Ok(None);
        };
        // The header grows by one byte per call, so this check runs once, as early as possible.
        if rest.is_empty() {
            check_header(
                *first_byte,
                *second_byte,
                self.in_message,
                self.accepts_text,
            )?;
        }

        // The lengths 126 and 127 announce an extended length of 2 and 8 bytes.
        let length = second_byte & LENGTH_BITS;
        let extended_size = match length {
            126 => 2,
            127 => 8,
            _ => 0,
        };
        let Some((length_bytes, mask)) = rest.split_at_checked(extended_size) else {
            return Ok(None);
        };
        let Ok(mask) = <[u8; 4]>::try_from(mask) else {
            return Ok(None);
        };
        let remaining = decode_payload_length(length, length_bytes)?;

        let opcode = first_byte & OPCODE_BITS;
        if opcode < CONTROL_OPCODE_MIN {
            self.in_message = first_byte & FIN == 0;
        }
        Ok(Some(Frame {
            opcode,
            remaining,
            mask,
            control_payload: Vec::new(),
        }))
    }
}

/// Decodes the payload length from the 7-bit length and the 0, 2 or 8 bytes of extended length.
fn decode_payload_length(short_length: u8, extended_bytes: &[u8]) -> Result<u64, FrameError> {
    let extended_length = extended_bytes
        .iter()
        .fold(0, |sum, byte| sum << 8 | u64::from(*byte));
    let (length, length_min) = match extended_bytes.len() {
        2 => (extended_length, 126),
        8 => (extended_length, 1 << 16),
        _ => (u64::from(short_length), 0),
    };
    // A length must use its shortest encoding, and its highest bit must be 0 (§5.2).
    if length < length_min || length >> 63 != 0 {
        return Err(protocol_error("invalid payload length encoding"));
    }
    Ok(length)
}

/// Validates the first two bytes of a header.
fn check_header(
    first_byte: u8,
    second_byte: u8,
    in_message: bool,
    accepts_text: bool,
) -> Result<(), FrameError> {
    if first_byte & RESERVED_BITS != 0 {
        return Err(protocol_error("a reserved bit is set"));
    }
    if second_byte & MASKED == 0 {
        return Err(protocol_error("a frame is not masked"));
    }
    let opcode = first_byte & OPCODE_BITS;
    let is_final = first_byte & FIN != 0;
    let length = second_byte & LENGTH_BITS;
    match opcode {
        CONTINUATION if !in_message => Err(protocol_error(
            "a continuation frame has no preceding message",
        )),
        TEXT if !accepts_text => Err(FrameError {
            status: UNSUPPORTED,
            reason: "MQTT requires binary messages, not text (MQTT-6.0.0-1)",
        }),
        TEXT | BINARY if in_message => Err(protocol_error("a message begins within another")),
        CLOSE | PING | PONG if !is_final || length > CONTROL_BYTES_MAX => {
            Err(protocol_error("a control frame is fragmented or too long"))
        }
        CONTINUATION | TEXT | BINARY | CLOSE | PING | PONG => Ok(()),
        _ => Err(protocol_error("unknown opcode")),
    }
}

fn parse_close(payload: Vec<u8>) -> Result<Event<'static>, FrameError> {
    match payload.as_slice() {
        [] => Ok(Event::Close(None, payload)),
        [_] => Err(protocol_error("truncated close status code")),
        [high, low, reason @ ..] => {
            let status = u16::from_be_bytes([*high, *low]);
            // The status is echoed to the client, so replace one that must not be sent (§7.4).
            let is_known = matches!(status, 1000..=1003 | 1007..=1014 | 3000..=4999);
            let status = if is_known { status } else { GOING_AWAY };
            Ok(Event::Close(Some(status), reason.to_vec()))
        }
    }
}

impl Frame {
    /// Unmasks the next part of the payload in place, eight bytes at a time, and counts it as read.
    fn unmask(&mut self, payload: &mut [u8]) {
        let (chunks, rest) = payload.as_chunks_mut::<8>();
        let [a, b, c, d] = self.mask;
        let mask = u64::from_ne_bytes([a, b, c, d, a, b, c, d]);
        for chunk in chunks {
            *chunk = (u64::from_ne_bytes(*chunk) ^ mask).to_ne_bytes();
        }
        for (byte, mask) in rest.iter_mut().zip(self.mask.iter().cycle()) {
            *byte ^= mask;
        }
        // The next part continues at this offset of the key.
        self.mask.rotate_left(payload.len() % 4);
        self.remaining = self.remaining.saturating_sub(payload.len() as u64);
    }
}

fn protocol_error(reason: &'static str) -> FrameError {
    FrameError {
        status: PROTOCOL_ERROR,
        reason,
    }
}

// The first byte of a header.
pub(super) const FIN: u8 = 0x80;
const RESERVED_BITS: u8 = 0x70;
const OPCODE_BITS: u8 = 0x0F;

// The second byte of a header.
const MASKED: u8 = 0x80;
const LENGTH_BITS: u8 = 0x7F;

// Opcodes.
const CONTINUATION: u8 = 0;
const TEXT: u8 = 1;
pub const BINARY: u8 = 2;
const CONTROL_OPCODE_MIN: u8 = 8;
pub const CLOSE: u8 = 8;
const PING: u8 = 9;
pub const PONG: u8 = 10;

const CONTROL_BYTES_MAX: u8 = 125;

// Status codes (§7.4.1).
const PROTOCOL_ERROR: u16 = 1002;
const UNSUPPORTED: u16 = 1003;

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: [u8; 4] = [0xA1, 0x02, 0xFF, 0x40];

    /// A frame as a client sends it.
    fn frame(first_byte: u8, payload: &[u8]) -> Vec<u8> {
        let mut bytes = vec![first_byte];
        match payload.len() {
            length @ 0..=125 => bytes.push(MASKED | u8::try_from(length).unwrap()),
            length @ 126..=0xFFFF => {
                bytes.push(MASKED | 0x7E);
                bytes.extend_from_slice(&u16::try_from(length).unwrap().to_be_bytes());
            }
            length => {
                bytes.push(MASKED | 0x7F);
                bytes.extend_from_slice(&(length as u64).to_be_bytes());
            }
        }
        bytes.extend_from_slice(&KEY);
        bytes.extend(payload.iter().zip(KEY.iter().cycle()).map(|(b, k)| b ^ k));
        bytes
    }

    #[derive(Debug, Default, PartialEq, Eq)]
    struct Decoded {
        bytes: Vec<u8>,
        pings: Vec<Vec<u8>>,
        end: Option<Result<Option<u16>, u16>>,
    }

    /// Decodes `input` in pieces of the given size.
    fn decode(input: &[u8], piece_bytes: usize) -> Decoded {
        let mut decoder = Decoder::default();
        let mut decoded = Decoded::default();
        for piece in input.chunks(piece_bytes) {
            let mut copy = piece.to_vec();
            let mut rest = copy.as_mut_slice();
            while let Some(event) = decoder.next(&mut rest) {
                match event {
                    Ok(Event::Bytes(bytes)) => decoded.bytes.extend_from_slice(bytes),
                    Ok(Event::Ping(payload)) => decoded.pings.push(payload),
                    Ok(Event::Close(status, _)) => decoded.end = Some(Ok(status)),
                    Err(error) => decoded.end = Some(Err(error.status)),
                }
                if decoded.end.is_some() {
                    return decoded;
                }
            }
        }
        decoded
    }

    #[test]
    fn fragmentation_and_split_reads_do_not_change_the_payload() {
        let bytes: Vec<u8> = (0..70_000_u32)
            .map(|number| number.to_be_bytes()[3])
            .collect();
        let mut input = frame(FIN | BINARY, &bytes);
        input.extend(frame(BINARY, &bytes[..5]));
        input.extend(frame(FIN | PING, b"still there?"));
        input.extend(frame(CONTINUATION, &[]));
        input.extend(frame(FIN | PONG, b"unasked"));
        input.extend(frame(FIN | CONTINUATION, &bytes[5..300]));
        input.extend(frame(FIN | CLOSE, &[0x03, 0xE8]));
        let expected = Decoded {
            bytes: [&bytes[..], &bytes[..300]].concat(),
            pings: vec![b"still there?".to_vec()],
            end: Some(Ok(Some(1000))),
        };
        for piece_bytes in [1, 2, 3, 7, 64, 4096, input.len()] {
            assert_eq!(
                decode(&input, piece_bytes),
                expected,
                "in pieces of {piece_bytes}"
            );
        }
    }

    #[test]
    fn invalid_frames_close_the_connection() {
        let unmasked = vec![FIN | BINARY, 1, b'x'];
        let overlong_length = vec![FIN | BINARY, MASKED | 0x7E, 0, 5, 0, 0, 0, 0];
        let truncated_status = frame(FIN | CLOSE, &[3]);
        for (input, status) in [
            (unmasked, PROTOCOL_ERROR),
            (overlong_length, PROTOCOL_ERROR),
            (truncated_status, PROTOCOL_ERROR),
            (frame(FIN | TEXT, b"x"), UNSUPPORTED),
            (frame(FIN | CONTINUATION, b"x"), PROTOCOL_ERROR),
            (frame(FIN | 0x40 | BINARY, b"x"), PROTOCOL_ERROR),
            (frame(FIN | 3, b"x"), PROTOCOL_ERROR),
            (frame(PING, b"x"), PROTOCOL_ERROR),
            (frame(FIN | PING, &[0; 126]), PROTOCOL_ERROR),
            (
                [frame(BINARY, b"x"), frame(FIN | BINARY, b"y")].concat(),
                PROTOCOL_ERROR,
            ),
        ] {
            for piece_bytes in [1, input.len()] {
                assert_eq!(
                    decode(&input, piece_bytes).end,
                    Some(Err(status)),
                    "{input:?}"
                );
            }
        }
    }

    #[test]
    fn arbitrary_input_causes_no_panic() {
        for seed in 0..20_000_u64 {
            let mut state = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
            let input: Vec<u8> = (0..24)
                .map(|_| {
                    state ^= state << 13;
                    state ^= state >> 7;
                    state ^= state << 17;
                    state.to_be_bytes()[3]
                })
                .collect();
            assert_eq!(decode(&input, 1), decode(&input, 24));
        }
    }
}

//! Wraps pending output in WebSocket frames as it is written to the socket.
//!
//! Invariant: control frames go between data frames, and a close frame goes last.

use std::io::IoSlice;

use menzil_base::websocket::{BINARY, CLOSE, PONG, WebSocketReply};
use menzil_core::SendBuffer;

/// WebSocket output that waits to be written to the socket.
#[derive(Debug, Default)]
pub(super) struct FrameBuffer {
    /// The response of the handshake, or whole frames.
    bytes: Vec<u8>,
    /// How many of `bytes` have been sent.
    sent_bytes: usize,
    /// The payload of the latest unanswered ping. Earlier pings need no pong (RFC 6455 §5.5.3).
    pong: Option<Vec<u8>>,
    /// The status code of a close frame that follows the remaining output.
    close: Option<u16>,
    /// Whether the last bytes, a close frame or a refused handshake, have been queued.
    is_closed: bool,
}

impl FrameBuffer {
    /// Queues a handshake response or a control frame.
    pub(super) fn queue_control(&mut self, control: WebSocketReply) {
        match control {
            WebSocketReply::Response(response) => self.bytes.extend_from_slice(&response),
            WebSocketReply::Refusal(response) => {
                self.bytes.extend_from_slice(&response);
                self.is_closed = true;
            }
            WebSocketReply::Pong(payload) => self.pong = Some(payload),
            WebSocketReply::Close(status) => {
                self.close.get_or_insert(status);
            }
        }
    }

    /// Bytes that wait here, excluding protocol output that is not framed yet.
    pub(super) fn pending_bytes(&self) -> usize {
        let unsent_bytes = self.bytes.len() - self.sent_bytes;
        if self.is_closed {
            return unsent_bytes;
        }
        let mut bytes = unsent_bytes;
        if let Some(payload) = &self.pong {
            bytes += CONTROL_HEADER_BYTES + payload.len();
        }
        if self.close.is_some() {
            bytes += CONTROL_HEADER_BYTES + size_of::<u16>();
        }
        bytes
    }

    /// The next bytes to send.
    pub(super) fn unsent(&self) -> &[u8] {
        self.bytes.get(self.sent_bytes..).unwrap_or_default()
    }

    /// Marks `count` bytes as sent.
    pub(super) fn advance(&mut self, count: usize) {
        self.sent_bytes = (self.sent_bytes + count).min(self.bytes.len());
    }

    /// Once the previous frames are sent, builds the next ones from pending control frames and from
    /// `sending`. Returns how many of the bytes taken from `sending` belong to deliveries. The
    /// shard gets them back as credit for further deliveries.
    pub(super) fn fill(&mut self, sending: &mut SendBuffer) -> u64 {
        if self.sent_bytes < self.bytes.len() || self.is_closed {
            return 0;
        }
        self.bytes.clear();
        self.sent_bytes = 0;
        if let Some(payload) = self.pong.take() {
            put_frame(PONG, &payload, &mut self.bytes);
        }
        if sending.pending_bytes() > 0 {
            return self.put_binary_frame(sending);
        }
        if let Some(status) = self.close {
            put_frame(CLOSE, &status.to_be_bytes(), &mut self.bytes);
            self.is_closed = true;
        }
        0
    }

    /// Builds one binary frame from `sending`. Returns the credit, as [`Self::fill`] does.
    fn put_binary_frame(&mut self, sending: &mut SendBuffer) -> u64 {
        let count = sending.pending_bytes().min(FRAME_BYTES_MAX);
        put_header(BINARY, count, &mut self.bytes);
        let mut remaining_bytes = count;
        let mut credit = 0;
        while remaining_bytes > 0 {
            let mut slices: Vec<IoSlice<'_>> = Vec::new();
            sending.transmit(&mut slices);
            let Some(part) = slices.first() else { break };
            let part = part.get(..remaining_bytes).unwrap_or(part);
            let length = part.len();
            self.bytes.extend_from_slice(part);
            remaining_bytes -= length;
            credit += sending.advance(length);
        }
        credit
    }

    /// Frees the buffer if everything has been sent.
    pub(super) fn shrink(&mut self) {
        if self.sent_bytes == self.bytes.len() {
            self.bytes = Vec::new();
            self.sent_bytes = 0;
        }
    }
}

fn put_frame(opcode: u8, payload: &[u8], out: &mut Vec<u8>) {
    put_header(opcode, payload.len(), out);
    out.extend_from_slice(payload);
}

fn put_header(opcode: u8, length: usize, out: &mut Vec<u8>) {
    out.push(FIN_BIT | opcode);
    match (u8::try_from(length), u16::try_from(length)) {
        (Ok(length @ ..LENGTH_16_BITS), _) => out.push(length),
        (_, Ok(length)) => {
            out.push(LENGTH_16_BITS);
            out.extend_from_slice(&length.to_be_bytes());
        }
        (_, Err(_)) => {
            out.push(LENGTH_64_BITS);
            out.extend_from_slice(&(length as u64).to_be_bytes());
        }
    }
}

const FIN_BIT: u8 = 0x80;
/// These values of the length field announce an extended length (RFC 6455 §5.2).
const LENGTH_16_BITS: u8 = 126;
const LENGTH_64_BITS: u8 = 127;
const CONTROL_HEADER_BYTES: usize = 2;
/// Clients limit the size of WebSocket messages, some to 1 MiB.
const FRAME_BYTES_MAX: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use menzil_core::Outbox;

    use super::*;

    fn sending(bytes: &[u8]) -> SendBuffer {
        let mut outbox = Outbox::default();
        let mut sending = SendBuffer::default();
        outbox.write(|out| out.extend_from_slice(bytes));
        sending.take_over(&mut outbox);
        sending
    }

    /// Returns all output, read in small pieces.
    fn drain(frames: &mut FrameBuffer, sending: &mut SendBuffer) -> Vec<u8> {
        let mut out = Vec::new();
        loop {
            frames.fill(sending);
            let next = frames.unsent();
            if next.is_empty() {
                assert_eq!((frames.pending_bytes(), sending.pending_bytes()), (0, 0));
                return out;
            }
            let count = next.len().min(1000);
            out.extend_from_slice(&next[..count]);
            frames.advance(count);
        }
    }

    #[test]
    fn pong_precedes_data_and_close_is_last() {
        let mut frames = FrameBuffer::default();
        frames.queue_control(WebSocketReply::Response(b"HTTP".to_vec()));
        let mut output = sending(&[7; 200]);
        frames.queue_control(WebSocketReply::Close(1000));
        frames.queue_control(WebSocketReply::Pong(b"a".to_vec()));
        frames.queue_control(WebSocketReply::Pong(b"b".to_vec()));
        let out = drain(&mut frames, &mut output);
        let mut expected = b"HTTP\x8A\x01b\x82\x7E\x00\xC8".to_vec();
        expected.extend_from_slice(&[7; 200]);
        expected.extend_from_slice(&[0x88, 2, 0x03, 0xE8]);
        assert_eq!(out, expected);
        assert_eq!(drain(&mut frames, &mut sending(b"")), b"");
    }

    #[test]
    fn large_output_is_split_into_frames() {
        let bytes = vec![1; FRAME_BYTES_MAX + 3];
        let out = drain(&mut FrameBuffer::default(), &mut sending(&bytes));
        assert_eq!(out[..10], [0x82, 127, 0, 0, 0, 0, 0, 1, 0, 0]);
        assert_eq!(out[10 + FRAME_BYTES_MAX..], [0x82, 3, 1, 1, 1]);
    }

    #[test]
    fn nothing_is_sent_after_a_refused_handshake() {
        let mut frames = FrameBuffer::default();
        frames.queue_control(WebSocketReply::Refusal(b"no".to_vec()));
        frames.queue_control(WebSocketReply::Close(1000));
        frames.queue_control(WebSocketReply::Pong(Vec::new()));
        assert_eq!(drain(&mut frames, &mut sending(b"")), b"no");
    }
}

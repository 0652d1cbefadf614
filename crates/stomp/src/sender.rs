//! Orders a connection's output, and holds it back until the journal has committed.
//!
//! Invariant: frames leave whole and in the order in which they were written. Only heart-beats are
//! sent ahead of waiting frames.
//!
//! The *shard*, the state machine of the virtual host, limits the bytes that it delivers to a
//! connection. Each delivery uses some of this *credit*, which the shard gets back when the frame
//! has been sent.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use menzil_core::Outbox;
use menzil_model::Message;

/// The credit of a frame that is not a delivery.
pub(crate) const NO_CREDIT: u64 = 0;

/// Ends a frame. Like RabbitMQ, the server adds a line feed.
const FRAME_END: &[u8] = b"\0\n";

/// The first byte of an unfragmented WebSocket message.
const FINAL_TEXT: u8 = 0x81;
const FINAL_BINARY: u8 = 0x82;
/// The values of the second byte that announce an extended length.
const LENGTH_16_BITS: u8 = 126;
const LENGTH_64_BITS: u8 = 127;

/// The transport of frames. Many WebSocket clients expect exactly one frame in each message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    /// Directly on the socket.
    Plain,
    /// In WebSocket text messages, or in binary ones if they are not UTF-8.
    Text,
    /// In WebSocket binary messages.
    Binary,
}

impl Framing {
    /// Appends what `write` produces, after a WebSocket header if one is needed. If `body` is
    /// given, that header also covers the body and the frame's end, which the caller sends next.
    #[inline]
    fn wrap(self, out: &mut Vec<u8>, body: Option<&Message>, write: impl FnOnce(&mut Vec<u8>)) {
        let start = out.len();
        write(out);
        if self != Self::Plain {
            self.insert_websocket_header(out, start, body);
        }
    }

    /// Inserts the header for the message that begins at offset `start` (RFC 6455 §5.2).
    fn insert_websocket_header(self, out: &mut Vec<u8>, start: usize, body: Option<&Message>) {
        let written = out.get(start..).unwrap_or_default();
        let is_text =
            self == Self::Text && str::from_utf8(written).is_ok() && body.is_none_or(is_utf8);
        let opcode = if is_text { FINAL_TEXT } else { FINAL_BINARY };
        let following = body.map_or(0, |body| body.body_bytes() + FRAME_END.len() as u64);
        let length = written.len() as u64 + following;
        let (length_byte, extended): (u8, &[u8]) =
            match (u8::try_from(length), u16::try_from(length)) {
                (Ok(short @ ..LENGTH_16_BITS), _) => (short, &[]),
                (_, Ok(medium)) => (LENGTH_16_BITS, &medium.to_be_bytes()),
                (_, Err(_)) => (LENGTH_64_BITS, &length.to_be_bytes()),
            };
        let header = [opcode, length_byte]
            .into_iter()
            .chain(extended.iter().copied());
        out.splice(start..start, header);
    }

    /// Appends a whole frame. `write` produces everything except the terminating NUL and line feed.
    pub(crate) fn put_frame(self, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
        self.wrap(out, None, |out| {
            write(out);
            out.extend_from_slice(FRAME_END);
        });
    }
}

fn is_utf8(message: &Message) -> bool {
    let parts: Vec<Bytes> = message.body_parts().collect();
    match parts.as_slice() {
        [whole] => str::from_utf8(whole).is_ok(),
        parts => str::from_utf8(&parts.concat()).is_ok(),
    }
}

/// The output of one connection.
#[derive(Debug)]
pub(crate) struct Sender {
    /// The output that is ready for the socket.
    pub(crate) outbox: Outbox,
    framing: Framing,
    /// The frames that are waiting for a commit, oldest first.
    waiting: VecDeque<WaitingFrame>,
    /// The encoded bytes of those frames, without the bodies that are shared by reference.
    waiting_buffer: Vec<u8>,
    /// The total size of those shared bodies.
    waiting_body_bytes: u64,
    /// The highest journal index that is known to be committed.
    committed: u64,
    /// The journal index that all further output waits for.
    required_index: u64,
}

/// A frame that waits until journal index `after` is committed.
#[derive(Debug)]
struct WaitingFrame {
    after: u64,
    /// The length of the frame's part of `Sender::waiting_buffer`.
    bytes: usize,
    credit: u64,
    body: Option<Arc<Message>>,
}

impl Sender {
    pub(crate) fn new(framing: Framing) -> Self {
        Self {
            outbox: Outbox::default(),
            framing,
            waiting: VecDeque::new(),
            waiting_buffer: Vec::new(),
            waiting_body_bytes: 0,
            committed: 0,
            required_index: 0,
        }
    }

    /// Makes all further output wait until the journal has committed `index`.
    #[inline]
    pub(crate) fn hold_until_committed(&mut self, index: u64) {
        self.required_index = self.required_index.max(index);
    }

    /// Sends the frame that `write` produces, followed by `FRAME_END`. The shard gets `credit` back
    /// when the frame has been sent.
    #[inline]
    pub(crate) fn send_frame(&mut self, credit: u64, write: impl FnOnce(&mut Vec<u8>)) {
        let framing = self.framing;
        self.push(credit, None, |out| framing.put_frame(out, write));
    }

    /// As [`Sender::send_frame`], with a body that is shared instead of copied.
    pub(crate) fn send_large_frame(
        &mut self,
        credit: u64,
        body: &Arc<Message>,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let framing = self.framing;
        self.push(credit, Some(body), |out| {
            framing.wrap(out, Some(body), write);
        });
    }

    /// Sends bytes in order with the frames, but without any framing or credit.
    pub(crate) fn send_raw(&mut self, bytes: &[u8]) {
        self.push(NO_CREDIT, None, |out| out.extend_from_slice(bytes));
    }

    pub(crate) fn send_heart_beat(&mut self) {
        let framing = self.framing;
        self.outbox
            .write(|out| framing.wrap(out, None, |out| out.push(b'\n')));
    }

    #[inline]
    fn push(&mut self, credit: u64, body: Option<&Arc<Message>>, write: impl FnOnce(&mut Vec<u8>)) {
        if self.waiting.is_empty() && self.required_index <= self.committed {
            return write_to_outbox(&mut self.outbox, credit, body, write);
        }
        let start = self.waiting_buffer.len();
        write(&mut self.waiting_buffer);
        self.waiting_body_bytes += body.map_or(0, |body| body.body_bytes());
        self.waiting.push_back(WaitingFrame {
            after: self.required_index,
            bytes: self.waiting_buffer.len() - start,
            credit,
            body: body.cloned(),
        });
    }

    /// Records that the journal has committed `index`, and moves the frames that waited for it to
    /// the outbox.
    pub(crate) fn committed(&mut self, index: u64) {
        self.committed = self.committed.max(index);
        let mut released_bytes = 0;
        while let Some(frame) = self
            .waiting
            .pop_front_if(|frame| frame.after <= self.committed)
        {
            let bytes = self
                .waiting_buffer
                .get(released_bytes..released_bytes + frame.bytes);
            released_bytes += frame.bytes;
            self.waiting_body_bytes -= frame.body.as_ref().map_or(0, |body| body.body_bytes());
            write_to_outbox(&mut self.outbox, frame.credit, frame.body.as_ref(), |out| {
                out.extend_from_slice(bytes.unwrap_or_default());
            });
        }
        self.waiting_buffer.drain(..released_bytes);
    }

    pub(crate) fn waits_for(&self) -> Option<u64> {
        self.waiting.front().map(|frame| frame.after)
    }

    pub(crate) fn discard_waiting(&mut self) {
        self.waiting = VecDeque::new();
        self.waiting_buffer = Vec::new();
        self.waiting_body_bytes = 0;
        self.required_index = 0;
    }

    pub(crate) fn pending_bytes(&self) -> usize {
        let bodies = usize::try_from(self.waiting_body_bytes).unwrap_or(usize::MAX);
        bodies.saturating_add(self.outbox.pending_bytes() + self.waiting_buffer.len())
    }

    /// Frees the buffers that are empty.
    pub(crate) fn shrink(&mut self) {
        self.outbox.shrink();
        if self.waiting.is_empty() {
            self.waiting = VecDeque::new();
            self.waiting_buffer = Vec::new();
        }
    }
}

#[inline]
fn write_to_outbox(
    outbox: &mut Outbox,
    credit: u64,
    body: Option<&Arc<Message>>,
    write: impl FnOnce(&mut Vec<u8>),
) {
    let start = outbox.end();
    outbox.write(write);
    if let Some(body) = body {
        body.body_parts().for_each(|part| outbox.share(part));
        outbox.write(|out| out.extend_from_slice(FRAME_END));
    }
    if credit > 0 {
        // The outbox returns the credit when the bytes from `start` have been sent.
        outbox.mark(start, credit);
    }
}

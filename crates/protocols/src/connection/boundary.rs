//! Follows the frames that a leader sends through a tunnel, so that the entry node knows where it
//! can insert a close. The protocol reads the head of each frame, and the rest is skipped.
//!
//! The *entry node* is the node that a client is connected to, and the *tunnel* carries the
//! client's bytes to and from the leader of its virtual host. A frame's *head* is the part that
//! determines its length.

const HEAD_BYTES_MAX: usize = 32;

/// The first byte of a WebSocket close frame.
const WEBSOCKET_CLOSE: u8 = 0x88;
/// These values of a WebSocket frame's second byte announce a 16-bit or a 64-bit length.
const WEBSOCKET_LENGTH_16: u8 = 126;
const WEBSOCKET_LENGTH_64: u8 = 127;

/// How far [`FrameTracker::advance`] goes.
#[derive(Clone, Copy)]
pub(super) enum StopAt {
    EndOfBytes,
    FrameBoundary,
}

/// The position in the leader's output, relative to the current frame.
#[derive(Default)]
pub(crate) struct FrameTracker {
    /// The bytes of the current frame's head that have been seen. If the head exceeds
    /// [`HEAD_BYTES_MAX`], only its first bytes and the most recent byte are kept.
    pub(crate) head: Vec<u8>,
    /// The bytes of the current frame's body that have yet to be skipped.
    body_bytes: usize,
    /// A counter for protocols whose frames have several heads. RESP counts the nested elements
    /// that remain, and STOMP counts bytes. It is 0 between frames.
    pub(crate) elements: usize,
    /// The leader has answered the last frame of the handshake, so the connection is open.
    pub(crate) is_open: bool,
    /// The leader has begun to close the connection itself.
    pub(crate) is_closed: bool,
}

impl FrameTracker {
    /// Whether the bytes so far end with a whole frame.
    pub(super) fn is_at_boundary(&self) -> bool {
        self.head.is_empty() && self.body_bytes == 0 && self.elements == 0
    }

    /// Advances over `bytes`, and returns how many were consumed. `read_head` is the protocol's
    /// [`super::Handler::read_frame_head`].
    pub(super) fn advance(
        &mut self,
        read_head: impl Fn(&mut Self) -> Option<usize>,
        bytes: &[u8],
        stop_at: StopAt,
    ) -> usize {
        let mut consumed = 0;
        loop {
            let skipped = self.body_bytes.min(bytes.len() - consumed);
            self.body_bytes -= skipped;
            consumed += skipped;
            if matches!(stop_at, StopAt::FrameBoundary) && self.is_at_boundary() {
                return consumed;
            }
            let Some(&byte) = bytes.get(consumed) else {
                return consumed;
            };
            consumed += 1;
            self.head.truncate(HEAD_BYTES_MAX - 1);
            self.head.push(byte);
            if let Some(body_bytes) = read_head(self) {
                self.body_bytes = body_bytes;
                self.head.clear();
            }
        }
    }

    /// Reads the head of a WebSocket frame (RFC 6455 §5.2). A server's frames have no mask. Returns
    /// the length of the payload, or `None` if the head is incomplete.
    pub(crate) fn read_websocket_head(&mut self) -> Option<usize> {
        if self.head.first() == Some(&WEBSOCKET_CLOSE) {
            self.is_closed = true;
        }
        match self.head.as_slice() {
            [_, length @ ..WEBSOCKET_LENGTH_16] => Some(usize::from(*length)),
            [_, WEBSOCKET_LENGTH_16, length @ ..] if length.len() == 2 => {
                Some(read_big_endian(length))
            }
            [_, WEBSOCKET_LENGTH_64, length @ ..] if length.len() == 8 => {
                Some(read_big_endian(length))
            }
            _ => None,
        }
    }

    /// Asserts that the next boundary is found wherever the frames are cut, and that only the last
    /// frame closes the connection.
    #[cfg(test)]
    pub(crate) fn assert_finds_boundaries(
        read_head: fn(&mut Self) -> Option<usize>,
        frames: &[&[u8]],
    ) {
        let bytes = frames.concat();
        for split in 1..bytes.len() {
            let mut tracker = Self::default();
            assert_eq!(
                tracker.advance(read_head, &bytes[..split], StopAt::EndOfBytes),
                split
            );
            let end = split + tracker.advance(read_head, &bytes[split..], StopAt::FrameBoundary);
            let mut ends = (1..=frames.len()).map(|count| frames[..count].concat().len());
            assert_eq!(Some(end), ends.find(|end| *end >= split), "{split}");
            assert!(tracker.is_at_boundary());
            assert_eq!(tracker.is_closed, end == bytes.len());
        }
    }
}

pub(crate) fn read_big_endian(bytes: &[u8]) -> usize {
    bytes
        .iter()
        .fold(0, |sum, byte| sum << 8 | usize::from(*byte))
}

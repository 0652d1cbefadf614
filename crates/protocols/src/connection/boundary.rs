//! Follows the frames that a leader sends through a tunnel, so that the entry node knows where it
//! can insert a close. The protocol reads the head of each frame, and the rest is skipped.

const HEAD_BYTES_MAX: usize = 32;

#[derive(Default)]
pub(crate) struct Boundary {
    /// The start of the current frame. Of a longer head, only the first bytes and the last are kept.
    pub(crate) head: Vec<u8>,
    /// Bytes of the current frame that follow its head and have not passed.
    body_bytes: usize,
    /// Where frames are nested or have several lines: what must still follow.
    pub(crate) elements: usize,
    /// The leader has answered the last frame of the handshake. Only `closing_bytes` uses this.
    pub(crate) is_open: bool,
    /// The leader has begun to close the connection itself.
    pub(crate) is_closed: bool,
}

impl Boundary {
    /// Whether the bytes so far end with a whole frame.
    pub(super) fn is_reached(&self) -> bool {
        self.head.is_empty() && self.body_bytes == 0 && self.elements == 0
    }

    /// Takes all bytes, or with `stops` only those up to the next boundary. Returns their number.
    /// `read_head` is the protocol's [`super::Handler::read_frame_head`].
    pub(super) fn pass(
        &mut self,
        read_head: impl Fn(&mut Self) -> Option<usize>,
        bytes: &[u8],
        stops: bool,
    ) -> usize {
        let mut passed = 0;
        loop {
            let skipped = self.body_bytes.min(bytes.len() - passed);
            self.body_bytes -= skipped;
            passed += skipped;
            let Some(&byte) = bytes.get(passed).filter(|_| !(stops && self.is_reached())) else {
                return passed;
            };
            passed += 1;
            self.head.truncate(HEAD_BYTES_MAX - 1);
            self.head.push(byte);
            if let Some(body_bytes) = read_head(self) {
                self.body_bytes = body_bytes;
                self.head.clear();
            }
        }
    }

    /// Reads the head of a WebSocket frame (RFC 6455 §5.2). A server's frames have no mask.
    pub(crate) fn read_websocket_head(&mut self) -> Option<usize> {
        self.is_closed |= self.head.first() == Some(&0x88);
        match self.head.as_slice() {
            [_, length @ 0..=125] => Some(usize::from(*length)),
            [_, 126, length @ ..] if length.len() == 2 => Some(big_endian(length)),
            [_, 127, length @ ..] if length.len() == 8 => Some(big_endian(length)),
            _ => None,
        }
    }

    /// Asserts that the next boundary is found wherever the frames are cut, and that only the last
    /// frame closes the connection.
    #[cfg(test)]
    pub(crate) fn check(read_head: fn(&mut Self) -> Option<usize>, frames: &[&[u8]]) {
        let all = frames.concat();
        for cut in 1..all.len() {
            let mut boundary = Self::default();
            assert_eq!(boundary.pass(read_head, &all[..cut], false), cut);
            let end = cut + boundary.pass(read_head, &all[cut..], true);
            let mut ends = (1..=frames.len()).map(|count| frames[..count].concat().len());
            assert_eq!(Some(end), ends.find(|end| *end >= cut), "{cut}");
            assert!(boundary.is_reached());
            assert_eq!(boundary.is_closed, end == all.len());
        }
    }
}

pub(crate) fn big_endian(bytes: &[u8]) -> usize {
    bytes
        .iter()
        .fold(0, |sum, byte| sum << 8 | usize::from(*byte))
}

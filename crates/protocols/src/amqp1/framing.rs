//! Finds the boundaries of AMQP 1.0 frames that a node forwards from the leader to a client.

use crate::connection::{FrameTracker, read_big_endian};

const SIZE_BYTES: usize = 4;
const HEADER_BYTES: usize = 8;
const DESCRIPTOR_BYTES: usize = 3;

/// The descriptor codes of the `open` and `close` performatives.
const OPEN: u8 = 0x10;
const CLOSE: u8 = 0x18;

/// Returns how many bytes of the frame follow its head, or `None` if the head is incomplete.
///
/// The head is the frame header and, unless the frame is empty, the descriptor (AMQP 1.0 §2.3).
pub(super) fn read_head(tracker: &mut FrameTracker) -> Option<usize> {
    let size = read_big_endian(tracker.head.get(..SIZE_BYTES)?);
    let descriptor = tracker.head.get(HEADER_BYTES..)?;
    match descriptor {
        [] if size <= HEADER_BYTES => Some(0),
        [_, _, code] => {
            match *code {
                OPEN => tracker.is_open = true,
                CLOSE => tracker.is_closed = true,
                _ => {}
            }
            Some(size.saturating_sub(HEADER_BYTES + DESCRIPTOR_BYTES))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_boundary_is_found_wherever_the_stream_is_cut() {
        let transfer = [&b"\0\0\x01\x0B\x02\0\0\x01\0\x53\x14"[..], &[0x88; 256]].concat();
        let close = b"\0\0\0\x0C\x02\0\0\0\0\x53\x18\x45";
        FrameTracker::assert_finds_boundaries(
            read_head,
            &[&transfer, b"\0\0\0\x08\x02\0\0\0", close],
        );
    }
}

//! Finds the boundaries of AMQP 0-9-1 frames that a node forwards from the leader to a client.

use crate::connection::{FrameTracker, read_big_endian};

const METHOD_FRAME: u8 = 1;
const CONNECTION_CLASS: u8 = 10;
const CLOSE: u8 = 50;
const CLOSE_OK: u8 = 51;

const SIZE_BYTES: usize = 4;
const CLASS_AND_METHOD_BYTES: usize = 4;
const FRAME_END_BYTES: usize = 1;

/// Returns how many bytes of the frame follow its head, or `None` if the head is incomplete.
///
/// The head has the frame's type, channel and size. In a method frame, it also includes the class
/// and the method (AMQP 0-9-1 §4.2.3).
pub(super) fn read_head(tracker: &mut FrameTracker) -> Option<usize> {
    match tracker.head.as_slice() {
        [METHOD_FRAME, _, _, size @ .., 0, class, 0, method] if size.len() == SIZE_BYTES => {
            if *class == CONNECTION_CLASS && matches!(*method, CLOSE | CLOSE_OK) {
                tracker.is_closed = true;
            }
            Some((read_big_endian(size) + FRAME_END_BYTES).saturating_sub(CLASS_AND_METHOD_BYTES))
        }
        [frame_type, _, _, size @ ..] if *frame_type > METHOD_FRAME && size.len() == SIZE_BYTES => {
            Some(read_big_endian(size) + FRAME_END_BYTES)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_boundary_is_found_wherever_the_stream_is_cut() {
        let heartbeat = b"\x08\0\0\0\0\0\0\xCE";
        let open_ok = b"\x01\0\0\0\0\0\x05\0\x0A\0\x29\0\xCE";
        let close_ok = b"\x01\0\0\0\0\0\x04\0\x0A\0\x33\xCE";
        let body = [&b"\x03\0\x01\0\0\x01\x02"[..], &[0x88; 259]].concat();
        FrameTracker::assert_finds_boundaries(read_head, &[open_ok, heartbeat, &body, close_ok]);
    }
}

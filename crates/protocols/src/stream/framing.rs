//! Finds the boundaries of the stream protocol's frames in a tunnel.

use crate::connection::{FrameTracker, read_big_endian};

const SIZE_BYTES: usize = 4;
const KEY_BYTES: usize = 2;
/// The last byte of the key of `Close`, and of its response.
const CLOSE: u8 = 0x16;

/// Returns how many bytes of the frame follow its size and key, or `None` if those are incomplete.
pub(super) fn read_head(tracker: &mut FrameTracker) -> Option<usize> {
    let head = tracker.head.get(..SIZE_BYTES + KEY_BYTES)?;
    let (size, key) = head.split_at(SIZE_BYTES);
    if key.ends_with(&[CLOSE]) {
        tracker.is_closed = true;
    }
    Some(read_big_endian(size).saturating_sub(KEY_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_boundary_is_found_wherever_the_stream_is_cut() {
        let heartbeat = b"\0\0\0\x04\0\x17\0\x01";
        let close_response = b"\0\0\0\x0A\x80\x16\0\x01\0\0\0\x01\0\x01";
        FrameTracker::assert_finds_boundaries(read_head, &[heartbeat, close_response]);
    }
}

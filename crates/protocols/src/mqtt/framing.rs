//! Finds the boundaries of MQTT packets in a tunnel.

use crate::connection::FrameTracker;

const CONNACK: u8 = 0x20;
const DISCONNECT: u8 = 0xE0;
/// This bit is set in every byte of a variable byte integer but the last.
const CONTINUATION_BIT: u8 = 0x80;

/// Returns the packet's remaining length, or `None` if its fixed header (MQTT 5.0 §2.1.1) is
/// incomplete.
pub(super) fn read_head(tracker: &mut FrameTracker) -> Option<usize> {
    let (packet_type, length_bytes) = tracker.head.split_first()?;
    if length_bytes.last()? & CONTINUATION_BIT != 0 {
        return None;
    }
    match *packet_type {
        CONNACK => tracker.is_open = true,
        DISCONNECT => tracker.is_closed = true,
        _ => {}
    }

    // Each byte has seven bits of the length, and the least significant come first.
    let mut length = 0;
    for byte in length_bytes.iter().rev() {
        length = (length << 7) | usize::from(byte & !CONTINUATION_BIT);
    }
    Some(length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_boundary_is_found_wherever_the_stream_is_cut() {
        let long = |head: &[u8], count| [head, &vec![0x88; count]].concat();
        let publish = long(b"\x30\x82\x01", 130);
        FrameTracker::assert_finds_boundaries(
            read_head,
            &[b"\x20\x02\0\0", &publish, b"\xD0\0", b"\xE0\x01\x8B"],
        );
        let medium = long(b"\x82\x7E\0\x80", 128);
        let large = long(b"\x82\x7F\0\0\0\0\0\0\x01\0", 256);
        FrameTracker::assert_finds_boundaries(
            FrameTracker::read_websocket_head,
            &[b"\x8A\0", &medium, &large, b"\x88\x02\x03\xE8"],
        );
    }
}

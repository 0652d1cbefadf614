//! Finds the boundaries of MQTT packets and WebSocket frames in a tunnel.

use crate::connection::{Boundary, big_endian};

/// The head is the fixed header (MQTT 5.0 §2.1.1).
pub(super) fn read_head(boundary: &mut Boundary) -> Option<usize> {
    let [kind, length @ ..] = boundary.head.as_slice() else {
        return None;
    };
    length.last().filter(|last| **last < 0x80)?;
    boundary.is_open |= *kind == 0x20;
    boundary.is_closed |= *kind == 0xE0;
    let digits = length.iter().rev();
    Some(digits.fold(0, |sum, digit| sum << 7 | usize::from(digit & 0x7F)))
}

/// RFC 6455 §5.2. A server's frames have no mask.
pub(super) fn read_websocket_head(boundary: &mut Boundary) -> Option<usize> {
    boundary.is_closed |= boundary.head.first() == Some(&0x88);
    match boundary.head.as_slice() {
        [_, length @ 0..=125] => Some(usize::from(*length)),
        [_, 126, length @ ..] if length.len() == 2 => Some(big_endian(length)),
        [_, 127, length @ ..] if length.len() == 8 => Some(big_endian(length)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_boundary_is_found_wherever_the_stream_is_cut() {
        let long = |head: &[u8], count| [head, &vec![0x88; count]].concat();
        let publish = long(b"\x30\x82\x01", 130);
        Boundary::check(
            read_head,
            &[b"\x20\x02\0\0", &publish, b"\xD0\0", b"\xE0\x01\x8B"],
        );
        let medium = long(b"\x82\x7E\0\x80", 128);
        let large = long(b"\x82\x7F\0\0\0\0\0\0\x01\0", 256);
        Boundary::check(
            read_websocket_head,
            &[b"\x8A\0", &medium, &large, b"\x88\x02\x03\xE8"],
        );
    }
}

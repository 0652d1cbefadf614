//! Finds the boundaries of MQTT packets in a tunnel.

use crate::connection::Boundary;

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
            Boundary::read_websocket_head,
            &[b"\x8A\0", &medium, &large, b"\x88\x02\x03\xE8"],
        );
    }
}

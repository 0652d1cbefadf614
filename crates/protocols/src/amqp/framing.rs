//! Finds the boundaries of AMQP 0-9-1 frames in a tunnel.

use crate::connection::{Boundary, big_endian};

/// The head of a method frame includes the class and method (AMQP 0-9-1 §4.2.3).
pub(super) fn read_head(boundary: &mut Boundary) -> Option<usize> {
    match boundary.head.as_slice() {
        [1, _, _, size @ .., 0, class, 0, method] if size.len() == 4 => {
            boundary.is_closed |= matches!((class, method), (10, 50 | 51));
            Some(big_endian(size).saturating_sub(3))
        }
        [2..=u8::MAX, _, _, size @ ..] if size.len() == 4 => Some(big_endian(size) + 1),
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
        Boundary::check(read_head, &[open_ok, heartbeat, &body, close_ok]);
    }
}

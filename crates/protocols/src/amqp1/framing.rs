//! Finds the boundaries of AMQP 1.0 frames in a tunnel.

use crate::connection::{Boundary, big_endian};

/// The head includes the descriptor, unless the frame is empty (AMQP 1.0 §2.3).
pub(super) fn read_head(boundary: &mut Boundary) -> Option<usize> {
    let size = big_endian(boundary.head.get(..4)?);
    match boundary.head.get(7..)? {
        [_] if size <= 8 => Some(0),
        [_, _, _, code] => {
            boundary.is_open |= *code == 0x10;
            boundary.is_closed |= *code == 0x18;
            Some(size.saturating_sub(11))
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
        Boundary::check(read_head, &[&transfer, b"\0\0\0\x08\x02\0\0\0", close]);
    }
}

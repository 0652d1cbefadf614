//! Finds the boundaries of the stream protocol's frames in a tunnel.

use crate::connection::{Boundary, big_endian};

/// The head is the size and the key. 0x16 is `Close` or its response.
pub(super) fn read_head(boundary: &mut Boundary) -> Option<usize> {
    let (size, key) = boundary.head.first_chunk::<6>()?.split_at(4);
    boundary.is_closed |= key.ends_with(&[0x16]);
    Some(big_endian(size).saturating_sub(2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_boundary_is_found_wherever_the_stream_is_cut() {
        let heartbeat = b"\0\0\0\x04\0\x17\0\x01";
        let close_response = b"\0\0\0\x0A\x80\x16\0\x01\0\0\0\x01\0\x01";
        Boundary::check(read_head, &[heartbeat, close_response]);
    }
}

//! Finds the boundaries of the server's STOMP frames in a tunnel.

use crate::connection::Boundary;

/// Each line is a head. Within a frame, `elements` is the size of all that follows the empty line:
/// the body, NUL and a line feed. The server writes `content-length` for every body.
pub(super) fn read_head(boundary: &mut Boundary) -> Option<usize> {
    let line = boundary.head.strip_suffix(b"\n")?;
    if line.is_empty() {
        return Some(std::mem::take(&mut boundary.elements));
    }
    let length = line
        .strip_prefix(b"content-length:")
        .and_then(|digits| str::from_utf8(digits).ok()?.parse().ok());
    boundary.elements = length.unwrap_or(0_usize).saturating_add(2);
    Some(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_boundary_is_found_wherever_the_stream_is_cut() {
        // No frame of STOMP closes a connection by itself, so this test marks one.
        let read = |boundary: &mut Boundary| {
            boundary.is_closed |= boundary.head == b"ERROR\n";
            read_head(boundary)
        };
        let long = format!(
            "MESSAGE\na:{}\ncontent-length:3\n\n\n\0\n\0\n",
            "x".repeat(50)
        );
        let frames = [
            "RECEIPT\nreceipt-id:1\n\n\0\n",
            "\n",
            &long,
            "ERROR\n\n\0\n",
        ];
        Boundary::check(read, &frames.map(str::as_bytes));
    }
}

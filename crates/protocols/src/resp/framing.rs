//! Finds the boundaries of Redis replies in a tunnel.

use crate::connection::FrameTracker;

const BULK_STRING: u8 = b'$';
const ARRAY: u8 = b'*';
const PUSH: u8 = b'>';
const MAP: u8 = b'%';
const CRLF_BYTES: usize = 2;

/// Returns how many bytes follow the current line, or `None` if the line is incomplete.
///
/// Each line is one element of a reply. Only the start of a long line is kept, which is enough.
pub(super) fn read_head(tracker: &mut FrameTracker) -> Option<usize> {
    let line = tracker.head.strip_suffix(b"\n")?;
    // The leader sends this error just before it closes the connection.
    if line.starts_with(b"-LOADING") {
        tracker.is_closed = true;
    }
    // `elements` counts the elements that remain in the current reply, including nested ones.
    tracker.elements = tracker.elements.saturating_sub(1);
    match (line.first().copied(), parse_count(line)) {
        (Some(BULK_STRING), Some(count)) => return Some(count + CRLF_BYTES),
        (Some(ARRAY | PUSH), Some(count)) => tracker.elements += count,
        (Some(MAP), Some(count)) => tracker.elements += 2 * count,
        _ => {}
    }
    Some(0)
}

/// Parses the number that follows the type byte of a line.
fn parse_count(line: &[u8]) -> Option<usize> {
    let digits = line.get(1..)?.trim_ascii_end();
    let count: u32 = str::from_utf8(digits).ok()?.parse().ok()?;
    Some(count as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_boundary_is_found_wherever_the_stream_is_cut() {
        let replies: [&[u8]; 6] = [
            b"$-1\r\n",
            b">3\r\n$7\r\nmessage\r\n$1\r\nt\r\n$4\r\n*1\r\n\r\n",
            b"%1\r\n+modules\r\n*0\r\n",
            b"*2\r\n:1\r\n*1\r\n_\r\n",
            b"-ERR a line that is longer than any head\r\n",
            b"-LOADING why\r\n",
        ];
        FrameTracker::assert_finds_boundaries(read_head, &replies);
    }
}

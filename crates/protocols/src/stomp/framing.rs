//! Finds the boundaries of the server's STOMP frames in a tunnel.

use crate::connection::FrameTracker;

/// Each frame ends with NUL and a line feed.
const FRAME_END_BYTES: usize = 2;

/// Returns how many bytes to skip after the current line, or `None` if the line is incomplete.
///
/// Only the empty line after the headers is followed by such bytes: the body and the frame's end.
/// `elements` holds their number until then. If there is a body, the server writes `content-length`
/// as the last header.
pub(super) fn read_head(tracker: &mut FrameTracker) -> Option<usize> {
    let line = tracker.head.strip_suffix(b"\n")?;
    if line.is_empty() {
        return Some(std::mem::take(&mut tracker.elements));
    }
    let body_bytes = content_length(line).unwrap_or(0);
    tracker.elements = body_bytes.saturating_add(FRAME_END_BYTES);
    Some(0)
}

fn content_length(line: &[u8]) -> Option<usize> {
    let digits = line.strip_prefix(b"content-length:")?;
    str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_boundary_is_found_wherever_the_stream_is_cut() {
        // No frame of STOMP closes a connection by itself, so this test marks one.
        let read = |tracker: &mut FrameTracker| {
            tracker.is_closed |= tracker.head == b"ERROR\n";
            read_head(tracker)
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
        FrameTracker::assert_finds_boundaries(read, &frames.map(str::as_bytes));
    }
}

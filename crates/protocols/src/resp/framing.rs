//! Finds the boundaries of Redis replies in a tunnel.

use crate::connection::Boundary;

/// The head is one line. The text of a long line does not matter.
pub(super) fn read_head(boundary: &mut Boundary) -> Option<usize> {
    let line = boundary.head.strip_suffix(b"\n")?;
    boundary.is_closed |= line.starts_with(b"-LOADING");
    boundary.elements = boundary.elements.saturating_sub(1);
    let digits = line.get(1..).unwrap_or_default().trim_ascii_end();
    let count = str::from_utf8(digits)
        .ok()
        .and_then(|one| one.parse::<u32>().ok());
    match (line.first(), count.map(|count| count as usize)) {
        (Some(b'$'), Some(count)) => return Some(count + 2),
        (Some(b'*' | b'>'), Some(count)) => boundary.elements += count,
        (Some(b'%'), Some(count)) => boundary.elements += 2 * count,
        _ => {}
    }
    Some(0)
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
        Boundary::check(read_head, &replies);
    }
}

//! Keeps the last lines of the log in memory for the command `log_tail`, because standard error
//! cannot be read back.

use std::collections::VecDeque;

use parking_lot::Mutex;

const LINES_MAX: usize = 1000;
const LINE_BYTES_MAX: usize = 1024;

/// Lines with their numbers, which start at 1.
static LINES: Mutex<VecDeque<(u64, Box<str>)>> = Mutex::new(VecDeque::new());

/// Keeps the start of a line, and drops the oldest line if there are too many.
pub(super) fn push(line: &str) {
    let line = line.trim_end();
    let truncated = line.get(..line.floor_char_boundary(LINE_BYTES_MAX));
    let mut lines = LINES.lock();
    let number = lines.back().map_or(1, |(last, _)| last + 1);
    if lines.len() >= LINES_MAX {
        lines.pop_front();
    }
    lines.push_back((number, truncated.unwrap_or_default().into()));
}

/// The result of [`lines_after`].
pub struct RecentLines {
    pub lines: Vec<String>,
    /// The number of the last line in the log, or 0 if there is none.
    pub last: u64,
}

/// Returns the kept lines whose numbers are above `number`.
pub fn lines_after(number: u64) -> RecentLines {
    let lines = LINES.lock();
    let newer = lines
        .iter()
        .filter(|(line_number, _)| *line_number > number);
    let last = lines.back().map_or(0, |(last, _)| *last);
    RecentLines {
        lines: newer.map(|(_, line)| line.to_string()).collect(),
        last,
    }
}

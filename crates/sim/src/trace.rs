//! Hashes the events of a run: two runs of one seed must produce the same hash. The last lines are
//! kept to help diagnose a failure.

use std::collections::VecDeque;
use std::fmt::{self, Write};

const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

/// The hash of all events so far, and the most recent lines.
#[derive(Debug)]
pub(crate) struct Trace {
    hash: u64,
    lines: VecDeque<String>,
    line: String,
    lines_max: usize,
}

impl Trace {
    pub(crate) fn new(lines_max: usize) -> Self {
        Self {
            hash: FNV_OFFSET_BASIS,
            lines: VecDeque::new(),
            line: String::new(),
            lines_max,
        }
    }

    /// Records an event.
    pub(crate) fn record(&mut self, event: fmt::Arguments<'_>) {
        self.line.clear();
        // Writing to a string does not fail.
        let _ = self.line.write_fmt(event);
        self.hash = mix(self.hash, self.line.as_bytes());
        if self.lines_max == 0 {
            return;
        }
        if self.lines.len() == self.lines_max {
            self.lines.pop_front();
        }
        self.lines.push_back(self.line.clone());
    }

    /// Adds to the hash without keeping a line.
    pub(crate) fn hash_bytes(&mut self, bytes: &[u8]) {
        self.hash = mix(self.hash, bytes);
    }

    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    /// The last lines, oldest first.
    pub(crate) fn tail(&self) -> String {
        self.lines.iter().fold(String::new(), |mut text, line| {
            text.push_str(line);
            text.push('\n');
            text
        })
    }
}

/// Adds `bytes` to a 64-bit FNV-1a hash.
fn mix(hash: u64, bytes: &[u8]) -> u64 {
    let mix = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(FNV_PRIME);
    bytes.iter().fold(hash, mix)
}

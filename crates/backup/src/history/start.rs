//! The part of a journal that a server writes before it accepts clients.

use std::ops::Range;
use std::time::Instant;

/// What a server did before it accepted clients.
#[derive(Clone, Debug, Default)]
pub struct Start {
    /// The batches that each of the last starts has written, which include the import of definitions.
    pub(crate) batches: Vec<Range<u64>>,
    /// When the server started, if it is a cluster member with a new data directory.
    pub(crate) new_member_at: Option<Instant>,
}

impl Start {
    /// Whether one start has written all batches from `first` to `last`.
    pub(crate) fn has_written(&self, first: u64, last: u64) -> bool {
        self.batches
            .iter()
            .any(|range| range.contains(&first) && range.contains(&last))
    }
}

//! Tracks the publishing IDs of a named stream publisher whose messages were refused.
//!
//! Deduplication remembers only the last stored ID. If a publisher skips a refused message and
//! sends it later, it would look like a duplicate, and be confirmed although it was never stored.

use std::ops::{Range, RangeInclusive};

/// The most ranges of skipped IDs that are remembered. The oldest is forgotten first.
const SKIPPED_RANGES_MAX: usize = 64;

/// The IDs of a named publisher that were refused and have not been stored since.
#[derive(Debug, Default)]
pub(crate) struct RefusedIds {
    /// The refused IDs above the last stored ID, which the publisher can still send again.
    pending: Option<RangeInclusive<u64>>,
    /// The refused IDs below the last stored ID, which can no longer be stored.
    skipped: Vec<Range<u64>>,
}

impl RefusedIds {
    /// Records a refused ID, which must be above the last stored one.
    pub(crate) fn record_refused(&mut self, id: u64) {
        let (first, last) = self.pending.take().unwrap_or(id..=id).into_inner();
        self.pending = Some(first.min(id)..=last.max(id));
    }

    /// Records the new last stored ID.
    #[inline]
    pub(crate) fn record_stored(&mut self, id: u64) {
        if let Some(pending) = self.pending.take_if(|pending| *pending.start() <= id) {
            // Refused IDs above `id` can still be sent again. Those below it have now been skipped.
            let (first, last) = pending.into_inner();
            self.pending = (id < last).then(|| id + 1..=last);
            if first < id {
                if self.skipped.len() >= SKIPPED_RANGES_MAX {
                    self.skipped.remove(0);
                }
                self.skipped.push(first..id);
            }
        }
    }

    /// Whether an ID below the last stored one is known not to be stored.
    pub(crate) fn was_skipped(&self, id: u64) -> bool {
        self.skipped.iter().any(|range| range.contains(&id))
    }
}

//! The consistency check of a queue's message groups.

use std::collections::BTreeSet;

use menzil_model::Sequence;
use menzil_model::fact::Range;

use super::{MessageGroups, WAITING_MAX};

impl MessageGroups {
    /// Checks the state against the ordered ready entries and the unacknowledged ones; for tests.
    pub(crate) fn check_invariants(
        &self,
        ready: impl Iterator<Item = Sequence>,
        is_unacked: impl Fn(Sequence) -> bool,
        is_delayed: impl Fn(Sequence) -> bool,
    ) {
        let scanned = ready.take_while(|sequence| sequence.0 < self.scanned_below);
        let mut known: Vec<Sequence> = self
            .waiting
            .keys()
            .chain(&self.unscanned)
            .copied()
            .collect();
        known.sort_unstable();
        let mut ranges: Vec<&Range> = self
            .states
            .values()
            .flat_map(|state| &state.waiting_ranges)
            .collect();
        assert_eq!(ranges.len(), self.range_count);
        assert!(ranges.iter().all(|range| range.last.0 < self.scanned_below));
        ranges.sort_unstable_by_key(|range| range.first);

        let mut known = known.into_iter().peekable();
        let mut ranges = ranges.into_iter().peekable();
        for sequence in scanned {
            while ranges.next_if(|range| range.last < sequence).is_some() {}
            let is_in_range = ranges.peek().is_some_and(|range| range.first <= sequence);
            let is_known = known.next_if_eq(&sequence).is_some();
            assert!(is_known || is_in_range, "a ready entry is forgotten");
        }
        assert_eq!(known.next(), None, "an entry that waits is not ready");

        assert!(self.unacked.keys().all(|sequence| is_unacked(*sequence)));
        assert!(self.delayed.keys().all(|sequence| is_delayed(*sequence)));
        let delayed: usize = self.states.values().map(|state| state.delayed.len()).sum();
        assert_eq!(delayed, self.delayed.len());
        assert!(self.waiting.len() + self.unscanned.len() <= 2 * WAITING_MAX + self.states.len());
        let waiting: usize = self.states.values().map(|state| state.waiting.len()).sum();
        let unacked: u64 = self.states.values().map(|state| state.unacked).sum();
        assert_eq!(
            (waiting, unacked),
            (self.waiting.len(), self.unacked.len() as u64)
        );

        let assigned: usize = self.assigned.values().map(BTreeSet::len).sum();
        let candidates = self
            .states
            .values()
            .filter(|state| state.next_message.is_some());
        assert_eq!(candidates.count(), assigned + self.free.len());
    }
}

//! Tracks which recovered entries may have been delivered before a crash, so that they are marked
//! as redelivered.
//!
//! An entry's *sequence* is its position in the queue. It also encodes the entry's priority or, in
//! an MQTT session, its delivery flags.

use menzil_model::Sequence;

use super::QueueIndex;
use crate::queue::order::first_sequence_of_priority;

/// Entries that may have been delivered before a crash.
#[derive(Clone, Debug, Default)]
pub(super) struct DeliveredBeforeCrash {
    /// Entries at or above this sequence were not delivered before the crash, except MQTT messages
    /// that were sent on arrival.
    pub(super) below: u64,
    /// The flag bits in a sequence that mark an MQTT entry as sent on arrival. An entry below `end`
    /// with one of them was delivered.
    pub(super) sent_bits: u64,
    /// One past the last sequence at the time of recovery.
    pub(super) end: u64,
    /// For a priority queue, the end of the possibly delivered sequences of each priority.
    pub(super) priority_bounds: Option<Box<[u64]>>,
}

impl DeliveredBeforeCrash {
    #[inline]
    pub(super) fn was_delivered(&self, sequence: Sequence) -> bool {
        (sequence.0 < self.below && self.was_delivered_at_its_priority(sequence))
            || (sequence.0 & self.sent_bits != 0 && sequence.0 < self.end)
    }

    #[cold]
    fn was_delivered_at_its_priority(&self, sequence: Sequence) -> bool {
        let Some(classes) = &self.priority_bounds else {
            return true;
        };
        let at = classes.partition_point(|below| *below <= sequence.0);
        // The first bound above the sequence applies only if it belongs to the same priority.
        let below = classes.get(at).copied();
        below.is_some_and(|below| {
            first_sequence_of_priority(Sequence(below)) == first_sequence_of_priority(sequence)
        })
    }
}

impl QueueIndex {
    /// Records which entries may have been delivered before a crash. `below` has an exclusive upper
    /// bound for each priority, in ascending order. Entries before `end` also count if their
    /// sequence has one of the flags in `sent_bits`.
    pub(crate) fn set_delivered_before_crash(&mut self, below: Vec<u64>, sent_bits: u64, end: u64) {
        let last = below.last().copied().unwrap_or_default();
        // If the highest bound has no priority bits, that one bound covers all entries.
        let has_one_priority = first_sequence_of_priority(Sequence(last)) == 0;
        self.delivered_before_crash = DeliveredBeforeCrash {
            below: last,
            sent_bits,
            end,
            priority_bounds: (!has_one_priority).then(|| below.into()),
        };
        self.compact_requeued_entries();
    }
}

//! Settlements of durable entries that are applied but not yet in the journal. They need no sync of
//! their own, so they are batched. The batch is written before any other journal fact, so a
//! settlement never follows a later publish.
//!
//! The exception is a batch that holds only automatic acknowledgements: a later publish may be
//! written before it, unless that publish gets a confirm, which guarantees that earlier
//! acknowledgements are on disk. Without this exception, every message that goes straight to a
//! consumer would need a separate record for its settlement.
//!
//! A *settlement* removes a delivered entry from its queue, as an acknowledgement or a rejection
//! does. A *fact* is the content of a journal record.

use menzil_model::fact::{Range, Ranges, RemovalReason, Returned};
use menzil_model::{Fact, QueueId, Sequence};

use crate::api::Log;

/// Settlements and requeues that are not written to the journal yet.
#[derive(Debug, Default)]
pub(crate) struct SettleBatch {
    /// The journal index of the last record that this batch wrote.
    pub(crate) last_written_index: u64,
    groups: Vec<SettlementGroup>,
    /// Requeued entries, which are written to the journal before the settlements.
    requeued: Vec<(QueueId, Vec<Returned>)>,
    /// Entries that wait to be dead-lettered, in order.
    dead_letters: Vec<((QueueId, RemovalReason), Ranges)>,
    /// Whether the batch has a settlement or requeue that a client requested, and not only
    /// automatic acknowledgements.
    has_client_request: bool,
}

/// Entries of one queue that were settled for the same reason. They become one journal record.
#[derive(Debug)]
struct SettlementGroup {
    queue: QueueId,
    reason: RemovalReason,
    ranges: Ranges,
}

/// How many of the latest settlement groups are searched for one with the same queue and reason to
/// extend. A consumer that alternates between acknowledging and rejecting, on several queues, thus
/// still produces few journal records.
const GROUPS_SEARCHED_MAX: usize = 8;

/// The maximum number of sequence ranges in one journal record, which keeps the record small.
const RANGES_MAX: usize = 1024;

impl SettleBatch {
    /// Records that a client settled one entry.
    pub(crate) fn add(&mut self, queue: QueueId, sequence: Sequence, reason: RemovalReason) {
        self.has_client_request = true;
        self.add_settlement(queue, single_range(sequence), reason);
    }

    /// Records that a client settled all entries in a range.
    pub(crate) fn add_settled_range(
        &mut self,
        queue: QueueId,
        range: Range,
        reason: RemovalReason,
    ) {
        self.has_client_request = true;
        if let Some(last) = self.groups.last_mut()
            && last.queue == queue
            && last.reason == reason
            && try_append_range(&mut last.ranges, range)
        {
            return;
        }
        self.groups.push(SettlementGroup {
            queue,
            reason,
            ranges: Ranges::from_slice(&[range]),
        });
    }

    /// Records the automatic acknowledgement of a delivery to a `no-ack` consumer.
    pub(crate) fn add_auto_ack(&mut self, queue: QueueId, sequence: Sequence) {
        self.add_settlement(queue, single_range(sequence), RemovalReason::Acknowledged);
    }

    /// Records the acknowledgement of each entry in the range, by a client or automatically.
    pub(crate) fn add_acknowledged_run(
        &mut self,
        queue: QueueId,
        range: Range,
        is_automatic: bool,
    ) {
        self.has_client_request |= !is_automatic;
        self.add_settlement(queue, range, RemovalReason::Acknowledged);
    }

    pub(crate) fn add_requeued_entry(&mut self, queue: QueueId, requeue: Returned) {
        self.has_client_request = true;
        match self.requeued.last_mut() {
            Some((last, entries)) if *last == queue && entries.len() < RANGES_MAX => {
                entries.push(requeue);
            }
            _ => self.requeued.push((queue, vec![requeue])),
        }
    }

    /// Records that an entry waits to be dead-lettered, after those recorded earlier.
    pub(crate) fn add_dead_letter(
        &mut self,
        queue: QueueId,
        sequence: Sequence,
        reason: RemovalReason,
    ) {
        self.has_client_request = true;
        append_to_ranges_by_key(&mut self.dead_letters, (queue, reason), sequence);
    }

    fn add_settlement(&mut self, queue: QueueId, range: Range, reason: RemovalReason) {
        let first_recent = self.groups.len().saturating_sub(GROUPS_SEARCHED_MAX);
        let mut groups = self.groups.iter_mut().skip(first_recent);
        if let Some(group) = groups.find(|group| group.queue == queue && group.reason == reason)
            && try_append_range(&mut group.ranges, range)
        {
            return;
        }
        self.groups.push(SettlementGroup {
            queue,
            reason,
            ranges: Ranges::from_slice(&[range]),
        });
    }

    /// Writes the batch if it contains a change that a client requested.
    pub(crate) fn write_unless_only_auto_acks(&mut self, log: &mut dyn Log) {
        if self.has_client_request {
            self.write_to_journal(log);
        }
    }

    #[inline]
    pub(crate) fn write_to_journal(&mut self, log: &mut dyn Log) {
        let is_empty =
            self.groups.is_empty() && self.requeued.is_empty() && self.dead_letters.is_empty();
        if !is_empty {
            self.write_records(log);
        }
    }

    /// Appends the batch to the journal without requesting a sync. `Fact::Returned` records
    /// requeues, and `Fact::Dying` records entries that wait to be dead-lettered.
    fn write_records(&mut self, log: &mut dyn Log) {
        self.has_client_request = false;
        for (queue, entries) in self.requeued.drain(..) {
            self.last_written_index = log.append_lazy(&Fact::Returned { queue, entries });
        }
        for ((queue, reason), ranges) in self.dead_letters.drain(..) {
            self.last_written_index = log.append_lazy(&Fact::Dying {
                queue,
                why: reason,
                ranges,
            });
        }
        for SettlementGroup {
            queue,
            reason,
            ranges,
        } in self.groups.drain(..)
        {
            self.last_written_index = log.append_lazy(&Fact::Settled {
                queue,
                ranges,
                why: reason,
            });
        }
    }
}

/// Appends `sequence` to the last element of `keyed_ranges` if that has the key `key`, or else
/// starts a new element. This preserves insertion order.
pub(crate) fn append_to_ranges_by_key<T: PartialEq>(
    keyed_ranges: &mut Vec<(T, Ranges)>,
    key: T,
    sequence: Sequence,
) {
    if let Some((last_key, ranges)) = keyed_ranges.last_mut()
        && *last_key == key
        && try_append_sequence(ranges, sequence)
    {
        return;
    }
    keyed_ranges.push((key, Ranges::from_slice(&[single_range(sequence)])));
}

/// Appends `sequence` to ascending ranges. Returns false if it is out of order or the ranges are
/// full.
#[inline]
fn try_append_sequence(ranges: &mut Ranges, sequence: Sequence) -> bool {
    try_append_range(ranges, single_range(sequence))
}

/// Appends `range` to ascending ranges, and merges it with the last one if they are adjacent.
/// Returns false if it is out of order, or if the list is empty or full.
#[inline]
fn try_append_range(ranges: &mut Ranges, range: Range) -> bool {
    let is_full = ranges.len() >= RANGES_MAX;
    match ranges.last_mut() {
        Some(previous) if previous.last.0 + 1 == range.first.0 => {
            previous.last = range.last;
            true
        }
        Some(previous) if previous.last < range.first && !is_full => {
            ranges.push(range);
            true
        }
        _ => false,
    }
}

pub(crate) fn single_range(sequence: Sequence) -> Range {
    Range {
        first: sequence,
        last: sequence,
    }
}

/// Converts sequence numbers to ascending ranges.
pub(crate) fn sequences_to_ranges(mut sequences: Vec<Sequence>) -> Ranges {
    sequences.sort_unstable();
    let mut ranges = Ranges::new();
    for sequence in sequences {
        match ranges.last_mut() {
            Some(Range { last, .. }) if last.0 + 1 == sequence.0 => *last = sequence,
            _ => ranges.push(Range {
                first: sequence,
                last: sequence,
            }),
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_settles_become_one_range() {
        let mut settle_batch = SettleBatch::default();
        for sequence in [1, 2, 3, 7, 8, 5] {
            settle_batch.add(QueueId(1), Sequence(sequence), RemovalReason::Acknowledged);
        }
        let groups: Vec<Vec<(u64, u64)>> = settle_batch
            .groups
            .iter()
            .map(|group| group.ranges.iter().map(|r| (r.first.0, r.last.0)).collect())
            .collect();
        assert_eq!(groups, [vec![(1, 3), (7, 8)], vec![(5, 5)]]);
    }
}

//! The continuation token of an action on messages: a move, copy, replay or deletion.
//!
//! An action can take many requests. It works on a selection, which is the set of messages that its
//! first request fixed. Each response has a [`Position`] as `next`, which the client sends back as
//! `after`. Its text is a list of numbers, separated by hyphens:
//!
//! ```text
//! source, destination, after, end
//! initial_state (four numbers)
//! examined, unexamined, added.count, added.bytes
//! skipped, destroyed, destination_offset
//! whether the disk was full, the number of full targets
//! for each full target: its queue ID, the index of its error
//! for each of ready_ranges: its distance from the previous range, its length
//! ```
//! The client keeps all of the state, so the work continues after a restart and on the next leader.

use std::fmt;

use menzil_core::{DryRunTotals, FullTargets, QueueView};
use menzil_model::fact::Range;
use menzil_model::{QueueId, Sequence};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::inspection::moment::QueueVersion;
use menzil_node::inspection::selection::Selection;

use crate::http::prelude::*;

/// A position must fit in the body of a request, together with a list of message IDs.
const TEXT_BYTES_MAX: usize = 512 << 10;

/// The progress of an action, and the entries (messages in the source queue) that it began with.
pub(super) struct Position {
    pub(super) source: QueueId,
    /// The destination queue, or 0 for a replay or deletion.
    pub(super) destination: QueueId,
    /// The work continues after this entry.
    pub(super) after: Sequence,
    /// The arrival number or stream offset of the first message that is too new to be selected.
    pub(super) end: u64,
    /// Identifies the source queue and the state of its log when the action began.
    pub(super) initial_state: QueueVersion,
    /// How many messages the requests so far have examined.
    pub(super) examined: u64,
    /// The number of messages that were ready at the start and have not been examined yet.
    pub(super) unexamined: u64,
    /// What the action has added to its destination so far, or would have added in a dry run.
    pub(super) added: DryRunTotals,
    /// How many of the examined messages were skipped.
    pub(super) skipped: u64,
    /// The source's [`destroyed_count`] at the start, plus what this action has deleted.
    pub(super) destroyed: u64,
    /// The next offset of a destination stream when the last request ended.
    pub(super) destination_offset: u64,
    /// The queues, streams and sessions that were full earlier in a replay. They refuse all later
    /// messages of that replay.
    pub(super) full_targets: FullTargets,
    /// The ranges of the entries that were ready at the start, in ascending order.
    pub(super) ready_ranges: Arc<[Range]>,
}

impl Position {
    /// Returns the position of a selection that was just opened.
    pub(super) fn start(
        selection: &Selection,
        destination: QueueId,
        source: &QueueView,
    ) -> Result<Self, ApiError> {
        let start = Self {
            source: selection.cursor.queue,
            destination,
            after: selection.cursor.after,
            end: selection.end,
            initial_state: selection.start_version,
            examined: 0,
            unexamined: source.ready,
            skipped: 0,
            destroyed: destroyed_count(source),
            destination_offset: 0,
            full_targets: FullTargets::default(),
            added: DryRunTotals::default(),
            ready_ranges: selection.ready_ranges.clone().unwrap_or_default(),
        };
        if start.to_string().len() > TEXT_BYTES_MAX {
            return Err(ApiError::unavailable(
                "too many unacknowledged messages lie between the ready ones; try again when the \
                 consumers have acknowledged them, or stop the consumers",
            ));
        }
        Ok(start)
    }

    /// Returns an upper bound of the skipped messages that were destroyed rather than consumed.
    /// After a restart or a change of leader, the queue's counters cannot be compared with their
    /// values at the start, so every skipped message counts as destroyed.
    pub(super) fn destroyed_max(&self, shard: &ShardDriver, source: Option<&QueueView>) -> u64 {
        match source {
            Some(queue) if self.initial_state.has_same_driver(shard) => destroyed_count(queue)
                .checked_sub(self.destroyed)
                .map_or(self.skipped, |count| count.min(self.skipped)),
            Some(_) | None => self.skipped,
        }
    }

    /// Limits a selection of the source to the messages that are left.
    pub(super) fn restrict(&self, selection: &mut Selection) {
        selection.cursor.after = self.after;
        selection.end = selection.end.min(self.end);
        selection.start_version = self.initial_state;
        selection.ready_ranges = Some(Arc::clone(&self.ready_ranges));
    }

    /// Narrows the selection to the messages that a dry run has counted. The entries after
    /// `previous` and up to `self.after` are replaced by `counted`, and all others are kept.
    pub(super) fn restrict_to_counted(
        &mut self,
        previous: Sequence,
        counted: &[Range],
    ) -> Result<(), ApiError> {
        let later = self
            .ready_ranges
            .iter()
            .filter(|range| range.last > self.after)
            .map(|range| Range {
                first: range.first.max(Sequence(self.after.0 + 1)),
                last: range.last,
            });
        let ready = self
            .ready_through(previous)
            .chain(counted.iter().copied())
            .chain(later)
            .collect();
        self.ready_ranges = ready;
        if self.to_string().len() > TEXT_BYTES_MAX {
            return Err(ApiError::bad_request(
                "too many scattered messages have this delivery count; select at most 50,000 with `count`",
            ));
        }
        Ok(())
    }

    /// Returns the `ready_ranges`, cut off after the entry `last`.
    fn ready_through(&self, last: Sequence) -> impl Iterator<Item = Range> {
        self.ready_ranges
            .iter()
            .take_while(move |range| range.first <= last)
            .map(move |range| Range {
                first: range.first,
                last: range.last.min(last),
            })
    }

    /// Returns a position that starts again and selects only the messages examined so far. A client
    /// uses it to act on exactly what a dry run has counted.
    pub(super) fn restart_with_examined(&self) -> Self {
        Self {
            after: Sequence(0),
            examined: 0,
            unexamined: self.examined,
            added: DryRunTotals::default(),
            ready_ranges: self.ready_through(self.after).collect(),
            skipped: 0,
            full_targets: FullTargets::default(),
            ..*self
        }
    }

    pub(super) fn parse(text: &str) -> Result<Self, ApiError> {
        parse_numbers(text)
            .and_then(|numbers| Self::from_numbers(&numbers))
            .ok_or_else(|| {
                ApiError::bad_request(
                    "after: expected the `next` of an earlier response; omit it to start again",
                )
            })
    }

    fn from_numbers(numbers: &[u64]) -> Option<Self> {
        let (&[source, destination, after, end], rest) = numbers.split_first_chunk::<4>()?;
        let (initial_state, rest) = rest.split_first_chunk()?;
        let (&[examined, unexamined, count, bytes], rest) = rest.split_first_chunk::<4>()?;
        let (&[skipped, destroyed, offset, disk_full, target_count], rest) =
            rest.split_first_chunk::<5>()?;
        let target_count = usize::try_from(target_count).ok()?;
        let (targets, ranges) = rest.split_at_checked(target_count.checked_mul(2)?)?;

        // The client can send any number, and sums of these must not overflow.
        for total in [examined, unexamined, count, bytes, skipped, destroyed] {
            i64::try_from(total).ok()?;
        }

        Some(Self {
            source: QueueId(source),
            destination: QueueId(destination),
            after: Sequence(after),
            end,
            initial_state: QueueVersion::from_numbers(*initial_state),
            examined,
            unexamined,
            added: DryRunTotals { count, bytes },
            skipped,
            destroyed,
            destination_offset: offset,
            full_targets: decode_full_targets(targets, disk_full != 0)?,
            ready_ranges: decode_ranges(ranges)?,
        })
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.source.0, self.destination.0)?;
        write!(f, "-{}-{}-{}", self.after.0, self.end, self.initial_state)?;
        let DryRunTotals { count, bytes } = self.added;
        write!(f, "-{}-{}-{count}-{bytes}", self.examined, self.unexamined)?;
        write!(
            f,
            "-{}-{}-{}",
            self.skipped, self.destroyed, self.destination_offset
        )?;
        write!(
            f,
            "-{}-{}",
            u8::from(self.full_targets.is_disk_full),
            self.full_targets.queues.len()
        )?;
        for (target, error) in &self.full_targets.queues {
            let index = FullTargets::CAPACITY_ERRORS
                .iter()
                .position(|known| known == error);
            write!(f, "-{}-{}", target.0, index.unwrap_or_default())?;
        }
        let mut previous = 0;
        for Range { first, last } in self.ready_ranges.iter() {
            write!(f, "-{}-{}", first.0 - previous, last.0 - first.0)?;
            previous = last.0;
        }
        Ok(())
    }
}

/// Returns how many messages have left the queue without a consumer's acknowledgement or rejection.
pub(super) fn destroyed_count(queue: &QueueView) -> u64 {
    let counters = &queue.counters;
    counters.purged + counters.expired + counters.overflowed + counters.limited + counters.damaged
}

/// Decodes pairs of a queue ID and an index into [`FullTargets::CAPACITY_ERRORS`].
fn decode_full_targets(numbers: &[u64], is_disk_full: bool) -> Option<FullTargets> {
    let (pairs, _) = numbers.as_chunks::<2>();
    let queues = pairs.iter().map(|&[id, error_index]| {
        let error = FullTargets::CAPACITY_ERRORS.get(usize::try_from(error_index).ok()?)?;
        Some((QueueId(id), *error))
    });
    Some(FullTargets {
        queues: queues.collect::<Option<_>>()?,
        is_disk_full,
    })
}

fn decode_ranges(numbers: &[u64]) -> Option<Arc<[Range]>> {
    let (pairs, []) = numbers.as_chunks::<2>() else {
        return None;
    };
    // Each range is encoded as its distance from the previous range, and its length.
    let mut last = Sequence(0);
    let ranges = pairs.iter().map(|&[distance, length]| {
        let first = Sequence(last.0.checked_add(distance)?);
        last = Sequence(first.0.checked_add(length)?);
        Some(Range { first, last })
    });
    ranges.collect()
}

fn parse_numbers(text: &str) -> Option<Vec<u64>> {
    text.split('-').map(|number| number.parse().ok()).collect()
}

//! When the entries of a queue arrived, to the second (ADR 0038).
//!
//! Entries are numbered in arrival order by their *arrival counter*. A *mark* is a counter and a
//! second: the entries from that counter up to the next mark arrived in that second. Second 0 means
//! that the time is unknown, as it is for entries before the first mark. Marks are stored in
//! *blocks*, each mark as a *delta* from the one before it.
//!
//! ```text
//! block := counter second delta*                       all numbers are varints
//! delta := (2 * seconds)                               the counter advances by 1
//!        | (2 * seconds + 1) count                     the counter advances by count
//! ```
//!
//! Invariants: the counters of the marks never decrease, and the last mark is always kept.

use std::collections::{VecDeque, vec_deque};
use std::sync::Arc;

use menzil_model::wire::{Reader, Writer as _};

/// The most bytes of deltas in a block. A lookup decodes one block.
const BLOCK_BYTES: usize = 2048;

/// The most bytes of one delta.
const DELTA_BYTES_MAX: usize = 15;

/// The bit in the first number of a delta that says that a count follows.
const HAS_COUNT: u64 = 1;

/// A queue may have this many blocks, and one more for every [`ENTRIES_PER_BLOCK`] entries.
const BASE_BLOCKS_MAX: u64 = 512;
const ENTRIES_PER_BLOCK: u64 = 1024;

/// The marks of removed entries are dropped once for every so many new marks.
const MARKS_PER_TRIM: u8 = 16;

/// When an entry arrived in its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Arrival {
    /// The start of the second, in milliseconds since 1970 by the shard's clock.
    pub at: u64,
    /// If false, the entry may have arrived at any earlier time.
    pub is_exact: bool,
}

impl Arrival {
    /// Returns the entry's age in seconds.
    pub fn age_seconds(self, now: u64) -> u64 {
        now.saturating_sub(self.at) / 1000
    }

    /// Whether the entry may be older than [`Arrival::age_seconds`]. That includes an arrival in
    /// the future, which shows that the clock was set back.
    pub fn is_lower_bound(self, now: u64) -> bool {
        !self.is_exact || self.at > now + 1000
    }
}

/// The arrival times of one queue. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct ArrivalTimes {
    last: Mark,
    /// All marks, if there is more than one.
    history: Option<Arc<Marks>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Mark {
    counter: u64,
    second: u32,
}

#[derive(Clone, Debug)]
struct Marks {
    blocks: VecDeque<Block>,
    /// The number of marks that were added since a trim was last due.
    marks_since_trim: u8,
}

#[derive(Clone, Debug)]
struct Block {
    first: Mark,
    deltas: Vec<u8>,
}

impl ArrivalTimes {
    /// Creates the times of an empty queue whose next entry has this counter.
    pub(super) fn starting_at(counter: u64, second: u32) -> Self {
        Self {
            last: Mark { counter, second },
            history: None,
        }
    }

    /// The second of the last mark.
    pub(super) fn last_second(&self) -> u32 {
        self.last.second
    }

    /// Adds a mark. Returns whether it is time to drop the marks of removed entries.
    pub(super) fn push(&mut self, counter: u64, second: u32) -> bool {
        let previous = self.last;
        let counter = counter.max(previous.counter);
        self.last = Mark { counter, second };
        // Entries before the first mark have an unknown time anyway, so a single mark without a
        // time can be replaced.
        if self.history.is_none() && previous.second == 0 {
            return false;
        }

        let history = Arc::make_mut(self.history.get_or_insert_with(|| {
            Arc::new(Marks {
                blocks: [Block::new(previous)].into(),
                marks_since_trim: 0,
            })
        }));
        // A delta cannot be negative, so an earlier time starts a new block.
        if let Some(block) = history.blocks.back_mut()
            && block.deltas.len() + DELTA_BYTES_MAX <= BLOCK_BYTES
            && let Some(seconds) = second.checked_sub(previous.second)
        {
            block.push(seconds, counter - previous.counter);
        } else {
            history.blocks.push_back(Block::new(self.last));
        }

        history.marks_since_trim = (history.marks_since_trim + 1) % MARKS_PER_TRIM;
        history.marks_since_trim == 0
    }

    /// Returns when the entry with this arrival counter arrived. The entry must be in the queue.
    pub(crate) fn lookup(&self, counter: u64) -> Option<Arrival> {
        let mut exact_time = None;
        for mark in self
            .blocks_from(counter)
            .flat_map(Block::marks)
            .chain([self.last])
        {
            if mark.counter <= counter {
                exact_time = mark.time_ms();
            } else if exact_time.is_some() {
                break;
            } else if let Some(at) = mark.time_ms() {
                // The entry's own time is unknown, but it arrived before this mark.
                return Some(Arrival {
                    at,
                    is_exact: false,
                });
            }
        }
        exact_time.map(|at| Arrival { at, is_exact: true })
    }

    /// Iterates over the blocks, starting with the one that covers `counter`. Yields nothing if the
    /// last mark covers it.
    fn blocks_from(&self, counter: u64) -> vec_deque::Iter<'_, Block> {
        match &self.history {
            Some(history) if counter < self.last.counter => {
                let next = history
                    .blocks
                    .partition_point(|block| block.first.counter <= counter);
                history.blocks.range(next.saturating_sub(1)..)
            }
            _ => vec_deque::Iter::default(),
        }
    }

    /// Drops the marks that cover only entries before the counter `oldest`. If more blocks remain
    /// than a queue of `entries` entries may have, the oldest blocks are dropped too, and their
    /// entries lose their exact times.
    pub(super) fn trim(&mut self, oldest: u64, entries: u64) {
        if oldest >= self.last.counter {
            self.history = None;
        }
        let Some(history) = &mut self.history else {
            return;
        };
        let blocks = &mut Arc::make_mut(history).blocks;
        let blocks_max = BASE_BLOCKS_MAX + entries / ENTRIES_PER_BLOCK;
        while blocks
            .get(1)
            .is_some_and(|next| next.first.counter <= oldest)
            || blocks.len() as u64 > blocks_max
        {
            blocks.pop_front();
        }
        blocks.shrink_to(2 * blocks.len());
        if let Some(block) = blocks.front_mut() {
            block.trim(oldest);
        }
    }

    /// Keeps only the marks that the entries with these ascending counters need.
    pub(super) fn retain(&mut self, counters: &[u64]) {
        let Some(history) = self.history.take() else {
            return;
        };
        self.last = Mark::default();
        let mut marks = history.blocks.iter().flat_map(Block::marks).peekable();
        let mut rest = counters;
        // Entries without a time need the next mark that has one.
        let mut follows_unknown_time = true;
        while let Some(mark) = marks.next() {
            // The last mark is always kept.
            let mut is_needed = true;
            if let Some(next) = marks.peek() {
                let covered = rest
                    .iter()
                    .take_while(|counter| **counter < next.counter)
                    .count();
                rest = rest.get(covered..).unwrap_or_default();
                is_needed = covered > 0 || follows_unknown_time;
            }
            if is_needed {
                self.push(mark.counter, mark.second);
                follows_unknown_time = mark.second == 0;
            }
        }
    }

    /// Whether the marks take more than one block.
    #[inline]
    pub(super) fn has_multiple_blocks(&self) -> bool {
        self.history
            .as_ref()
            .is_some_and(|history| history.blocks.len() > 1)
    }

    /// Returns an upper bound on the allocated memory, and on the size in a checkpoint.
    pub(crate) fn size_bytes(&self) -> u64 {
        let Some(history) = &self.history else {
            return 0;
        };
        let blocks = &history.blocks;
        let last_bytes = blocks.back().map_or(0, |last| last.deltas.capacity());
        let full_bytes = blocks.len().saturating_sub(1) * BLOCK_BYTES;
        let list_bytes = size_of::<Marks>() + blocks.capacity() * size_of::<Block>();
        (list_bytes + full_bytes + last_bytes) as u64
    }

    /// Returns the encoded blocks, in order.
    pub(crate) fn encode(&self) -> Vec<Vec<u8>> {
        match &self.history {
            Some(history) => history.blocks.iter().map(Block::encode).collect(),
            None if self.last.second == 0 => Vec::new(),
            None => vec![Block::new(self.last).encode()],
        }
    }

    /// Adds the marks of an encoded block. Returns `None` if its first mark is malformed.
    pub(super) fn append_encoded_block(&mut self, block: &[u8]) -> Option<()> {
        let mut reader = Reader::new(block);
        let first = Mark {
            counter: reader.varint().ok()?,
            second: reader.varint().ok()?.try_into().ok()?,
        };
        for mark in std::iter::successors(Some(first), |mark| mark.read_next(&mut reader)) {
            self.push(mark.counter, mark.second);
        }
        Some(())
    }
}

impl Mark {
    /// Returns the start of the mark's second in milliseconds, or `None` if the time is unknown.
    fn time_ms(self) -> Option<u64> {
        (self.second != 0).then_some(u64::from(self.second) * 1000)
    }

    /// Decodes one delta and returns the mark that follows this one, or `None` at the end.
    #[inline]
    fn read_next(self, deltas: &mut Reader<'_>) -> Option<Self> {
        let seconds_and_flag = deltas.varint().ok()?;
        let count = if seconds_and_flag & HAS_COUNT == 0 {
            1
        } else {
            deltas.varint().ok()?
        };
        Some(Self {
            counter: self.counter.checked_add(count)?,
            second: self
                .second
                .checked_add((seconds_and_flag >> 1).try_into().ok()?)?,
        })
    }
}

impl Block {
    fn new(first: Mark) -> Self {
        Self {
            first,
            deltas: Vec::new(),
        }
    }

    /// Appends a mark that is `seconds` later, and `count` entries further, than the last one.
    fn push(&mut self, seconds: u32, count: u64) {
        let needed = self.deltas.len() + DELTA_BYTES_MAX;
        // A power of two, so that the capacity never exceeds the size of a block.
        self.deltas
            .reserve_exact(needed.next_power_of_two() - self.deltas.len());
        let seconds_and_flag = u64::from(seconds) << 1;
        if count == 1 {
            self.deltas.put_varint(seconds_and_flag);
        } else {
            self.deltas.put_varint(seconds_and_flag | HAS_COUNT);
            self.deltas.put_varint(count);
        }
    }

    fn marks(&self) -> impl Iterator<Item = Mark> {
        let mut deltas = Reader::new(&self.deltas);
        std::iter::successors(Some(self.first), move |mark| mark.read_next(&mut deltas))
    }

    /// Drops the marks before the one that covers the counter `oldest`.
    fn trim(&mut self, oldest: u64) {
        let mut deltas = Reader::new(&self.deltas);
        let mut dropped_bytes = 0;
        while let Some(next) = self.first.read_next(&mut deltas)
            && next.counter <= oldest
        {
            self.first = next;
            dropped_bytes = self.deltas.len() - deltas.rest().len();
        }
        self.deltas.drain(..dropped_bytes);
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_varint(self.first.counter);
        out.put_varint(self.first.second.into());
        out.extend_from_slice(&self.deltas);
        out
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    const START: u32 = 1_800_000_000;

    #[test]
    fn a_million_entries_take_less_than_a_mebibyte() {
        // The entries of each mark, and the longest time between two marks.
        for (count, gap_max) in [(1, 1), (1, 63), (2, 63), (1000, 3600)] {
            let mut arrivals = ArrivalTimes::default();
            let mut second = START;
            for nth in 0..1_000_000 / count {
                second += 1 + nth % gap_max;
                if arrivals.push(u64::from(1 + nth * count), second) {
                    arrivals.trim(1, u64::from(nth * count));
                }
            }
            assert!(
                arrivals.size_bytes() <= 1 << 20,
                "{}",
                arrivals.size_bytes()
            );
            let at = |second: u32| Some((u64::from(second) * 1000, true));
            let of = |counter| {
                arrivals
                    .lookup(counter)
                    .map(|arrival| (arrival.at, arrival.is_exact))
            };
            assert_eq!((of(1), of(1_000_000)), (at(START + 1), at(second)));
        }
    }

    #[test]
    fn over_the_limit_the_oldest_times_become_bounds() {
        let mut arrivals = ArrivalTimes::default();
        for nth in 0..1_000_000 {
            if arrivals.push(1 + 1000 * u64::from(nth), START + nth) {
                arrivals.trim(1, 5000);
            }
        }
        assert!(
            arrivals.size_bytes() < 1200 << 10,
            "{}",
            arrivals.size_bytes()
        );
        assert!(!arrivals.lookup(1).unwrap().is_exact);
        assert!(arrivals.lookup(900_000_000).unwrap().is_exact);
    }

    proptest! {
        /// Each step adds a mark, where a negative change of time stands for an unknown time or a
        /// clock that was set back. Its entries stay or leave.
        #[test]
        fn entries_keep_their_times(
            steps in prop::collection::vec((-2..200_i32, 0..300_u64, 0..8_u8), 1..1500),
        ) {
            let mut arrivals = ArrivalTimes::default();
            let mut model = BTreeMap::new();
            let mut counter = 1;
            let mut clock = START;
            for (change, count, action) in steps {
                clock = clock.saturating_add_signed(change);
                let second = if change == -2 { 0 } else { clock };
                arrivals.push(counter, second);
                if count > 0 && action % 2 == 0 {
                    model.extend([(counter, second), (counter + count - 1, second)]);
                }
                counter += count;
                if action == 1 {
                    model.pop_first();
                    arrivals.trim(model.keys().next().copied().unwrap_or(counter), 0);
                } else if action == 3 && count < 3 {
                    arrivals.retain(&model.keys().copied().collect::<Vec<_>>());
                }
            }
            arrivals.push(counter, clock);
            let mut copy = ArrivalTimes::default();
            for block in arrivals.encode() {
                copy.append_encoded_block(&block).unwrap();
            }
            for (counter, second) in model.into_iter().step_by(7) {
                let found = arrivals.lookup(counter).unwrap();
                prop_assert_eq!(copy.lookup(counter), Some(found));
                prop_assert_eq!(found.is_exact, second != 0);
                prop_assert!(second == 0 || found.at == u64::from(second) * 1000);
            }
        }
    }
}

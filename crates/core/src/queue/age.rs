//! Keeps a queue's arrival times, and finds out when its oldest entries arrived.
//!
//! Entries are numbered in arrival order by their *arrival counter*. Instead of a time for each
//! entry, the queue stores a *mark* for each second in which entries arrive, with the counter of
//! the first of them. Second 0 means that the time is unknown.

use std::panic::{RefUnwindSafe, UnwindSafe};

use super::arrivals::{Arrival, ArrivalTimes};
use super::index::OldestReadySearch;
use super::{Queue, QueueRole};

/// The maximum length of a queue that is scanned for unused marks between its entries. The scan
/// runs only if the marks take more than `SPARSE_BYTES_MIN` plus `SPARSE_BYTES_PER_ENTRY` for each
/// entry.
const SPARSE_ENTRIES_MAX: u64 = 4096;
const SPARSE_BYTES_MIN: u64 = 4096;
const SPARSE_BYTES_PER_ENTRY: u64 = 32;

/// When the oldest entries of a queue arrived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OldestArrivals {
    /// `None` if no entry is ready.
    pub ready: Option<Arrival>,
    /// `None` if no entry is unacknowledged. This includes entries that wait for a retry or to be
    /// dead-lettered.
    pub unacknowledged: Option<Arrival>,
}

/// A snapshot from which [`OldestArrivals`] is computed after the shard is unlocked.
#[derive(Clone, Debug)]
pub(crate) struct OldestEntries {
    arrivals: ArrivalTimes,
    ready: OldestReadySearch,
    /// The arrival counter of the oldest unsettled entry.
    unsettled: Option<u64>,
}

// The public types that contain a snapshot must be unwind safe. A snapshot is never changed, so a
// panic cannot leave it inconsistent.
impl UnwindSafe for OldestEntries {}
impl RefUnwindSafe for OldestEntries {}

impl OldestEntries {
    /// Looks up the arrival times of the oldest entries. This may read index pages from disk.
    pub(crate) fn arrival_times(&self) -> OldestArrivals {
        let arrival = |counter| self.arrivals.lookup(counter);
        OldestArrivals {
            ready: self.ready.arrival_counter().and_then(arrival),
            unacknowledged: self.unsettled.and_then(arrival),
        }
    }
}

impl Queue {
    /// Records the time of the next entries. Call it before `next_sequence` advances.
    #[inline]
    pub(crate) fn record_arrival(&mut self, second: u32) {
        if self.arrival_second != second {
            self.add_arrival_mark(second);
        }
    }

    #[cold]
    #[inline(never)]
    fn add_arrival_mark(&mut self, second: u32) {
        self.arrival_second = second;
        if !self.records_arrivals() {
            return;
        }
        if self.index.len() == 0 {
            // An empty queue needs no earlier marks.
            self.arrivals = ArrivalTimes::starting_at(self.next_sequence, second);
            return;
        }
        let is_trim_due = self.arrivals.push(self.next_sequence, second);
        if is_trim_due {
            self.drop_unused_marks();
        }
    }

    /// Whether the queue records arrival marks. The other kinds of queue keep times in their
    /// entries.
    fn records_arrivals(&self) -> bool {
        matches!(
            self.role,
            QueueRole::Classic | QueueRole::Session(_) | QueueRole::SharedSubscription(_)
        )
    }

    /// Frees the arrival times of a long backlog once it has been delivered or purged.
    #[inline]
    pub(crate) fn trim_arrival_times(&mut self) {
        if self.arrivals.has_multiple_blocks() && self.index.head().is_none() {
            self.drop_unused_marks();
        }
    }

    /// Drops the arrival marks that no entry needs any more.
    #[cold]
    fn drop_unused_marks(&mut self) {
        let order = self.order;
        let entries = self.index.len();
        let ready = self.index.search_oldest_ready(order).arrival_counter();
        let unsettled = self.index.oldest_unsettled_counter(order);
        let oldest = ready.into_iter().chain(unsettled).min();
        self.arrivals.trim(oldest.unwrap_or(u64::MAX), entries);

        if entries <= SPARSE_ENTRIES_MAX
            && self.arrivals.size_bytes() > SPARSE_BYTES_MIN + entries * SPARSE_BYTES_PER_ENTRY
        {
            let mut counters: Vec<_> = self
                .index
                .all_items()
                .map(|item| order.arrival_counter_of(item.sequence))
                .collect();
            counters.sort_unstable();
            self.arrivals.retain(&counters);
        }
    }

    /// Adds a mark after recovered entries whose arrival time is unknown. They arrived before that
    /// mark, which gives a lower bound for their age.
    pub(crate) fn record_recovered_arrivals(&mut self, second: u32) {
        if self.arrival_second == 0 && self.index.len() > 0 {
            self.record_arrival(second);
        }
    }

    /// Returns the arrival times for a checkpoint or a planned change of leader. The result is
    /// empty if the queue is empty.
    pub(crate) fn snapshot_arrivals(&self) -> ArrivalTimes {
        if self.index.len() == 0 {
            return ArrivalTimes::default();
        }
        self.arrivals.clone()
    }

    /// Restores the arrival marks in one of the blocks that [`ArrivalTimes::encode`] returned.
    pub(crate) fn restore_arrivals(&mut self, block: &[u8]) {
        self.arrivals.append_encoded_block(block);
        self.arrival_second = self.arrivals.last_second();
    }

    /// Replaces the arrival times with the blocks of [`ArrivalTimes::encode`].
    pub(crate) fn replace_arrivals(&mut self, blocks: &[impl AsRef<[u8]>]) {
        self.arrivals = ArrivalTimes::default();
        self.arrival_second = 0;
        for block in blocks {
            self.restore_arrivals(block.as_ref());
        }
    }

    /// Takes a snapshot for finding the oldest entries. Returns `None` if the queue is empty or
    /// records no arrival marks.
    pub(crate) fn oldest_entries(&self) -> Option<Box<OldestEntries>> {
        if !self.records_arrivals() || self.index.len() == 0 {
            return None;
        }
        Some(Box::new(OldestEntries {
            arrivals: self.arrivals.clone(),
            ready: self.index.search_oldest_ready(self.order),
            unsettled: self.index.oldest_unsettled_counter(self.order),
        }))
    }

    /// Checks the search for the oldest entries against all entries; for tests.
    pub(super) fn check_oldest_entries(&self) {
        let Some(oldest) = self.oldest_entries() else {
            return;
        };
        let counter = |item: super::QueueItem| self.order.arrival_counter_of(item.sequence);
        let ready = self.index.ready_items().map(counter);
        assert_eq!(oldest.ready.arrival_counter(), ready.min());
        let ready_count = usize::try_from(self.index.ready_count()).unwrap_or(usize::MAX);
        let unsettled = self.index.all_items().skip(ready_count).map(counter);
        assert_eq!(oldest.unsettled, unsettled.min());
        assert_eq!(self.arrival_second, self.arrivals.last_second());
    }
}

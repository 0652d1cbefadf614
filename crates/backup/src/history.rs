//! The descent of backups, by which a restore chooses among them.
//!
//! A *writer* is the backup of one data directory. A *history* is the writer of a single server,
//! or the writers of one cluster. Each state of a writer says in which journal batch a client last
//! wrote, and up to which batch it accounts for other writers. It *accounts for* a write if it
//! contains the write, or if an operator has given the write up.
//!
//! Invariants:
//! - Batch numbers are compared only within one writer, where they always increase.
//! - A part of the journal that could not be examined counts as a write.
//! - Times decide only about backups that have no descent or cannot be read, and between
//!   equivalent histories.

mod choice;
mod descent;
pub(crate) mod facts;
mod rollback;
mod start;
mod summary;
#[cfg(test)]
mod tests;

use crate::format::State;
pub(crate) use crate::format::history::{Account, History, Origin, Predecessor, Writes};
pub(crate) use choice::{Choice, choose, describe_conflict};
pub(crate) use descent::{Descent, HistoryFile};
pub use start::Start;
pub(crate) use summary::Summary;

impl History {
    /// Returns the history of a state, with all that was not examined counted as a write.
    pub(crate) fn of(state: &State) -> Self {
        let last_batch = state.mark.last_batch;
        let Some(mut history) = state.history.clone() else {
            return Self {
                origin: Origin::Unrecorded,
                writes: Writes {
                    last_batch: last_batch.max(1),
                    unrecorded_ms: state.time_ms,
                    ..Writes::default()
                },
                counted_batch: last_batch,
                ..Self::default()
            };
        };
        // A base can end after the log.
        if history.counted_batch < last_batch {
            history.assume_write(last_batch);
        }
        history
    }

    /// Records that the journal up to `batch` could not be examined.
    pub(crate) fn assume_write(&mut self, batch: u64) {
        self.writes.is_uncertain = true;
        self.writes.last_batch = self.writes.last_batch.max(batch);
        self.counted_batch = batch;
    }
}

impl Writes {
    pub(crate) fn add(&mut self, count: u64, batch: u64, time_ms: u64) {
        if self.count == 0 {
            self.first_ms = time_ms;
        }
        self.count += count;
        self.last_batch = batch;
        self.last_ms = time_ms;
    }

    /// Whether all of the writes were made while no descent was recorded.
    fn are_unrecorded(&self) -> bool {
        self.unrecorded_ms > 0 && self.count == 0 && !self.is_uncertain
    }
}

impl Account {
    fn merge(&mut self, other: &Self) {
        let both = self.writes.into_iter().chain(other.writes);
        self.writes = both.max_by_key(|writes| (writes.last_batch, writes.minor_batch));
        self.contained_batch = self.contained_batch.max(other.contained_batch);
        if other.accounted_batch >= self.accounted_batch {
            self.accounted_batch = other.accounted_batch;
            self.end_ms = other.end_ms;
        }
        self.is_rolled_back |= other.is_rolled_back;
        self.depth = self.depth.max(other.depth);
    }
}

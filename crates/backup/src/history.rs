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
mod start;
mod summary;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::format::State;
pub(crate) use choice::{Choice, choose, describe_conflict};
pub(crate) use descent::{Descent, HistoryFile};
pub use start::Start;
pub(crate) use summary::Summary;

/// A writer's descent, and what clients have written to it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct History {
    pub(crate) origin: Origin,
    pub(crate) predecessor: Option<Predecessor>,
    /// A number that exceeds the depth of every history in `others`.
    pub(crate) depth: u64,
    pub(crate) writes: Writes,
    /// The last batch that was examined for `writes`.
    pub(crate) counted_batch: u64,
    /// The ancestors and the writers that were given up, by ID.
    pub(crate) others: BTreeMap<String, Account>,
    /// The IDs of the latest clusters among the ancestors, newest first.
    pub(crate) clusters: Vec<String>,
    /// Whether an ancestor started empty beside other backups.
    pub(crate) has_empty_start: bool,
    /// An unreadable writer that ended by this time was replaced while it could still be read.
    pub(crate) replaced_until_ms: u64,
}

/// How a writer began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Origin {
    /// A new server with an empty store.
    New,
    /// A new server with a store that had other backups.
    Empty,
    /// A new member of a cluster.
    Join,
    Restore,
    Promotion,
    Copy,
    Repair,
    /// The directory has another encryption key or member ID.
    Reconfiguration,
    /// The store did not have the directory's backup.
    NewStore,
    /// Release 0.3.0 or `menzil backup` began the writer.
    Unrecorded,
    /// The directory had data before it had a backup.
    #[default]
    #[serde(other)]
    Existing,
}

/// The point at which a history branched off. Its batch is in [`History::others`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Predecessor {
    /// The ID of the single server's writer, or of the cluster.
    pub(crate) id: String,
    pub(crate) time_ms: u64,
}

/// What clients have written to one writer. See [`facts`] for what counts.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Writes {
    pub(crate) count: u64,
    /// Whether there may be more writes than `count`.
    pub(crate) is_uncertain: bool,
    /// The last batch that may have a write, or 0.
    pub(crate) last_batch: u64,
    /// The last batch with a minor change, such as an acknowledgement.
    pub(crate) minor_batch: u64,
    pub(crate) first_ms: u64,
    pub(crate) last_ms: u64,
    /// The time of the writer's last state that had no descent, or 0.
    pub(crate) unrecorded_ms: u64,
}

/// What a history has of one writer.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Account {
    /// The writes that the history may contain. `None` if it does not descend from the writer.
    pub(crate) writes: Option<Writes>,
    /// The history contains everything up to this batch.
    pub(crate) contained_batch: u64,
    /// Everything up to this batch is contained or was given up.
    pub(crate) accounted_batch: u64,
    /// The time in the key of the writer's last object. It shows whether a writer that cannot be
    /// read has continued.
    pub(crate) end_ms: u64,
    /// The accounts with the lowest depth are dropped first.
    pub(crate) depth: u64,
}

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
        self.depth = self.depth.max(other.depth);
    }
}

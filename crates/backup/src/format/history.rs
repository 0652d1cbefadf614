//! The part of a state that records its descent. [`crate::history`] explains the terms.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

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

/// What clients have written to one writer. See [`crate::history::facts`] for what counts.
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
    /// Whether an outdated copy or snapshot of the writer's directory was started.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_rolled_back: bool,
    /// The accounts with the lowest depth are dropped first.
    pub(crate) depth: u64,
}

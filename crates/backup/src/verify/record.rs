//! The file `backup-verified`, which keeps the results of the verification across restarts.
//!
//! Invariant: the progress of reading is stored together with the damage that it has found.

use serde::{Deserialize, Serialize};

use crate::names::{BaseName, LogPosition, parse_block_name};

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    /// The backup to which the other fields apply.
    pub(super) id: String,
    /// The store from which the objects were read back.
    pub(super) url: String,
    /// The number of the oldest base that has not expired.
    pub(super) oldest_base: u64,
    /// The number of the newest base that was uploaded, even if the store has lost it.
    pub(super) newest_base: u64,
    /// The position after the last log object that was uploaded.
    pub(super) log_end: LogPosition,
    /// The log at the last comparison. The sizes of its single objects are not stored.
    pub(super) log_total: LogTotal,
    pub(super) damage: Vec<Damage>,
    /// Whether the next base must reuse nothing of its predecessor.
    pub(super) needs_full_base: bool,
    /// Whether the store has refused an object, and so may refuse the blocks of the same age. The
    /// next base then reuses nothing, but is not due any earlier.
    pub(super) is_reuse_unsafe: bool,
    pub(super) read: ReadProgress,
}

/// The size of a range of the log.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct LogTotal {
    pub(super) start: LogPosition,
    pub(super) end: LogPosition,
    pub(super) bytes: u64,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct ReadProgress {
    /// The number of the newest base whose blocks have all been read.
    pub(super) base: u64,
    /// The name of the last block that was read. The blocks of later bases sort after it.
    pub(super) block: String,
    /// The position after the last log object that was read.
    pub(super) log: LogPosition,
    /// When the reading began.
    pub(super) began_ms: Option<u64>,
    /// When the first base was finished, which starts the period until everything is read again.
    pub(super) first_finished_ms: Option<u64>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Damage {
    pub(super) object: Object,
    pub(super) description: String,
    pub(super) found_ms: u64,
    /// Whether a listing lacked the object, so that its return ends the damage.
    pub(super) is_unlisted: bool,
    /// For a block, the number of the last base that uses it.
    pub(super) last_base: u64,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) enum Object {
    Manifest(BaseName),
    Block(String),
    Log(LogPosition),
}

impl Damage {
    /// Whether the object is the manifest or a block of `base`.
    pub(super) fn is_in(&self, base: &BaseName) -> bool {
        match &self.object {
            Object::Manifest(name) => name == base,
            Object::Block(name) => (first_base(name)..=self.last_base).contains(&base.number),
            Object::Log(_) => false,
        }
    }

    /// Whether a restore from `base`, or from a later one, needs the object.
    pub(super) fn is_needed_from(&self, base: &BaseName) -> bool {
        match &self.object {
            Object::Manifest(name) => name.number >= base.number,
            Object::Block(_) => self.last_base >= base.number,
            Object::Log(position) => *position >= base.log_start(),
        }
    }
}

/// Returns the number of the base that uploaded a block.
pub(super) fn first_base(block: &str) -> u64 {
    parse_block_name(block).map_or(0, |(base, _)| base)
}

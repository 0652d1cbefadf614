//! The record of uploads by which a rolled-back data directory is recognised.

use serde::{Deserialize, Serialize};

use crate::names::{BaseName, LogPosition};

/// The last uploads that a data directory has begun.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct BegunUploads {
    /// The position after the last log object.
    pub(crate) log_end: LogPosition,
    /// The number of the last base.
    pub(crate) base: u64,
    /// The last journal batch in these objects. That of a base is added after its upload.
    pub(crate) last_batch: u64,
    /// When the last of them was recorded.
    pub(crate) time_ms: u64,
}

impl BegunUploads {
    /// Whether a backup with these bases and this end of its log has no later object.
    pub(crate) fn covers(self, bases: &[BaseName], log_end: LogPosition) -> bool {
        log_end <= self.log_end && bases.last().is_none_or(|base| base.number <= self.base)
    }
}

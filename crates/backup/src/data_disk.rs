//! Keeps a backup directory on the data directory's file system from raising the disk alarm.
//!
//! A *reserve* above `disk_free_limit` is left to the server's data. The backup gives way in steps:
//!
//! | Space above the limit | The backup |
//! |---|---|
//! | Under 1.5 reserves | Takes a base and expires everything before it |
//! | Under 1 reserve | Pauses the log |
//! | Under half a reserve | Writes no base either |
//!
//! Bases continue for longer than the log, because only a new base lets the log expire.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use menzil_node::driver::Node;

use crate::error::Error;

const RESERVE_BYTES_MAX: u64 = 1 << 30;

#[derive(Clone)]
pub(crate) struct DataDisk {
    node: Arc<Node>,
    /// Half of what the file system can hold before the alarm, up to [`RESERVE_BYTES_MAX`].
    reserve_bytes: u64,
}

impl DataDisk {
    /// Returns `None` unless the backup has a `directory` on the file system of the node's data.
    pub(crate) fn shared_with(directory: Option<&Path>, node: &Arc<Node>) -> Option<Self> {
        let data_dir = &node.settings.data_dir;
        if directory?.metadata().ok()?.dev() != data_dir.metadata().ok()?.dev() {
            return None;
        }
        let disk = rustix::fs::statvfs(data_dir).ok()?;
        let total_bytes = disk.f_blocks.saturating_mul(disk.f_frsize);
        let usable_bytes = total_bytes.saturating_sub(node.alarms.usage().disk_free_limit);
        Some(Self {
            node: Arc::clone(node),
            reserve_bytes: (usable_bytes / 2).min(RESERVE_BYTES_MAX),
        })
    }

    /// Whether restore points must expire before the end of the retention period.
    pub(crate) fn is_short(&self) -> bool {
        spare_bytes(&self.node) <= self.reserve_bytes + self.reserve_bytes / 2
    }

    /// Whether a base should be taken so that this many bytes can expire.
    pub(crate) fn needs_base(&self, obsolete_bytes: u64) -> bool {
        obsolete_bytes > self.reserve_bytes / 8 && self.is_short()
    }

    pub(crate) fn pauses_log(&self) -> bool {
        spare_bytes(&self.node) <= self.reserve_bytes
    }

    /// Fails if a base may not write this many bytes.
    pub(crate) fn check_base_write(&self, bytes: u64) -> Result<(), Error> {
        if spare_bytes(&self.node) < self.reserve_bytes / 2 + bytes {
            return Err(Error::DataDiskShort);
        }
        Ok(())
    }
}

/// The disk space that is left before the disk alarm.
pub(crate) fn spare_bytes(node: &Node) -> u64 {
    let usage = node.alarms.usage();
    let free = node.journal.free_bytes().unwrap_or(usage.disk_free);
    free.saturating_sub(usage.disk_free_limit)
}

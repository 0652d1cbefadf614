//! The file that lists the blocked backlogs which a survey would not find after a restart (ADR 0022).
//!
//! The file is only a hint, so it is not synced. If it is lost or damaged, those backlogs are blocked
//! once they have grown again.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use menzil_base::log;
use menzil_core::IndirectCause;
use menzil_model::QueueId;
use serde::{Deserialize, Serialize};

use crate::driver::shard_driver::{InstanceId, ShardDriver};

const NAME: &str = "menzil.blocks";

/// The causes of each shard, by its number.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Causes(BTreeMap<u32, Vec<StoredCause>>);

#[derive(Clone, Copy, Serialize, Deserialize)]
struct StoredCause {
    queue: u64,
    message_count: u64,
    bytes: u64,
}

impl Causes {
    /// Blocks the thread.
    pub(super) fn read(data_dir: &Path) -> Self {
        let bytes = fs::read(data_dir.join(NAME)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    pub(super) fn of_shard(&self, shard: &ShardDriver) -> impl Iterator<Item = IndirectCause> {
        let stored = self.0.get(&shard.id.0).into_iter().flatten();
        stored.map(|cause| IndirectCause {
            queue: QueueId(cause.queue),
            message_count: cause.message_count,
            bytes: cause.bytes,
        })
    }
}

/// Keeps the file up to date. Its methods block the thread.
pub(super) struct CauseFile {
    path: PathBuf,
    causes: Causes,
    /// The backlogs that were last seen in each running shard. One that has just started has none,
    /// and its stored causes stay until that changes.
    seen: BTreeMap<InstanceId, Vec<QueueId>>,
    has_changed: bool,
}

impl CauseFile {
    pub(super) fn open(data_dir: &Path) -> Self {
        Self {
            path: data_dir.join(NAME),
            causes: Causes::read(data_dir),
            seen: BTreeMap::new(),
            has_changed: false,
        }
    }

    /// Records the result of a shard's review.
    pub(super) fn update(&mut self, shard: &ShardDriver, causes: &[IndirectCause]) {
        let queues: Vec<_> = causes.iter().map(|cause| cause.queue).collect();
        if self.seen.remove(&shard.instance_id()).unwrap_or_default() != queues {
            let stored = causes.iter().map(|cause| StoredCause {
                queue: cause.queue.0,
                message_count: cause.message_count,
                bytes: cause.bytes,
            });
            self.causes.0.insert(shard.id.0, stored.collect());
            self.has_changed = true;
        }
        if !queues.is_empty() {
            self.seen.insert(shard.instance_id(), queues);
        }
    }

    /// Forgets all causes, because no disk is near its limit.
    pub(super) fn clear(&mut self) {
        self.has_changed |= !self.causes.0.is_empty();
        self.causes.0.clear();
        self.seen.clear();
    }

    /// Writes the file if it has changed, or removes it if there are no causes.
    pub(super) fn save(&mut self) {
        if !std::mem::take(&mut self.has_changed) {
            return;
        }
        self.causes.0.retain(|_, causes| !causes.is_empty());
        let result = if self.causes.0.is_empty() {
            fs::remove_file(&self.path)
        } else {
            self.write()
        };
        if let Err(error) = result
            && error.kind() != io::ErrorKind::NotFound
        {
            log::warn(
                "cannot update the file of blocked backlogs; they may grow again after a restart",
                &[
                    ("path", &self.path.display().to_string()),
                    ("error", &error.to_string()),
                ],
            );
        }
    }

    fn write(&self) -> io::Result<()> {
        let bytes = serde_json::to_vec(&self.causes)?;
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&self.path)?;
        file.write_all(&bytes)
    }
}

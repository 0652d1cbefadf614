//! Checkpoints: the state of a shard after one of its records.
//!
//! A checkpoint takes two steps. [`Journal::freeze`] notes the shard's last record while the shard
//! is locked, and [`Journal::install_checkpoint`] stores the state later.
//!
//! The payload is opaque to the journal. Invariant: a checkpoint becomes current only after its
//! record is committed and its file and name are durable. Only then is the previous checkpoint
//! removed, and after that the segments that are no longer needed. Each checkpoint is written
//! twice, except on a full disk.
//!
//! The *inventory* lists the files that the data directory must have.

use std::fmt;
use std::io;
use std::sync::atomic::Ordering;

use menzil_model::{Map, ShardId};

use crate::append::space::Space;
use crate::disk::{Disk, is_disk_full};
use crate::error::StorageError;
use crate::format::checkpoint_file;
use crate::format::names::{FileName, write_atomic};
use crate::index::releases::ReferenceChange;
use crate::journal::preparer::directory_error;
use crate::journal::{Journal, lock_mutex, read_lock, write_lock};

/// The reason why a checkpoint was not installed. The previous checkpoint stays current.
#[derive(Debug)]
#[non_exhaustive]
pub enum CheckpointError {
    /// The last record that the checkpoint covers is not durable yet.
    NotCommitted {
        /// The index of the checkpoint.
        index: u64,
        /// The shard's last committed index.
        committed: u64,
    },
    /// A newer checkpoint already exists.
    Older {
        /// The index of the newer checkpoint.
        current: u64,
    },
    /// There is no space for the checkpoint, even in the files reserved for a full disk.
    Full,
    /// Writing the checkpoint failed.
    Io(io::Error),
    /// The journal has failed, before or during this call.
    Storage(StorageError),
}

impl fmt::Display for CheckpointError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotCommitted { index, committed } => {
                write!(
                    f,
                    "checkpoint at record {index} is ahead of the last commit ({committed})"
                )
            }
            Self::Older { current } => write!(f, "a checkpoint at record {current} already exists"),
            Self::Full => f.write_str("no space for a checkpoint"),
            Self::Io(error) => error.fmt(f),
            Self::Storage(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for CheckpointError {}

/// The point at which a checkpoint is taken: the shard's last record, and the files in which none
/// of the shard's records is referenced.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "a freeze without its checkpoint sets nothing free"]
pub struct Freeze {
    pub(crate) shard: ShardId,
    pub(crate) index: u64,
    pub(crate) unneeded_files: Vec<u64>,
}

impl Freeze {
    /// Returns the index of the last record that the checkpoint covers.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Whether installing the checkpoint would free a file.
    pub fn frees_files(&self) -> bool {
        !self.unneeded_files.is_empty()
    }
}

/// Returns `freeze` with another record index. Only the simulation uses this, to check that it
/// detects a checkpoint taken at the wrong record.
pub fn freeze_at(freeze: Freeze, index: u64) -> Freeze {
    Freeze { index, ..freeze }
}

impl<D: Disk> Journal<D> {
    /// Marks the point for a checkpoint. Call it with the shard locked, after all of its appends
    /// and releases, and pass the state of that moment to
    /// [`install_checkpoint`](Self::install_checkpoint).
    pub fn freeze(&self, shard: ShardId) -> Freeze {
        let index = self.appended(shard);
        self.apply_committed_reference_changes();
        // Until the caller has restored the reference counts, every file would appear unneeded.
        let unneeded_files = if self.are_references_restored.load(Ordering::Acquire) {
            read_lock(&self.locations).unneeded_files(shard, index)
        } else {
            Vec::new()
        };
        Freeze {
            shard,
            index,
            unneeded_files,
        }
    }

    /// Stores `payload` as the shard's state at the time of `freeze`, and frees the files that had
    /// no referenced records then. Neither this state nor a later one refers to a record in those
    /// files.
    pub fn install_checkpoint(
        &self,
        freeze: Freeze,
        payload: &[&[u8]],
    ) -> Result<(), CheckpointError> {
        let Freeze {
            shard,
            index,
            unneeded_files,
        } = freeze;
        match self.check_not_failed() {
            Ok(()) | Err(StorageError::Closed) => {}
            Err(error) => return Err(CheckpointError::Storage(error)),
        }

        let committed = self.committed(shard);
        if committed < index {
            return Err(CheckpointError::NotCommitted { index, committed });
        }
        let mut checkpoints = lock_mutex(&self.checkpoints);
        let current = checkpoints.get(&shard).copied();
        if let Some(current) = current
            && index < current
        {
            return Err(CheckpointError::Older { current });
        }

        self.store_checkpoint(shard, index, payload, current)?;
        checkpoints.insert(shard, index);
        drop(checkpoints);
        let bytes = payload.iter().map(|part| part.len() as u64).sum();
        self.counters.count_checkpoint(bytes);
        // The checkpoint may have used one of the files that reserve space for a full disk.
        self.schedule_reserve_file_check();
        self.wake_reclamation_thread();
        self.free_superseded_files(shard, index, &unneeded_files)
    }

    /// Frees the older checkpoints and the record files that the checkpoint at `index` supersedes.
    fn free_superseded_files(
        &self,
        shard: ShardId,
        index: u64,
        unneeded_files: &[u64],
    ) -> Result<(), CheckpointError> {
        let mut locations = write_lock(&self.locations);
        locations.mark_files_unneeded(shard, unneeded_files);
        if self.space() == Space::Full {
            locations.abort_blocking_backups();
        }

        let freed_files = locations.take_unneeded_files();
        drop(locations);
        self.remove_older_checkpoints(shard, index)
            .and_then(|()| self.recycle_files(freed_files))
            .map_err(|error| self.mark_failed(directory_error("recycling segments", error)))
            .map_err(CheckpointError::Storage)
    }

    /// Writes both copies of a checkpoint, and lists them in the inventory in place of older ones.
    /// `current` is the index of the shard's current checkpoint.
    fn store_checkpoint(
        &self,
        shard: ShardId,
        index: u64,
        payload: &[&[u8]],
        current: Option<u64>,
    ) -> Result<(), CheckpointError> {
        // Do not rewrite an identical checkpoint: on a full disk, that would use up reserved space
        // without freeing any.
        let is_new = current != Some(index) || !self.is_checkpoint_on_disk(shard, index, payload);
        if is_new {
            self.write_checkpoint(shard, index, payload)?;
        }

        let [first, copy] = FileName::checkpoint_files(shard, index);
        let mut has_copy =
            !is_new && matches!(checkpoint_file::read(&self.disk, copy), Ok(Some(_)));
        if !has_copy {
            has_copy = self
                .write_second_checkpoint_copy(copy, payload)
                .map_err(CheckpointError::Io)?;
        }

        self.update_file_inventory(|names| {
            names.retain(|name| !is_older_checkpoint(*name, shard, index));
            names.insert(first);
            if has_copy {
                names.insert(copy);
            }
        })
        .map_err(|error| self.mark_failed(directory_error("installing a checkpoint", error)))
        .map_err(CheckpointError::Storage)
    }

    /// Returns the total size of the files that the next checkpoints would free.
    pub fn unneeded_bytes(&self) -> u64 {
        if !self.are_references_restored.load(Ordering::Acquire) {
            return 0;
        }
        read_lock(&self.locations).unneeded_bytes(|shard| self.committed(shard))
    }

    /// Applies the queued reference count changes of committed records, so that the next checkpoint
    /// can free their files.
    fn apply_committed_reference_changes(&self) {
        let mut in_flight = lock_mutex(&self.in_flight_changes);
        let mut pending = lock_mutex(&self.pending);

        // Each committed index is read once. If it advanced between two changes of a record, the
        // later change would be applied before the earlier one.
        let mut committed_indexes: Map<ShardId, u64> = Map::default();
        let mut applicable = Vec::new();
        let mut keep_uncommitted = |changes: &[ReferenceChange]| {
            let mut deferred = Vec::new();
            for change in changes {
                let index = *committed_indexes
                    .entry(change.shard)
                    .or_insert_with(|| self.committed(change.shard));
                let (committed, uncommitted) = change.split_at_committed_index(index);
                applicable.extend(committed);
                deferred.extend(uncommitted);
            }
            deferred
        };
        *in_flight = keep_uncommitted(&in_flight);
        let deferred = keep_uncommitted(&pending.reference_changes.take_all());
        pending.reference_changes.put_back(deferred);
        drop(pending);
        self.apply_reference_changes(&applicable);
    }

    /// Whether an intact checkpoint with this index and payload exists. When space is short, any
    /// payload is accepted: checkpoints at one index differ only in state that is not journaled,
    /// which a crash may lose anyway.
    fn is_checkpoint_on_disk(&self, shard: ShardId, index: u64, payload: &[&[u8]]) -> bool {
        let Ok(Some(written)) =
            checkpoint_file::read(&self.disk, FileName::Checkpoint(shard, index))
        else {
            return false;
        };
        // Compare the stored payload with the parts, without concatenating them.
        let rest = payload
            .iter()
            .try_fold(written.as_slice(), |rest, part| rest.strip_prefix(*part));
        let is_identical = rest.is_some_and(<[u8]>::is_empty);
        let lacks_space = |free| free < written.len() as u64 + self.options.segment_bytes;
        is_identical || self.space() == Space::Full || self.free_bytes().is_some_and(lacks_space)
    }

    fn write_checkpoint(
        &self,
        shard: ShardId,
        index: u64,
        payload: &[&[u8]],
    ) -> Result<(), CheckpointError> {
        let name = FileName::Checkpoint(shard, index).to_string();
        let header = checkpoint_file::encode_header(shard, index, payload);
        let mut parts = vec![header.as_slice()];
        parts.extend_from_slice(payload);
        let written = match write_atomic(&self.disk, &name, &parts) {
            Err(error) if is_disk_full(&error) => {
                self.write_checkpoint_to_reserve_file(&name, &parts)
            }
            written => written,
        };
        written.map_err(|error| {
            if is_disk_full(&error) {
                CheckpointError::Full
            } else {
                CheckpointError::Io(error)
            }
        })
    }

    /// Writes the second copy of a checkpoint. Returns false if that would take space that the next
    /// checkpoints need; a later checkpoint tries again.
    pub(crate) fn write_second_checkpoint_copy(
        &self,
        name: FileName,
        payload: &[&[u8]],
    ) -> io::Result<bool> {
        let bytes: u64 = payload.iter().map(|part| part.len() as u64).sum();
        let required_bytes = bytes + self.checkpoint_reserved_bytes.load(Ordering::Relaxed);
        let lacks_space = self.space() == Space::Full
            && self.free_bytes().is_none_or(|free| free < required_bytes);
        if lacks_space {
            return Ok(false);
        }
        match checkpoint_file::write(&self.disk, name, payload) {
            Err(error) if is_disk_full(&error) => Ok(false),
            written => written.map(|()| true),
        }
    }

    pub(crate) fn remove_older_checkpoints(&self, shard: ShardId, index: u64) -> io::Result<()> {
        for name in self.disk.list()? {
            if is_older_checkpoint(FileName::parse(&name), shard, index) {
                self.recycle_checkpoint_file(&name)?;
            }
        }
        self.disk.sync_folder()
    }
}

/// Whether the file belongs to an earlier checkpoint of the shard.
fn is_older_checkpoint(name: FileName, shard: ShardId, index: u64) -> bool {
    name.checkpoint_position()
        .is_some_and(|(file_shard, file_index)| file_shard == shard && file_index < index)
}

#[cfg(test)]
mod tests {
    use menzil_model::{Class, RecordIndex};

    use super::*;
    use crate::disk::memory::MemoryDisk;
    use crate::options::Options;
    use crate::recovery::replay::NoReplay;

    const SHARD: ShardId = ShardId(1);

    #[test]
    fn a_release_does_not_overtake_a_retain_whose_commit_is_running() {
        let options = Options {
            segment_bytes: 64 << 10,
            checkpoint_reserve_bytes: 4096,
            ..Options::default()
        };
        let journal = Journal::open(MemoryDisk::new(1), options, &mut NoReplay).unwrap();
        journal.finish_restoring_references();
        journal.append(SHARD, Class::Message, 1, |bytes| bytes.extend(b"live"));
        journal.step().unwrap();

        journal.batch().retain_run(SHARD, 1, 1);
        for _ in 0..100 {
            journal.append(SHARD, Class::Message, 0, |bytes| bytes.extend([0; 1000]));
        }
        let (_, is_running) = journal.commit_one_batch().unwrap();
        assert!(is_running);
        journal.batch().release(SHARD, 1, 1);
        drop(journal.freeze(SHARD));
        journal.step().unwrap();

        let freeze = journal.freeze(SHARD);
        journal.install_checkpoint(freeze, &[b"state"]).unwrap();
        assert_eq!(journal.payload(SHARD, RecordIndex(1)).unwrap(), b"live");
        assert_eq!(journal.references(SHARD), [(1, 1)]);
    }
}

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
//! The checkpoints of several shards can be installed together. Each step is then done for all of
//! them before the next begins, so they share the syncs and the update of the inventory.
//!
//! The *inventory* lists the files that the data directory must have.

use std::fmt;
use std::io;
use std::sync::atomic::Ordering;

use menzil_model::{Map, ShardId};

use crate::append::space::Space;
use crate::disk::{Disk, is_disk_full};
use crate::error::StorageError;
use crate::format::checkpoint_file::{self, NamedPayload};
use crate::format::names::FileName;
use crate::index::releases::ReferenceChange;
use crate::journal::preparer::directory_error;
use crate::journal::{Journal, lock_mutex, read_lock, reserve, write_lock};
use crate::layout::PAGE;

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

/// A checkpoint that is being installed.
struct NewCheckpoint<'a> {
    freeze: Freeze,
    payload: Vec<&'a [u8]>,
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
        let payload = payload.to_vec();
        self.install_together(&[NewCheckpoint { freeze, payload }])
    }

    /// As [`install_checkpoint`](Self::install_checkpoint) for each freeze and payload, with shared
    /// syncs. Returns the result of each checkpoint. A crash may keep any of them.
    pub fn install_checkpoints(
        &self,
        checkpoints: &[(Freeze, Vec<u8>)],
    ) -> Vec<Result<(), CheckpointError>> {
        let batch: Vec<_> = checkpoints
            .iter()
            .map(|(freeze, payload)| NewCheckpoint {
                freeze: freeze.clone(),
                payload: vec![payload.as_slice()],
            })
            .collect();
        self.install_or_split(&batch)
    }

    /// Installs the batch, or else each of its halves, so that one failure does not affect the
    /// other shards. On a full disk, this writes one checkpoint at a time, and each can use the
    /// space that the previous one freed.
    fn install_or_split(&self, batch: &[NewCheckpoint<'_>]) -> Vec<Result<(), CheckpointError>> {
        if batch.is_empty() {
            return Vec::new();
        }
        match self.install_together(batch) {
            Ok(()) => batch.iter().map(|_| Ok(())).collect(),
            Err(error) if batch.len() == 1 => vec![Err(error)],
            Err(_) => batch
                .chunks(batch.len().div_ceil(2))
                .flat_map(|half| self.install_or_split(half))
                .collect(),
        }
    }

    fn install_together(&self, batch: &[NewCheckpoint<'_>]) -> Result<(), CheckpointError> {
        match self.check_not_failed() {
            Ok(()) | Err(StorageError::Closed) => {}
            Err(error) => return Err(CheckpointError::Storage(error)),
        }

        let mut checkpoints = lock_mutex(&self.checkpoints);
        let new_indexes = self.check_indexes(batch, &checkpoints)?;
        let files = self.write_missing_files(batch, &checkpoints)?;
        self.update_file_inventory(|names| {
            names.retain(|name| !is_older_checkpoint(*name, &new_indexes));
            names.extend(files);
        })
        .map_err(|error| self.mark_failed(directory_error("installing a checkpoint", error)))
        .map_err(CheckpointError::Storage)?;
        checkpoints.extend(new_indexes.clone());
        drop(checkpoints);

        for checkpoint in batch {
            self.counters
                .count_checkpoint(total_bytes(&checkpoint.payload));
        }
        // A checkpoint may have used one of the files that reserve space for a full disk.
        self.schedule_reserve_file_check();
        self.wake_reclamation_thread();
        self.free_superseded_files(batch, &new_indexes)
    }

    /// Checks that each checkpoint is committed, is not older than the current one, and is the only
    /// one of its shard. Returns their indexes.
    fn check_indexes(
        &self,
        batch: &[NewCheckpoint<'_>],
        current_indexes: &Map<ShardId, u64>,
    ) -> Result<Map<ShardId, u64>, CheckpointError> {
        let mut new_indexes = Map::default();
        for checkpoint in batch {
            let Freeze { shard, index, .. } = checkpoint.freeze;
            let committed = self.committed(shard);
            if committed < index {
                return Err(CheckpointError::NotCommitted { index, committed });
            }
            if let Some(&current) = current_indexes.get(&shard)
                && index < current
            {
                return Err(CheckpointError::Older { current });
            }
            if let Some(current) = new_indexes.insert(shard, index) {
                return Err(CheckpointError::Older { current });
            }
        }
        Ok(new_indexes)
    }

    /// Frees the older checkpoints and the record files that the batch supersedes.
    fn free_superseded_files(
        &self,
        batch: &[NewCheckpoint<'_>],
        new_indexes: &Map<ShardId, u64>,
    ) -> Result<(), CheckpointError> {
        let mut locations = write_lock(&self.locations);
        for NewCheckpoint { freeze, .. } in batch {
            locations.mark_files_unneeded(freeze.shard, &freeze.unneeded_files);
        }
        if self.space() == Space::Full {
            locations.abort_blocking_backups();
        }

        let freed_files = locations.take_unneeded_files();
        drop(locations);
        self.remove_older_checkpoints(new_indexes)
            .and_then(|()| self.recycle_files(freed_files))
            .map_err(|error| self.mark_failed(directory_error("recycling segments", error)))
            .map_err(CheckpointError::Storage)
    }

    /// Writes the first copies of the checkpoints, and then the second copies. Returns the names of
    /// all of their files that are durable.
    fn write_missing_files(
        &self,
        batch: &[NewCheckpoint<'_>],
        current_indexes: &Map<ShardId, u64>,
    ) -> Result<Vec<FileName>, CheckpointError> {
        let mut names = Vec::new();
        let mut first_copies = Vec::new();
        let mut second_copies = Vec::new();
        for NewCheckpoint { freeze, payload } in batch {
            let Freeze { shard, index, .. } = *freeze;
            let [first, second] = FileName::checkpoint_files(shard, index);
            // Do not rewrite an identical checkpoint: on a full disk, that would use up reserved
            // space without freeing any.
            let is_new = current_indexes.get(&shard) != Some(&index)
                || !self.is_checkpoint_on_disk(shard, index, payload);
            names.push(first);
            if is_new {
                first_copies.push((first, payload.as_slice()));
            }
            if !is_new && matches!(checkpoint_file::read(&self.disk, second), Ok(Some(_))) {
                names.push(second);
            } else {
                second_copies.push((second, payload.as_slice()));
            }
        }

        if second_copies.len() > 1 {
            // The new files may take the last free space, and listing them must not fail.
            reserve::ensure_inventory_room(self).map_err(write_error)?;
        }
        self.write_first_checkpoint_copies(&first_copies)
            .map_err(write_error)?;
        if self
            .write_second_checkpoint_copies(&second_copies)
            .map_err(write_error)?
        {
            names.extend(second_copies.iter().map(|(name, _)| *name));
        }
        Ok(names)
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

    /// Writes the first copies of checkpoints. Only a single checkpoint may use a reserve file,
    /// because the checkpoint that it replaces must become the next reserve file.
    fn write_first_checkpoint_copies(&self, files: &[NamedPayload<'_>]) -> io::Result<()> {
        let written = checkpoint_file::write_each(&self.disk, files);
        if written.as_ref().is_err_and(is_disk_full)
            && let [(name, payload)] = files
            && let Some((shard, index)) = name.checkpoint_position()
        {
            let header = checkpoint_file::encode_header(shard, index, payload);
            let mut parts = vec![header.as_slice()];
            parts.extend_from_slice(payload);
            return self.write_checkpoint_to_reserve_file(&name.to_string(), &parts);
        }
        written
    }

    /// Writes the second copies of checkpoints. Returns false if that would take space that the
    /// next checkpoints need; a later checkpoint tries again.
    pub(crate) fn write_second_checkpoint_copies(
        &self,
        files: &[NamedPayload<'_>],
    ) -> io::Result<bool> {
        let bytes: u64 = files
            .iter()
            .map(|(_, payload)| total_bytes(payload).next_multiple_of(PAGE))
            .sum();
        let required_bytes = bytes + self.checkpoint_reserved_bytes.load(Ordering::Relaxed);
        let lacks_space = self.space() == Space::Full
            && self.free_bytes().is_none_or(|free| free < required_bytes);
        if lacks_space {
            return Ok(false);
        }
        match checkpoint_file::write_each(&self.disk, files) {
            Err(error) if is_disk_full(&error) => Ok(false),
            written => written.map(|()| true),
        }
    }

    /// Removes the checkpoints of these shards that are older than the given indexes.
    pub(crate) fn remove_older_checkpoints(&self, indexes: &Map<ShardId, u64>) -> io::Result<()> {
        for name in self.disk.list()? {
            if is_older_checkpoint(FileName::parse(&name), indexes) {
                self.recycle_checkpoint_file(&name)?;
            }
        }
        self.disk.sync_folder()
    }
}

/// Whether the file belongs to a checkpoint of one of the shards, from before that shard's index.
fn is_older_checkpoint(name: FileName, indexes: &Map<ShardId, u64>) -> bool {
    name.checkpoint_position()
        .is_some_and(|(shard, index)| indexes.get(&shard).is_some_and(|newer| index < *newer))
}

fn total_bytes(payload: &[&[u8]]) -> u64 {
    payload.iter().map(|part| part.len() as u64).sum()
}

fn write_error(error: io::Error) -> CheckpointError {
    if is_disk_full(&error) {
        CheckpointError::Full
    } else {
        CheckpointError::Io(error)
    }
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

//! Journal operations for replicated shards: counting references after the commit, keeping the log
//! beyond its checkpoint, and importing records from another node.
//!
//! Invariant: these operations change references only for records on disk, and take effect
//! immediately.
//!
//! A record's *references* count its uses by the shard, such as the queues that hold a message. A
//! record with references is not freed.

use std::io;

use menzil_model::{Class, Map, Position, ShardId};

use crate::cold;
use crate::disk::Disk;
use crate::error::StorageError;
use crate::format::checkpoint_file;
use crate::format::names::FileName;
use crate::format::record::RecordHeader;
use crate::index::FileKind;
use crate::index::releases::{ReferenceChange, ReferenceDirection};
use crate::journal::checkpoint::Freeze;
use crate::journal::preparer::directory_error;
use crate::journal::{Journal, lock_mutex, read_lock, write_lock};
use crate::layout::{checksum, to_u32};

/// The disk space of a shard's records, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct ShardBytes {
    /// The size of the shard's records in files that are no longer written.
    pub stored: u64,
    /// The approximate size of the shard's records that have references.
    pub live: u64,
}

impl<D: Disk> Journal<D> {
    /// Returns the disk space of a shard's records. Takes time proportional to their number.
    #[doc(hidden)]
    pub fn shard_bytes(&self, shard: ShardId) -> ShardBytes {
        let (stored, live) = read_lock(&self.locations).stored_and_live_bytes(shard);
        ShardBytes { stored, live }
    }

    /// Adds references to consecutive records that already have some, or removes references if
    /// `change` is negative. Use [`Journal::restore_references`] for a record that has none.
    pub fn adjust(&self, shard: ShardId, first: u64, records: u64, change: i64) {
        self.apply_reference_changes(&[ReferenceChange {
            shard,
            first,
            records,
            count: u32::try_from(change.unsigned_abs()).unwrap_or(u32::MAX),
            direction: if change < 0 {
                ReferenceDirection::Decrement
            } else {
                ReferenceDirection::Increment
            },
        }]);
    }

    /// Replaces all references of a shard with those that `restore` adds through
    /// [`Journal::restore_references`]. Space reclamation is suspended meanwhile, and the caller
    /// must not start a checkpoint of the shard.
    pub fn recount<T>(&self, shard: ShardId, restore: impl FnOnce() -> T) -> T {
        let _suspension = self.reclamation.suspend();
        write_lock(&self.locations).clear_references(shard);
        let result = restore();
        write_lock(&self.locations).resolve_shard_duplicates(shard);
        result
    }

    /// Returns the index and reference count of each referenced record of the shard, in ascending
    /// order. This reads every count, so use it only for consistency checks.
    pub fn references(&self, shard: ShardId) -> Vec<(u64, u32)> {
        let mut counts = Vec::new();
        for entry in read_lock(&self.locations).file_entries() {
            if let Some(shard_records) = entry.contents.shards.get(&shard) {
                let records = shard_records
                    .record_indexes_and_ordinals(0, u64::MAX)
                    .map(|(index, ordinal)| (index, shard_records.references.count_of(ordinal)));
                counts.extend(records.filter(|(_, count)| *count > 0));
            }
        }
        counts.sort_unstable();
        counts
    }

    /// Keeps the shard's records from index `first` on in the log, even if checkpoints cover them.
    /// With 0, none of its records is moved or freed; `u64::MAX` removes the protection.
    pub fn keep_log(&self, shard: ShardId, first: u64) {
        write_lock(&self.locations).keep_records_from_index(shard, first);
    }

    /// As [`Journal::freeze`], for a checkpoint of the state after record `index` rather than the
    /// last record. The reference counts must be those of that state.
    pub fn freeze_after(&self, shard: ShardId, index: u64) -> Freeze {
        Freeze {
            shard,
            index,
            unneeded_files: read_lock(&self.locations).unneeded_files(shard, index),
        }
    }

    /// The index of the shard's current checkpoint.
    pub fn checkpoint_index(&self, shard: ShardId) -> Option<u64> {
        lock_mutex(&self.checkpoints).get(&shard).copied()
    }

    /// The index and payload of the shard's current checkpoint.
    pub fn read_checkpoint(&self, shard: ShardId) -> io::Result<Option<(u64, Vec<u8>)>> {
        let checkpoints = lock_mutex(&self.checkpoints);
        let Some(index) = checkpoints.get(&shard).copied() else {
            return Ok(None);
        };
        let payload = FileName::checkpoint_files(shard, index)
            .into_iter()
            .find_map(|name| checkpoint_file::read(&self.disk, name).ok()?);
        let damaged =
            || io::Error::other(format!("{} is damaged", FileName::Checkpoint(shard, index)));
        Ok(Some((index, payload.ok_or_else(damaged)?)))
    }

    /// Makes the log of an unused shard begin after `index`. Install a checkpoint at `index` before
    /// anything is appended or imported.
    pub fn begin_after(&self, shard: ShardId, index: u64) {
        debug_assert_eq!(self.appended(shard), 0, "the shard is unused");
        // Tell continuous backups that this shard's state cannot be rebuilt from the log.
        write_lock(&self.locations)
            .pins
            .imports
            .insert(shard, index);
        self.commit_progress.set_recovered_index(shard, index);
    }

    /// Stores records that the shard's checkpoint refers to in a new cold (compacted) file, with
    /// reference counts of zero. Their indexes must be ascending.
    pub fn import(&self, shard: ShardId, records: Vec<(u64, Vec<u8>)>) -> io::Result<()> {
        let uses_reserve = false;
        let mut file = cold::create_cold_file(&self.disk, self.next_file_id(), uses_reserve)?;
        let written = records.into_iter().try_for_each(|(index, payload)| {
            let header = RecordHeader {
                position: Position { shard, index },
                class: Class::Message,
                flags: 0,
                term: 0,
                length: to_u32(payload.len()),
                payload_crc: checksum(&payload),
            };
            file.push_record(&header, &payload)
        });
        let finished = written.and_then(|()| cold::finish_cold_file(&self.disk, &mut file));
        let (segment, contents) =
            finished.inspect_err(|_| cold::discard_cold_file(&self.disk, &file))?;
        if let Err(error) = self.add_to_file_inventory(FileName::Cold(segment.id)) {
            return Err(io::Error::other(
                self.mark_failed(directory_error("importing records", error)),
            ));
        }
        write_lock(&self.locations).add_file(segment, contents, FileKind::Cold);
        Ok(())
    }

    /// Removes the checkpoint of a shard that will never be written again, unless a file still has
    /// records of it. Returns whether the shard is gone. Do not install checkpoints meanwhile.
    pub fn remove_shard(&self, shard: ShardId) -> Result<bool, StorageError> {
        let mut checkpoints = lock_mutex(&self.checkpoints);
        if self.committed(shard) < self.appended(shard)
            || read_lock(&self.locations).has_shard_records(shard)
        {
            return Ok(false);
        }
        if let Some(index) = checkpoints.remove(&shard) {
            let files = FileName::checkpoint_files(shard, index);
            // Every checkpoint is older than index `u64::MAX`, so this removes all of them.
            self.update_file_inventory(|names| names.retain(|name| !files.contains(name)))
                .and_then(|()| self.remove_older_checkpoints(&Map::from_iter([(shard, u64::MAX)])))
                .map_err(|error| {
                    self.mark_failed(directory_error("removing a checkpoint", error))
                })?;
        }
        Ok(true)
    }
}

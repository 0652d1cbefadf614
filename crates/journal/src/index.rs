//! The location index: maps a record's position to a file and a byte range, and counts references.
//!
//! Records are written to log segments. A record is *live* while its reference count is above zero.
//! Compaction copies the live records of mostly unused files to a *cold file*, so that those files
//! can be freed. Until then, a record exists in several files.
//!
//! A *run* is the records of one shard in one file. A record's *index* is its number in its shard,
//! and its *ordinal* is its position in its run.
//!
//! Invariants: a shard's runs in different segments do not overlap, and a record's references are
//! counted in only one file.

pub(crate) mod contents;
mod counting;
pub(crate) mod pins;
pub(crate) mod references;
pub(crate) mod releases;
mod replica;
pub(crate) mod sidecar;

use std::collections::BTreeMap;
use std::ops::Range;

use menzil_model::{Map, Position, ShardId};

use crate::format::segment::Segment;
use crate::index::contents::{FileIndex, ShardRecords};
use crate::index::pins::BackupSegmentPins;

/// The locations and reference counts of all readable records.
#[derive(Debug)]
pub(crate) struct LocationIndex<F> {
    files: BTreeMap<u64, FileEntry<F>>,
    shards: Map<ShardId, ShardFiles>,
    pub(crate) pins: BackupSegmentPins,
    /// For each shard, the first index that [`Journal::keep_log`](crate::Journal::keep_log)
    /// protects.
    first_protected_indexes: Map<ShardId, u64>,
}

/// The files that have records of a shard.
#[derive(Debug, Default)]
struct ShardFiles {
    /// The numbers of the log segments, keyed by the shard's first record index in each.
    log: BTreeMap<u64, u64>,
    /// The numbers of the cold files, newest first.
    cold: Vec<u64>,
}

/// The role of a file of records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileKind {
    /// The segment that is being written.
    Open,
    /// A segment to which no more batches are written.
    Sealed,
    /// A cold file: records that compaction copied out of other files.
    Cold,
}

/// One file in the location index.
#[derive(Debug)]
pub(crate) struct FileEntry<F> {
    pub(crate) segment: Segment<F>,
    pub(crate) contents: FileIndex,
    pub(crate) kind: FileKind,
    /// Whether compaction is still moving reference counts from the old files to this one. If so,
    /// it must not be freed even if it has no references.
    is_compaction_target: bool,
}

/// The space usage of a segment or a cold file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentUse {
    /// Number in the file's name.
    pub segment: u64,
    /// Length of the file.
    pub length: u64,
    /// Bytes occupied by batches.
    pub used_bytes: u64,
    /// The number of records in the file.
    pub records: u64,
    /// The number of records that have references.
    pub live_records: u64,
    /// The approximate size of the records that have references, including headers.
    pub live_bytes: u64,
    /// Whether the file is complete, so that no more batches are written to it.
    pub sealed: bool,
    /// Whether this is a cold file rather than a log segment.
    pub cold: bool,
}

/// The location of a record.
#[derive(Debug)]
pub(crate) struct RecordLocation<F> {
    pub(crate) segment: Segment<F>,
    /// The byte range to read. It starts at or shortly before the record, and ends at a later
    /// record or the end of the data.
    pub(crate) extent: Range<u64>,
    /// The last record index known to start in `extent`. All records between the requested one and
    /// this one start there too.
    pub(crate) last_index: u64,
}

impl<F> Default for LocationIndex<F> {
    fn default() -> Self {
        Self {
            files: BTreeMap::new(),
            shards: Map::default(),
            pins: BackupSegmentPins::default(),
            first_protected_indexes: Map::default(),
        }
    }
}

impl<F> LocationIndex<F> {
    /// Adds a segment or cold file and its records to the index.
    pub(crate) fn add_file(&mut self, segment: Segment<F>, contents: FileIndex, kind: FileKind) {
        let id = segment.id;
        for (shard, run) in &contents.shards {
            self.shards
                .entry(*shard)
                .or_default()
                .add(id, run.first, kind);
        }

        let mut entry = FileEntry {
            segment,
            contents,
            kind,
            is_compaction_target: false,
        };
        if kind != FileKind::Open {
            entry
                .contents
                .shards
                .values_mut()
                .for_each(ShardRecords::finish_and_shrink);
        }
        self.files.insert(id, entry);
    }

    /// Adds the records of a batch that was committed to a segment. `previous_segment` holds the
    /// preceding batch.
    pub(crate) fn add_committed_batch<'a>(
        &mut self,
        segment: &Segment<F>,
        runs: impl Iterator<Item = (ShardId, &'a ShardRecords)>,
        batch_number: u64,
        previous_segment: u64,
        end_offset: u64,
    ) {
        let entry = self.files.entry(segment.id).or_insert_with(|| FileEntry {
            segment: segment.clone(),
            contents: FileIndex {
                first_batch: batch_number,
                previous_segment,
                ..FileIndex::default()
            },
            kind: FileKind::Open,
            is_compaction_target: false,
        });
        entry.contents.end_offset = end_offset;
        entry.contents.last_batch = batch_number;
        for (shard, batch) in runs {
            let run = entry.contents.shards.entry(shard).or_default();
            if run.is_empty() {
                let shard_files = self.shards.entry(shard).or_default();
                shard_files.add(segment.id, batch.first, FileKind::Open);
            }
            run.extend(batch);
        }
    }

    pub(crate) fn seal_segment(&mut self, segment: u64) {
        if let Some(entry) = self.files.get_mut(&segment) {
            entry.kind = FileKind::Sealed;
            entry
                .contents
                .shards
                .values_mut()
                .for_each(ShardRecords::finish_and_shrink);
        }
    }

    pub(crate) fn file_entry(&self, file: u64) -> Option<&FileEntry<F>> {
        self.files.get(&file)
    }

    /// The segment that is being written, unless it has no batch yet.
    pub(crate) fn active_segment_entry(&self) -> Option<&FileEntry<F>> {
        self.files
            .values()
            .rfind(|entry| entry.kind == FileKind::Open)
    }

    pub(crate) fn file_entries(&self) -> impl Iterator<Item = &FileEntry<F>> {
        self.files.values()
    }

    /// Returns the location of a record. Compaction may have left two identical copies;
    /// either may be returned.
    pub(crate) fn find_record(&self, position: Position) -> Option<RecordLocation<F>> {
        let shard_files = self.shards.get(&position.shard)?;
        shard_files
            .files_that_may_hold_record(position.index)
            .find_map(|file| self.files.get(&file)?.record_location(position))
    }

    /// Sets whether compaction is still moving reference counts from the old files to this one,
    /// which protects it from being freed.
    pub(crate) fn set_compaction_target(&mut self, file: u64, is_compaction_target: bool) {
        if let Some(entry) = self.files.get_mut(&file) {
            entry.is_compaction_target = is_compaction_target;
        }
    }

    /// Returns the files that a checkpoint of the shard at `index` would not need: none of the
    /// shard's records in them is referenced or comes after `index`.
    pub(crate) fn unneeded_files(&self, shard: ShardId, index: u64) -> Vec<u64> {
        let unneeded = |entry: &&FileEntry<F>| {
            let run = entry.contents.shards.get(&shard);
            entry.is_immutable()
                && run.is_some_and(|run| {
                    !run.is_unneeded && self.are_records_unneeded(shard, run, index)
                })
        };
        self.files
            .values()
            .filter(unneeded)
            .map(|entry| entry.segment.id)
            .collect()
    }

    fn are_records_unneeded(&self, shard: ShardId, run: &ShardRecords, index: u64) -> bool {
        run.references.live_record_count() == 0
            && run.last <= index
            && !self.must_keep_records(shard, run)
    }

    /// Records that the shard's checkpoint no longer needs these files.
    pub(crate) fn mark_files_unneeded(&mut self, shard: ShardId, files: &[u64]) {
        for file in files {
            if let Some(run) = self.shard_records_mut(*file, shard) {
                debug_assert!(
                    run.references.live_record_count() == 0,
                    "a freed run has no live records"
                );
                run.references.shrink_to_fit();
                run.is_unneeded = true;
            }
        }
    }

    /// Returns the total size of the files that checkpoints at these indexes would free.
    pub(crate) fn unneeded_bytes(&self, index: impl Fn(ShardId) -> u64) -> u64 {
        let is_unneeded = |entry: &&FileEntry<F>| {
            let is_run_unneeded = |(shard, run): (&ShardId, &ShardRecords)| {
                run.is_unneeded || self.are_records_unneeded(*shard, run, index(*shard))
            };
            entry.is_immutable() && entry.contents.shards.iter().all(is_run_unneeded)
        };
        self.files
            .values()
            .filter(is_unneeded)
            .map(|entry| entry.segment.length)
            .sum()
    }

    /// Aborts the backups that prevent an otherwise unneeded file from being freed.
    pub(crate) fn abort_blocking_backups(&mut self) {
        for entry in self
            .files
            .values()
            .filter(|entry| entry.is_unneeded_by_all_shards())
        {
            self.pins.revoke_pins_on_file(entry);
        }
    }

    /// Removes and returns the files that no shard's checkpoint and no running backup needs.
    pub(crate) fn take_unneeded_files(&mut self) -> Vec<FileEntry<F>> {
        let unneeded: Vec<_> = self
            .files
            .values()
            .filter(|entry| entry.is_unneeded_by_all_shards())
            .collect();
        self.pins.revoke_pins_above_limit(&unneeded);
        let removable: Vec<u64> = unneeded
            .iter()
            .filter(|entry| !self.pins.is_pinned(entry))
            .map(|entry| entry.segment.id)
            .collect();
        removable
            .into_iter()
            .filter_map(|id| self.remove(id))
            .collect()
    }

    pub(crate) fn file_usage(&self) -> Vec<SegmentUse> {
        self.files.values().map(FileEntry::space_usage).collect()
    }

    /// Returns the memory use of the index in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.files
            .values()
            .flat_map(|entry| entry.contents.shards.values())
            .map(|run| {
                let sparse_index_bytes =
                    run.sparse_index.capacity() * size_of::<contents::SparseIndexEntry>();
                (sparse_index_bytes + run.index_deltas.capacity()) as u64
                    + run.references.memory_bytes()
            })
            .sum()
    }

    fn remove(&mut self, file: u64) -> Option<FileEntry<F>> {
        let entry = self.files.remove(&file)?;
        for (shard, run) in &entry.contents.shards {
            if let Some(shard_files) = self.shards.get_mut(shard) {
                if entry.kind == FileKind::Cold {
                    shard_files.cold.retain(|cold| *cold != file);
                } else {
                    shard_files.log.remove(&run.first);
                }
            }
        }
        Some(entry)
    }

    fn is_cold_file(&self, file: u64) -> bool {
        let entry = self.files.get(&file);
        entry.is_some_and(|entry| entry.kind == FileKind::Cold)
    }

    fn shard_records(&self, file: u64, shard: ShardId) -> Option<&ShardRecords> {
        self.files.get(&file)?.contents.shards.get(&shard)
    }

    fn shard_records_mut(&mut self, file: u64, shard: ShardId) -> Option<&mut ShardRecords> {
        self.files.get_mut(&file)?.contents.shards.get_mut(&shard)
    }
}

impl ShardFiles {
    fn add(&mut self, file: u64, first: u64, kind: FileKind) {
        if kind == FileKind::Cold {
            let at = self.cold.partition_point(|other| *other > file);
            self.cold.insert(at, file);
        } else {
            self.log.insert(first, file);
        }
    }

    /// Returns the files that may contain the record.
    fn files_that_may_hold_record(&self, index: u64) -> impl Iterator<Item = u64> + '_ {
        let in_log = self.log.range(..=index).next_back().map(|(_, file)| *file);
        in_log.into_iter().chain(self.cold.iter().copied())
    }

    /// Returns the segments that may contain records from `first` to `last`, in log order.
    fn segments_in_range(&self, first: u64, last: u64) -> Vec<u64> {
        let before = self.log.range(..first).next_back();
        let within = self.log.range(first..=last);
        before
            .into_iter()
            .chain(within)
            .map(|(_, file)| *file)
            .collect()
    }
}

impl<F> FileEntry<F> {
    fn record_location(&self, position: Position) -> Option<RecordLocation<F>> {
        let run = self.contents.shards.get(&position.shard)?;
        let (extent, last) = run.byte_range_of(position.index, self.contents.end_offset)?;
        Some(RecordLocation {
            segment: self.segment.clone(),
            extent,
            last_index: last,
        })
    }

    /// Whether the file is no longer written and receives no references from other files, so that
    /// its unreferenced records stay unreferenced.
    fn is_immutable(&self) -> bool {
        self.kind != FileKind::Open && !self.is_compaction_target
    }

    fn is_unneeded_by_all_shards(&self) -> bool {
        self.is_immutable() && self.contents.shards.values().all(|run| run.is_unneeded)
    }

    pub(crate) fn space_usage(&self) -> SegmentUse {
        SegmentUse {
            segment: self.segment.id,
            length: self.segment.length,
            used_bytes: self.contents.end_offset,
            records: self.contents.record_count(),
            live_records: self.contents.live_record_count(),
            live_bytes: self.contents.live_bytes(),
            sealed: self.kind != FileKind::Open,
            cold: self.kind == FileKind::Cold,
        }
    }
}

#[cfg(test)]
mod tests;

//! The sparse index of one segment or cold (compacted) file: each shard's record locations and
//! reference counts.
//!
//! A *run* is the records of one shard in the file. A record's *index* is its number in its shard,
//! and its *ordinal* is its position in the run. To save memory, only some records have an *entry*
//! with their offset. An entry *covers* its own record and those up to the next entry.
//!
//! In a segment, the records that an entry covers have consecutive indexes. A cold file holds only
//! the records that compaction has copied, so it also stores the difference between successive
//! indexes, in one byte for each record.
//!
//! Invariant: the entries of a run ascend in index, offset and ordinal. Every record starts less
//! than [`INDEX_INTERVAL_BYTES_MAX`] bytes after the entry that covers it.

use std::collections::BTreeMap;
use std::ops::Range;

use menzil_model::{Position, ShardId};

use crate::index::references::ReferenceCounts;
use crate::layout::to_u32;

/// The index of the records in one file. All of it except the reference counts is saved in a
/// sidecar (index file).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FileIndex {
    /// The offset at which the last batch ends.
    pub(crate) end_offset: u64,
    /// The number of the file's first batch.
    pub(crate) first_batch: u64,
    /// The number of the file's last batch.
    pub(crate) last_batch: u64,
    /// The number of the segment that holds the batch written just before this file's first batch.
    pub(crate) previous_segment: u64,
    pub(crate) shards: BTreeMap<ShardId, ShardRecords>,
}

/// The locations and reference counts of one shard's records in one file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ShardRecords {
    /// The shard's first record index in this file.
    pub(crate) first: u64,
    /// The shard's last record index in this file. A repair may have dropped that record.
    pub(crate) last: u64,
    pub(crate) record_count: u32,
    pub(crate) sparse_index: Vec<SparseIndexEntry>,
    /// Only in a cold (compacted) file: each record's index minus the previous record's, or 0 for a
    /// record that has its own entry in the sparse index.
    pub(crate) index_deltas: Vec<u8>,
    pub(crate) references: ReferenceCounts,
    /// The approximate size of the referenced records, or `None` while the file is being written.
    /// It is maintained incrementally, because recounting is slow.
    pub(crate) sealed_live_bytes: Option<u64>,
    /// Whether the shard's current checkpoint needs none of these records, so they may be freed.
    pub(crate) is_unneeded: bool,
}

/// An entry of the sparse index: a record whose offset is known without scanning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SparseIndexEntry {
    pub(crate) index: u64,
    pub(crate) offset: u32,
    pub(crate) ordinal: u32,
    /// The total size of this record and the following ones, up to the next entry of the sparse
    /// index.
    pub(crate) bytes: u32,
}

impl FileIndex {
    /// Adds the next record of its shard, with a reference count of 0.
    pub(crate) fn push(&mut self, position: Position, offset: u32, size: u64) {
        let run = self.shards.entry(position.shard).or_default();
        run.push(position.index, offset, size, 0);
    }

    /// Adds `count` indexes whose records a repair dropped.
    pub(crate) fn push_lost_record_placeholder(&mut self, position: Position, count: u64) {
        let run = self.shards.entry(position.shard).or_default();
        if run.is_empty() {
            run.first = position.index;
        }
        run.last = position.index.saturating_add(count).saturating_sub(1);
    }

    pub(crate) fn record_count(&self) -> u64 {
        self.shards
            .values()
            .map(|run| u64::from(run.record_count))
            .sum()
    }

    pub(crate) fn live_record_count(&self) -> u64 {
        self.shards
            .values()
            .map(|run| run.references.live_record_count())
            .sum()
    }

    pub(crate) fn record_bytes(&self) -> u64 {
        self.shards
            .values()
            .flat_map(|run| &run.sparse_index)
            .map(|entry| u64::from(entry.bytes))
            .sum()
    }

    /// Returns the approximate size of the referenced records. Records between two entries of the
    /// sparse index are assumed to be of equal size.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.shards.values().map(ShardRecords::live_bytes).sum()
    }
}

impl ShardRecords {
    /// Whether there are no records, not even placeholders for records that a repair dropped.
    pub(crate) fn is_empty(&self) -> bool {
        // Record indexes start at 1.
        self.last == 0
    }

    /// Whether the records are in a log segment rather than a cold file.
    fn is_in_segment(&self) -> bool {
        self.index_deltas.is_empty()
    }

    /// Whether a repair dropped any of the shard's records from this segment. Always false for a
    /// cold (compacted) file.
    pub(crate) fn has_dropped_records(&self) -> bool {
        let indexes = self.last.saturating_sub(self.first).saturating_add(1);
        self.is_in_segment() && !self.is_empty() && u64::from(self.record_count) != indexes
    }

    /// Adds the shard's next record in a log segment.
    #[inline]
    pub(crate) fn push(&mut self, index: u64, offset: u32, size: u64, references: u32) {
        if self.is_empty() {
            self.first = index;
        }
        let size = u32::try_from(size).unwrap_or(u32::MAX);
        match self.sparse_index.last_mut() {
            Some(entry)
                if entry.can_include_next_record(index, self.record_count, offset, size) =>
            {
                entry.bytes = entry.bytes.saturating_add(size);
            }
            _ => self.sparse_index.push(SparseIndexEntry {
                index,
                offset,
                ordinal: self.record_count,
                bytes: size,
            }),
        }
        self.last = index;
        self.record_count += 1;
        self.references.push(references);
    }

    /// Adds the shard's next record in a cold (compacted) file. Its index must be higher than the
    /// previous one, but need not be consecutive.
    pub(crate) fn push_nonconsecutive_record(
        &mut self,
        index: u64,
        offset: u32,
        size: u64,
        references: u32,
    ) {
        if self.is_empty() {
            self.first = index;
        }
        let size = u32::try_from(size).unwrap_or(u32::MAX);
        let delta = u8::try_from(index.saturating_sub(self.last)).ok();
        match (self.sparse_index.last_mut(), delta) {
            (Some(entry), Some(delta))
                if entry.can_include_record(self.record_count, offset, size) =>
            {
                entry.bytes = entry.bytes.saturating_add(size);
                self.index_deltas.push(delta);
            }
            _ => {
                self.sparse_index.push(SparseIndexEntry {
                    index,
                    offset,
                    ordinal: self.record_count,
                    bytes: size,
                });
                self.index_deltas.push(0);
            }
        }

        self.last = index;
        self.record_count += 1;
        self.references.push(references);
    }

    /// Appends the records of the next batch. Each entry of the batch is merged into the preceding
    /// entry if the preceding entry can also cover those records, so that small batches do not
    /// enlarge the index.
    pub(crate) fn extend(&mut self, batch: &Self) {
        if self.is_empty() {
            self.first = batch.first;
        }
        let mut next_index = self.last + 1;
        for entry in &batch.sparse_index {
            let ordinal = self.record_count + entry.ordinal;
            match self.sparse_index.last_mut() {
                Some(last)
                    if entry.index == next_index
                        && last.can_include_next_record(
                            entry.index,
                            ordinal,
                            entry.offset,
                            entry.bytes,
                        ) =>
                {
                    last.bytes = last.bytes.saturating_add(entry.bytes);
                }
                _ => self
                    .sparse_index
                    .push(SparseIndexEntry { ordinal, ..*entry }),
            }
            next_index = entry.index + u64::from(batch.entry_record_count(entry));
        }

        self.last = batch.last;
        self.record_count += batch.record_count;
        self.references.extend(&batch.references);
    }

    /// Removes all records, and keeps the allocations of the sparse index and reference counts.
    pub(crate) fn clear(&mut self) {
        let Self {
            sparse_index: mut entries,
            mut references,
            ..
        } = std::mem::take(self);
        entries.clear();
        references.clear();
        self.sparse_index = entries;
        self.references = references;
    }

    pub(crate) fn clear_references(&mut self) {
        self.references.reset_counts();
        if let Some(bytes) = &mut self.sealed_live_bytes {
            *bytes = 0;
        }
    }

    /// Records that no more records will be added, and releases unused memory.
    pub(crate) fn finish_and_shrink(&mut self) {
        self.sealed_live_bytes = Some(self.count_live_bytes());
        self.sparse_index.shrink_to_fit();
        self.index_deltas.shrink_to_fit();
        self.references.shrink_to_fit();
    }

    /// Returns the record's ordinal among the shard's records in this file, or `None` if it is
    /// absent.
    pub(crate) fn ordinal_in_file(&self, index: u64) -> Option<u32> {
        let slot = self.slot_at_or_before(index)?;
        let entry = self.sparse_index.get(slot)?;
        let end = self.end_ordinal_of_entry(slot);
        if self.is_in_segment() {
            let ordinal = u64::from(entry.ordinal) + (index - entry.index);
            return u32::try_from(ordinal).ok().filter(|ordinal| *ordinal < end);
        }
        let deltas = self
            .index_deltas
            .get(entry.ordinal as usize + 1..end as usize)?;
        let mut ordinal = entry.ordinal;
        let mut current = entry.index;
        for delta in deltas {
            if current >= index {
                break;
            }
            current += u64::from(*delta);
            ordinal += 1;
        }
        (current == index).then_some(ordinal)
    }

    /// Returns the byte range of the file that contains the record, and the index of the last
    /// record known to be in that range. `end` is the offset at which the file's data ends.
    pub(crate) fn byte_range_of(&self, index: u64, end: u64) -> Option<(Range<u64>, u64)> {
        let ordinal = self.ordinal_in_file(index)?;
        let slot = self.slot_at_or_before(index)?;
        let next = self.sparse_index.get(slot + 1);
        let end = next.map_or(end, |next| u64::from(next.offset));
        let last = if self.is_in_segment() {
            index + u64::from(self.end_ordinal_of_entry(slot) - ordinal - 1)
        } else {
            index
        };
        Some((u64::from(self.sparse_index.get(slot)?.offset)..end, last))
    }

    /// Iterates over the journal index and the ordinal in this file of each record from `first` to
    /// `last`.
    pub(crate) fn record_indexes_and_ordinals(
        &self,
        first: u64,
        last: u64,
    ) -> impl Iterator<Item = (u64, u32)> + '_ {
        let from = self.slot_at_or_before(first).unwrap_or(0);
        let entries = self.sparse_index.get(from..).unwrap_or_default();
        (from..)
            .zip(entries)
            .take_while(move |(_, entry)| entry.index <= last)
            .flat_map(move |(slot, entry)| self.records_of_entry(slot, entry))
            .filter(move |(index, _)| (first..=last).contains(index))
    }

    /// Iterates over the index and ordinal of each record that `entry` covers. `slot` is its
    /// position in the sparse index.
    fn records_of_entry(
        &self,
        slot: usize,
        entry: &SparseIndexEntry,
    ) -> impl Iterator<Item = (u64, u32)> {
        let mut index = entry.index;
        (entry.ordinal..self.end_ordinal_of_entry(slot)).map(move |ordinal| {
            if ordinal > entry.ordinal {
                // A log segment stores no deltas, because its indexes are consecutive.
                let delta = self
                    .index_deltas
                    .get(ordinal as usize)
                    .copied()
                    .unwrap_or(1);
                index += u64::from(delta);
            }
            (index, ordinal)
        })
    }

    /// Removes `count` references from each record from `first` to `last`. If a record has fewer,
    /// calls `on_unapplied` with its index and the number not removed.
    pub(crate) fn release_references(
        &mut self,
        first: u64,
        last: u64,
        count: u32,
        on_unapplied: &mut dyn FnMut(u64, u32),
    ) {
        let mut released_bytes = 0;
        self.for_each_record_index(first, last, |references, index, ordinal, average_bytes| {
            let removed = ordinal.map_or(0, |ordinal| references.subtract(ordinal, count));
            if removed < count {
                on_unapplied(index, count - removed);
            }
            if removed > 0 && ordinal.is_some_and(|ordinal| references.count_of(ordinal) == 0) {
                released_bytes += average_bytes;
            }
        });
        if let Some(bytes) = &mut self.sealed_live_bytes {
            *bytes = bytes.saturating_sub(released_bytes);
        }
    }

    /// Adds `count` references to each record from `first` to `last` that already has some, and
    /// calls `on_unapplied` for the other indexes.
    pub(crate) fn add_references_if_live(
        &mut self,
        first: u64,
        last: u64,
        count: u32,
        on_unapplied: &mut dyn FnMut(u64, u32),
    ) {
        let records = self.record_count;
        self.for_each_record_index(first, last, |references, index, ordinal, _| {
            match ordinal.filter(|ordinal| references.count_of(*ordinal) > 0) {
                Some(ordinal) => references.add(ordinal, count, records),
                None => on_unapplied(index, count),
            }
        });
    }

    /// Removes up to `count` references from one record. Returns the number removed.
    pub(crate) fn remove_record_references(&mut self, index: u64, ordinal: u32, count: u32) -> u32 {
        let removed = self.references.subtract(ordinal, count);
        if removed > 0 && self.references.count_of(ordinal) == 0 {
            let average_bytes =
                self.average_record_bytes(self.slot_at_or_before(index).unwrap_or(0));
            if let Some(bytes) = &mut self.sealed_live_bytes {
                *bytes = bytes.saturating_sub(average_bytes);
            }
        }
        removed
    }

    /// Adds `count` references to one record.
    pub(crate) fn add_record_references(&mut self, index: u64, ordinal: u32, count: u32) {
        if self.references.count_of(ordinal) == 0 {
            let average_bytes =
                self.average_record_bytes(self.slot_at_or_before(index).unwrap_or(0));
            if let Some(bytes) = &mut self.sealed_live_bytes {
                *bytes += average_bytes;
            }
        }
        self.references.add(ordinal, count, self.record_count);
    }

    /// Adds references to the records from `first` to `last` in a segment. Returns the number of
    /// records found, and calls `on_unapplied` for the other indexes.
    pub(crate) fn add_segment_references(
        &mut self,
        first: u64,
        last: u64,
        count: u32,
        on_unapplied: &mut dyn FnMut(u64),
    ) -> u64 {
        let mut found = 0;
        let mut added_bytes = 0;
        let records = self.record_count;
        self.for_each_record_index(first, last, |references, index, ordinal, average_bytes| {
            let Some(ordinal) = ordinal else {
                on_unapplied(index);
                return;
            };
            if references.count_of(ordinal) == 0 {
                added_bytes += average_bytes;
            }
            references.add(ordinal, count, records);
            found += 1;
        });
        if let Some(bytes) = &mut self.sealed_live_bytes {
            *bytes += added_bytes;
        }
        found
    }

    /// As [`add_segment_references`](Self::add_segment_references), for a cold (compacted) file,
    /// which may hold only a few of the records in the range.
    pub(crate) fn add_compacted_file_references(
        &mut self,
        first: u64,
        last: u64,
        count: u32,
        is_excluded: &dyn Fn(u64) -> bool,
    ) -> u64 {
        let mut found = 0;
        let ordinals: Vec<(u64, u32)> = self.record_indexes_and_ordinals(first, last).collect();
        for (index, ordinal) in ordinals
            .into_iter()
            .filter(|(index, _)| !is_excluded(*index))
        {
            self.add_record_references(index, ordinal, count);
            found += 1;
        }
        found
    }

    /// Calls `visit` for every index from `first` to `last`, with the ordinal in this file and
    /// approximate size of its record, if there is one.
    fn for_each_record_index(
        &mut self,
        first: u64,
        last: u64,
        mut visit: impl FnMut(&mut ReferenceCounts, u64, Option<u32>, u64),
    ) {
        let mut index = first;
        while index <= last {
            let Some(ordinal) = self.ordinal_in_file(index) else {
                visit(&mut self.references, index, None, 0);
                index += 1;
                continue;
            };
            let slot = self.slot_at_or_before(index).unwrap_or(0);
            // In a log segment, the records up to the next entry of the sparse index have
            // consecutive indexes, so one lookup serves them all.
            let end = if self.is_in_segment() {
                self.end_ordinal_of_entry(slot)
            } else {
                ordinal + 1
            };
            let average_bytes = self.average_record_bytes(slot);
            for ordinal in ordinal..end {
                if index > last {
                    break;
                }
                visit(&mut self.references, index, Some(ordinal), average_bytes);
                index += 1;
            }
        }
    }

    /// Returns the approximate size of the records that have references.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.sealed_live_bytes
            .unwrap_or_else(|| self.count_live_bytes())
    }

    fn count_live_bytes(&self) -> u64 {
        if self.references.live_record_count() == 0 {
            return 0;
        }
        let mut bytes = 0;
        for (slot, entry) in self.sparse_index.iter().enumerate() {
            let ordinals = entry.ordinal..self.end_ordinal_of_entry(slot);
            bytes += self.average_record_bytes(slot)
                * self.references.count_referenced_in_range(ordinals);
        }
        bytes
    }

    /// Returns the average size of the records that one entry of the sparse index covers.
    fn average_record_bytes(&self, slot: usize) -> u64 {
        let Some(entry) = self.sparse_index.get(slot) else {
            return 0;
        };
        let record_count = self.end_ordinal_of_entry(slot) - entry.ordinal;
        u64::from(entry.bytes) / u64::from(record_count).max(1)
    }

    /// Returns the slot in `sparse_index` of the last entry at or before the record index.
    fn slot_at_or_before(&self, index: u64) -> Option<usize> {
        if index > self.last {
            return None;
        }
        self.sparse_index
            .partition_point(|entry| entry.index <= index)
            .checked_sub(1)
    }

    /// Returns the ordinal after the last record that the entry at `slot` covers.
    fn end_ordinal_of_entry(&self, slot: usize) -> u32 {
        self.sparse_index
            .get(slot + 1)
            .map_or(self.record_count, |next| next.ordinal)
    }

    fn entry_record_count(&self, entry: &SparseIndexEntry) -> u32 {
        let next = self
            .sparse_index
            .partition_point(|other| other.ordinal <= entry.ordinal);
        let end = self
            .sparse_index
            .get(next)
            .map_or(self.record_count, |next| next.ordinal);
        end - entry.ordinal
    }
}

impl SparseIndexEntry {
    /// Whether this entry of the sparse index can also cover the given record: it is near enough,
    /// and no record index in between is missing.
    #[inline]
    fn can_include_next_record(&self, index: u64, ordinal: u32, offset: u32, bytes: u32) -> bool {
        self.index + u64::from(ordinal - self.ordinal) == index
            && self.can_include_record(ordinal, offset, bytes)
    }

    /// Whether a record is near and small enough to share this entry of the sparse index.
    #[inline]
    fn can_include_record(&self, ordinal: u32, offset: u32, bytes: u32) -> bool {
        let records = ordinal - self.ordinal;
        // A large record shares its entry neither with earlier records nor with later ones.
        let is_large = bytes >= LARGE_RECORD_BYTES_MIN
            || (records == 1 && self.bytes >= LARGE_RECORD_BYTES_MIN);
        records < RECORDS_PER_ENTRY_MAX && offset - self.offset < BATCH_DISTANCE_MAX && !is_large
    }
}

/// The maximum number of records that one entry of the sparse index covers.
const RECORDS_PER_ENTRY_MAX: u32 = 64;
/// The maximum distance in bytes of a record from its sparse index entry, within one batch. A batch
/// may also share the last entry of the previous batch.
const BATCH_DISTANCE_MAX: u32 = 16 << 10;
/// The maximum distance in bytes of any record from the sparse index entry that covers it.
pub(crate) const INDEX_INTERVAL_BYTES_MAX: u64 = 2 * BATCH_DISTANCE_MAX as u64;
/// A record of at least this size gets its own entry in the sparse index, so that its size is
/// counted exactly.
const LARGE_RECORD_BYTES_MIN: u32 = 4 << 10;

/// Returns the maximum number of sparse index entries that a shard can have in a file of this size.
pub(crate) fn max_sparse_index_entries(file_bytes: u64) -> u32 {
    to_u32(usize::try_from(file_bytes / crate::format::record::HEADER_BYTES).unwrap_or(usize::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookups_find_exactly_the_stored_records() {
        let mut run = ShardRecords::default();
        let mut offset = 512;
        let indexes = (1..200).chain(300..310).chain(311..600);
        for (n, index) in indexes.clone().enumerate() {
            let size = if n % 50 == 0 { 9000 } else { 120 };
            run.push(index, offset, size, u32::from(index % 3 == 0));
            offset += u32::try_from(size).unwrap();
        }

        let end = u64::from(offset);
        let stored: Vec<u64> = indexes.collect();
        for index in 0..700 {
            let ordinal = stored.iter().position(|other| *other == index);
            assert_eq!(
                run.ordinal_in_file(index).map(|ordinal| ordinal as usize),
                ordinal,
                "{index}"
            );
            assert_eq!(run.byte_range_of(index, end).is_some(), ordinal.is_some());
        }

        let ordinals: Vec<u64> = run
            .record_indexes_and_ordinals(190, 312)
            .map(|(index, _)| index)
            .collect();
        let expected: Vec<u64> = (190..200).chain(300..310).chain(311..313).collect();
        assert_eq!(ordinals, expected);
        assert_eq!(
            run.references.live_record_count(),
            stored.iter().filter(|i| *i % 3 == 0).count() as u64
        );
    }

    #[test]
    fn records_after_dropped_indexes_are_found_and_counted() {
        let shard = ShardId(1);
        let position = |index| Position { shard, index };
        let mut contents = FileIndex::default();
        contents.push_lost_record_placeholder(position(5), 2);
        let offset = |index: u64| u32::try_from(512 + index * 64).unwrap();
        let present = [7, 8, 12, 13, 20];
        for (index, dropped) in [(7, 0), (8, 3), (12, 0), (13, 6), (20, 4)] {
            contents.push(position(index), offset(index), 64);
            if dropped > 0 {
                contents.push_lost_record_placeholder(position(index + 1), dropped);
            }
        }

        let mut run = contents.shards.remove(&shard).unwrap();
        let mut batch = ShardRecords::default();
        batch.push(25, offset(25), 64, 0);
        batch.push(26, offset(26), 64, 0);
        run.extend(&batch);
        let stored: Vec<u64> = present.into_iter().chain([25, 26]).collect();
        for index in 0..40 {
            let ordinal = stored.iter().position(|other| *other == index);
            assert_eq!(
                run.ordinal_in_file(index).map(|ordinal| ordinal as usize),
                ordinal,
                "{index}"
            );
        }

        let ordinals: Vec<u64> = run
            .record_indexes_and_ordinals(0, 40)
            .map(|(index, _)| index)
            .collect();
        assert_eq!(ordinals, stored);
        assert!(run.has_dropped_records());
        let mut unapplied = Vec::new();
        let found = run.add_segment_references(5, 26, 2, &mut |index| unapplied.push(index));
        assert_eq!((found, run.references.live_record_count()), (7, 7));
        assert_eq!(
            unapplied,
            [5, 6, 9, 10, 11, 14, 15, 16, 17, 18, 19, 21, 22, 23, 24]
        );
    }

    #[test]
    fn consecutive_batches_share_index_points() {
        let mut whole = ShardRecords::default();
        let mut parts = ShardRecords::default();
        for batch in 0..40_u64 {
            let mut part = ShardRecords::default();
            for n in 0..7 {
                let index = 1 + batch * 7 + n;
                let offset = u32::try_from(512 + index * 100).unwrap();
                part.push(index, offset, 100, 1);
                whole.push(index, offset, 100, 1);
            }
            parts.extend(&part);
        }
        assert!(
            parts.sparse_index.len() < 10,
            "{} marks",
            parts.sparse_index.len()
        );
        for index in 1..=280 {
            assert_eq!(parts.ordinal_in_file(index), whole.ordinal_in_file(index));
        }
        assert_eq!(parts.live_bytes(), 28_000);
        assert_eq!(parts.references, whole.references);
    }

    #[test]
    fn a_cold_run_finds_nonconsecutive_indexes() {
        let mut run = ShardRecords::default();
        let indexes: Vec<u64> = (1..400_u64).map(|n| n * n).collect();
        for (n, index) in (0..).zip(&indexes) {
            run.push_nonconsecutive_record(*index, 512 + n * 64, 64, 1);
        }
        for index in 0..2000 {
            let ordinal = indexes.iter().position(|other| *other == index);
            assert_eq!(
                run.ordinal_in_file(index).map(|ordinal| ordinal as usize),
                ordinal,
                "{index}"
            );
        }
        let stored: Vec<u64> = run
            .record_indexes_and_ordinals(0, u64::MAX)
            .map(|(index, _)| index)
            .collect();
        assert_eq!(stored, indexes);
    }
}

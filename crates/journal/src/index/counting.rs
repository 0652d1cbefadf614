//! Changes the reference counts in the location index.
//!
//! Compaction copies referenced records from log segments to *cold files*, so a record may exist in
//! several files. Its references are counted in only one of them. A change is therefore tried on
//! the segments first, and then on the cold files, newest first.
//!
//! A *run* is the records of one shard in one file. A record's *index* is its number in its shard,
//! and its *ordinal* is its position in its run.

use menzil_model::ShardId;

use super::{FileKind, LocationIndex};
use crate::index::releases::{ReferenceChange, ReferenceDirection};

/// A copy of a record whose references must move to the copy in a cold file.
struct ReferencedDuplicate {
    shard: ShardId,
    index: u64,
    source_file: u64,
    source_ordinal: u32,
    target_ordinal: u32,
    references: u32,
}

impl<F> LocationIndex<F> {
    /// Applies reference changes in order. Returns the number of references that could not be
    /// applied, because the record is absent or has no references.
    pub(crate) fn apply_reference_changes(&mut self, changes: &[ReferenceChange]) -> u64 {
        let mut unapplied_count = 0;
        let mut unapplied = Vec::new();
        for change in changes {
            self.change_references_in_segments(change, &mut unapplied);
            // Apply to the cold files whatever could not be applied to a segment.
            for (index, count) in unapplied.drain(..) {
                unapplied_count += u64::from(match change.direction {
                    ReferenceDirection::Decrement => {
                        self.release_cold_references(change.shard, index, count)
                    }
                    ReferenceDirection::Increment => {
                        self.add_cold_references_if_live(change.shard, index, count)
                    }
                });
            }
        }
        unapplied_count
    }

    /// Adds references to consecutive records. Returns the number of records found.
    pub(crate) fn add_references(
        &mut self,
        shard: ShardId,
        first: u64,
        last: u64,
        count: u32,
    ) -> u64 {
        let Some(shard_files) = self.shards.get(&shard) else {
            return 0;
        };
        let mut found = 0;
        // The index ranges that no segment holds, which may be in cold files.
        let mut ranges_outside_segments = Vec::new();
        let mut next = first;
        for file in shard_files.segments_in_range(first, last) {
            let entry = self.files.get_mut(&file);
            let run = entry.and_then(|entry| entry.contents.shards.get_mut(&shard));
            // Skip the segment if a checkpoint has marked the shard's run as unneeded. Records of
            // that run that are still needed are in cold files.
            let Some(run) = run.filter(|run| !run.is_unneeded) else {
                continue;
            };
            if next < run.first {
                ranges_outside_segments.push((next, run.first - 1));
            }
            let from = first.max(run.first);
            let to = last.min(run.last);
            // A record that a repair dropped from the log may still have a copy in a cold
            // file.
            found += run.add_segment_references(from, to, count, &mut |index| {
                ranges_outside_segments.push((index, index));
            });
            next = next.max(run.last.saturating_add(1));
        }
        if next <= last {
            ranges_outside_segments.push((next, last));
        }

        let cold = shard_files.cold.clone();
        for (first, last) in ranges_outside_segments {
            found += self.add_cold_references(shard, &cold, first, last, count);
        }
        found
    }

    /// Moves the references of each duplicated record to the newest cold file that has
    /// it. Duplicates remain if the journal stopped before the source file was freed.
    pub(crate) fn resolve_duplicate_records(&mut self) {
        let cold: Vec<u64> = self
            .files
            .values()
            .filter(|entry| entry.kind == FileKind::Cold)
            .map(|entry| entry.segment.id)
            .collect();
        for file in cold.into_iter().rev() {
            self.move_references_to_file(file);
        }
    }

    /// Moves the references of all records in a cold file from their other copies to that file,
    /// except from copies in newer cold files.
    pub(crate) fn move_references_to_file(&mut self, file: u64) {
        for copy in self.referenced_duplicates(file) {
            if let Some(run) = self.shard_records_mut(copy.source_file, copy.shard) {
                run.remove_record_references(copy.index, copy.source_ordinal, copy.references);
            }
            if let Some(run) = self.shard_records_mut(file, copy.shard) {
                run.add_record_references(copy.index, copy.target_ordinal, copy.references);
            }
        }
    }

    /// Finds the referenced copies of a cold file's records in segments and in older cold files.
    fn referenced_duplicates(&self, file: u64) -> Vec<ReferencedDuplicate> {
        let Some(entry) = self.files.get(&file) else {
            return Vec::new();
        };
        let mut duplicates = Vec::new();
        for (&shard, run) in &entry.contents.shards {
            let Some(shard_files) = self.shards.get(&shard) else {
                continue;
            };
            for (index, target_ordinal) in run.record_indexes_and_ordinals(0, u64::MAX) {
                for source_file in shard_files.files_that_may_hold_record(index) {
                    let is_in_newer_file = source_file > file && self.is_cold_file(source_file);
                    if source_file == file || is_in_newer_file {
                        continue;
                    }
                    if let Some(source) = self.shard_records(source_file, shard)
                        && let Some(source_ordinal) = source.ordinal_in_file(index)
                        && source.references.count_of(source_ordinal) > 0
                    {
                        duplicates.push(ReferencedDuplicate {
                            shard,
                            index,
                            source_file,
                            source_ordinal,
                            target_ordinal,
                            references: source.references.count_of(source_ordinal),
                        });
                    }
                }
            }
        }
        duplicates
    }

    /// Moves the references of a record from one file to another.
    pub(crate) fn move_references(&mut self, shard: ShardId, index: u64, source: u64, target: u64) {
        let Some(run) = self.shard_records_mut(source, shard) else {
            return;
        };
        let Some(ordinal) = run.ordinal_in_file(index) else {
            return;
        };
        // A count of `u32::MAX` removes all references of the record.
        let count = run.remove_record_references(index, ordinal, u32::MAX);
        if count == 0 {
            return;
        }
        if let Some(run) = self.shard_records_mut(target, shard)
            && let Some(ordinal) = run.ordinal_in_file(index)
        {
            run.add_record_references(index, ordinal, count);
        }
    }

    /// Applies a change to the records in log segments. For each record to which it could not be
    /// fully applied, adds the index and the remaining count to `unapplied`.
    fn change_references_in_segments(
        &mut self,
        change: &ReferenceChange,
        unapplied: &mut Vec<(u64, u32)>,
    ) {
        let ReferenceChange {
            shard,
            first,
            count,
            direction,
            ..
        } = *change;
        let last = change.last_index();
        let Some(shard_files) = self.shards.get(&shard) else {
            unapplied.extend((first..=last).map(|index| (index, count)));
            return;
        };
        let mut next = first;
        for file in shard_files.segments_in_range(first, last) {
            let entry = self.files.get_mut(&file);
            let Some(run) = entry.and_then(|entry| entry.contents.shards.get_mut(&shard)) else {
                continue;
            };
            unapplied.extend((next..run.first).map(|index| (index, count)));
            next = next.max(run.first);
            let end = last.min(run.last);
            let mut unapplied = |index, count| unapplied.push((index, count));
            match direction {
                ReferenceDirection::Decrement => {
                    run.release_references(next, end, count, &mut unapplied);
                }
                ReferenceDirection::Increment => {
                    run.add_references_if_live(next, end, count, &mut unapplied);
                }
            }
            next = next.max(end.saturating_add(1));
        }
        unapplied.extend((next..=last).map(|index| (index, count)));
    }

    /// Removes references from a record in the cold files. Returns the number that
    /// could not be removed.
    fn release_cold_references(&mut self, shard: ShardId, index: u64, count: u32) -> u32 {
        let mut left = count;
        let Some(shard_files) = self.shards.get(&shard) else {
            return left;
        };
        for file in &shard_files.cold {
            let entry = self.files.get_mut(file);
            let Some(run) = entry.and_then(|entry| entry.contents.shards.get_mut(&shard)) else {
                continue;
            };
            if left > 0
                && let Some(ordinal) = run.ordinal_in_file(index)
            {
                left -= run.remove_record_references(index, ordinal, left);
            }
        }
        left
    }

    /// Adds references to an already referenced record in a cold file. Returns the
    /// number that could not be added.
    fn add_cold_references_if_live(&mut self, shard: ShardId, index: u64, count: u32) -> u32 {
        let Some(shard_files) = self.shards.get(&shard) else {
            return count;
        };
        for file in &shard_files.cold {
            let entry = self.files.get_mut(file);
            let Some(run) = entry.and_then(|entry| entry.contents.shards.get_mut(&shard)) else {
                continue;
            };
            if let Some(ordinal) = run.ordinal_in_file(index)
                && run.references.count_of(ordinal) > 0
            {
                run.add_record_references(index, ordinal, count);
                return 0;
            }
        }
        count
    }

    /// As [`add_references`](Self::add_references), for cold files. A duplicated record
    /// is counted in the newest file.
    fn add_cold_references(
        &mut self,
        shard: ShardId,
        cold: &[u64],
        first: u64,
        last: u64,
        count: u32,
    ) -> u64 {
        let mut found = 0;
        for (newer_file_count, file) in cold.iter().enumerate() {
            // Take the entry out of the map, so that it can be changed while newer files are read.
            let Some(mut entry) = self.files.remove(file) else {
                continue;
            };
            if let Some(run) = entry.contents.shards.get_mut(&shard) {
                let is_in_newer_file = |index: u64| {
                    cold.iter().take(newer_file_count).any(|newer| {
                        self.shard_records(*newer, shard)
                            .is_some_and(|run| run.ordinal_in_file(index).is_some())
                    })
                };
                found += run.add_compacted_file_references(first, last, count, &is_in_newer_file);
            }
            self.files.insert(*file, entry);
        }
        found
    }
}

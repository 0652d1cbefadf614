//! Operations on the location index for replicated shards.
//!
//! A *run* is the records of one shard in one file. A *cold file* holds the records that compaction
//! has copied out of other files.

use menzil_model::ShardId;

use super::LocationIndex;
use crate::index::contents::ShardRecords;

impl<F> LocationIndex<F> {
    /// Protects the shard's records from index `first` on against being freed, because other
    /// replicas may need them. `u64::MAX` removes the protection.
    pub(crate) fn keep_records_from_index(&mut self, shard: ShardId, first: u64) {
        if first == u64::MAX {
            self.first_protected_indexes.remove(&shard);
        } else {
            self.first_protected_indexes.insert(shard, first);
        }
    }

    /// Whether any of these records of the shard must be kept for replication
    /// (`keep_records_from_index`).
    pub(crate) fn must_keep_records(&self, shard: ShardId, run: &ShardRecords) -> bool {
        self.first_protected_indexes
            .get(&shard)
            .is_some_and(|first| run.last >= *first)
    }

    pub(crate) fn has_shard_records(&self, shard: ShardId) -> bool {
        self.shards
            .get(&shard)
            .is_some_and(|files| !files.log.is_empty() || !files.cold.is_empty())
    }

    /// Returns the size of the shard's records in files that are no longer written, and the size of
    /// its referenced records in all files.
    pub(crate) fn stored_and_live_bytes(&self, shard: ShardId) -> (u64, u64) {
        let mut stored_bytes = 0;
        let mut live_bytes = 0;
        for entry in self.files.values() {
            if let Some(run) = entry.contents.shards.get(&shard) {
                if entry.is_immutable() {
                    stored_bytes += run
                        .sparse_index
                        .iter()
                        .map(|index_entry| u64::from(index_entry.bytes))
                        .sum::<u64>();
                }
                live_bytes += run.live_bytes();
            }
        }
        (stored_bytes, live_bytes)
    }

    pub(crate) fn clear_references(&mut self, shard: ShardId) {
        let entries = self.files.values_mut();
        for run in entries.filter_map(|entry| entry.contents.shards.get_mut(&shard)) {
            run.clear_references();
        }
    }

    /// Counts each of a shard's duplicated records only in its newest cold (compacted) file.
    pub(crate) fn resolve_shard_duplicates(&mut self, shard: ShardId) {
        let Some(shard_files) = self.shards.get(&shard) else {
            return;
        };
        for file in shard_files.cold.clone() {
            self.move_references_to_file(file);
        }
    }
}

//! The last appended and the last committed index of each shard.
//!
//! Waiters are notified by the commit callback, not here. Invariant: committed ≤ appended, and
//! neither decreases.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use menzil_model::{Map, ShardId};

/// The last appended and the last committed index of one shard.
#[derive(Debug, Default)]
pub struct ShardIndexes {
    appended: AtomicU64,
    committed: AtomicU64,
    /// The lock that a `ShardBatch` holds while it has records that it has not yet handed over to
    /// the writer's buffer.
    staging: Mutex<()>,
}

impl ShardIndexes {
    /// The index of the shard's last appended record, or 0 if there is none.
    pub fn appended(&self) -> u64 {
        self.appended.load(Ordering::Acquire)
    }

    /// The index of the shard's last durable record, or 0 if there is none.
    pub fn committed(&self) -> u64 {
        self.committed.load(Ordering::Acquire)
    }

    /// Blocks until the shard's records appended so far are known to the writer and can be read.
    /// The caller must not hold a `ShardBatch` of the shard, or the call would deadlock.
    #[doc(hidden)]
    pub fn wait_for_hand_over(&self) {
        // A batch holds this lock until it has handed over its records, so acquiring it is the
        // wait.
        drop(self.lock_staging());
    }

    pub(crate) fn lock_staging(&self) -> MutexGuard<'_, ()> {
        self.staging.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[inline]
    pub(crate) fn set_appended_index(&self, index: u64) {
        self.appended.store(index, Ordering::Release);
    }

    pub(crate) fn set_committed_index(&self, index: u64) {
        debug_assert!(self.committed() <= index && index <= self.appended());
        self.committed.store(index, Ordering::Release);
    }
}

/// The appended and committed indexes of all shards.
#[derive(Debug, Default)]
pub(crate) struct CommitProgress {
    shards: RwLock<Map<ShardId, Arc<ShardIndexes>>>,
}

impl CommitProgress {
    /// Returns the shard's appended and committed indexes, creating them if necessary.
    pub(crate) fn get_or_create(&self, shard: ShardId) -> Arc<ShardIndexes> {
        if let Some(indexes) = self.find(shard) {
            return indexes;
        }
        let mut shards = self.shards.write().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(shards.entry(shard).or_default())
    }

    pub(crate) fn find(&self, shard: ShardId) -> Option<Arc<ShardIndexes>> {
        let shards = self.shards.read().unwrap_or_else(PoisonError::into_inner);
        shards.get(&shard).map(Arc::clone)
    }

    /// Returns the number of shards that have records, but at most `count_max`.
    pub(crate) fn count_shards_up_to(&self, count_max: usize) -> usize {
        let shards = self.shards.read().unwrap_or_else(PoisonError::into_inner);
        shards
            .values()
            .filter(|indexes| indexes.appended() > 0)
            .take(count_max)
            .count()
    }

    /// Sets the shard's appended and committed indexes to the last index that recovery found.
    pub(crate) fn set_recovered_index(&self, shard: ShardId, index: u64) {
        let indexes = self.get_or_create(shard);
        indexes.set_appended_index(index);
        indexes.set_committed_index(index);
    }
}

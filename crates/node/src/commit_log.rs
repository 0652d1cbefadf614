//! Appending records and waiting for their commit.
//!
//! This is the only code that appends to the journal or decides what "committed" means, which
//! `scripts/layers` checks. Other code uses the journal directly only for what is local to this
//! node: reading, disk space, checkpoints and statistics.

mod shard_log;

use std::sync::Arc;

use menzil_journal::{Journal, Marks, OsDisk, StorageError};
use menzil_model::{Class, ShardId};
use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

pub(crate) use shard_log::ShardLog;

/// The log of all shards of a node.
pub struct CommitLog {
    journal: Arc<Journal<OsDisk>>,
    /// Threads and tasks that wait. Both are woken after every commit.
    threads: (Mutex<()>, Condvar),
    tasks: Notify,
}

impl CommitLog {
    pub(crate) fn new(journal: &Arc<Journal<OsDisk>>) -> Self {
        Self {
            journal: Arc::clone(journal),
            threads: Default::default(),
            tasks: Notify::new(),
        }
    }

    /// For appending a batch of one shard's facts.
    pub(crate) fn shard(&self, shard: ShardId) -> ShardLog<'_> {
        ShardLog::new(&self.journal, shard)
    }

    /// Appends an encoded change of the catalog.
    pub(crate) fn append_to_catalog(&self, record: &[u8]) {
        let encode = |bytes: &mut Vec<u8>| bytes.extend_from_slice(record);
        self.journal
            .append(ShardId::CATALOG, Class::Topology, 0, encode);
    }

    /// The shard's last appended and last committed index.
    pub(crate) fn marks(&self, shard: ShardId) -> Arc<Marks> {
        self.journal.marks(shard)
    }

    /// Completes when that index is committed.
    pub(crate) async fn committed(&self, marks: &Marks, index: u64) {
        loop {
            let commit = self.tasks.notified();
            if marks.committed() >= index {
                return;
            }
            commit.await;
        }
    }

    /// Completes when everything appended to the shard so far is committed.
    pub async fn sync(&self, shard: ShardId) {
        let marks = self.marks(shard);
        self.committed(&marks, marks.appended()).await;
    }

    /// As [`CommitLog::committed`], but blocks the thread.
    pub(crate) fn committed_blocking(&self, marks: &Marks, index: u64) {
        let (lock, commits) = &self.threads;
        commits.wait_while(&mut lock.lock(), |()| marks.committed() < index);
    }

    /// As [`CommitLog::sync`], but blocks the thread.
    pub fn sync_blocking(&self, shard: ShardId) {
        let marks = self.marks(shard);
        self.committed_blocking(&marks, marks.appended());
    }

    /// Commits records until the journal is closed or fails, and calls `on_commit` after each sync.
    pub(crate) fn run(&self, mut on_commit: impl FnMut()) -> Result<(), StorageError> {
        self.journal.run(|_| {
            on_commit();
            // A thread that has read the marks, and does not wait yet, holds the lock.
            drop(self.threads.0.lock());
            self.threads.1.notify_all();
            self.tasks.notify_waiters();
        })
    }
}

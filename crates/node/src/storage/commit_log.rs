//! Appending facts, waiting for their commit, and reading them back.
//!
//! This is the only code that appends to the journal or decides what "committed" means, which
//! `scripts/checks/layers` checks. Other code uses the journal directly only for what is local to
//! this node: disk space, checkpoints and statistics.
//!
//! A *fact* is one change to a shard, the state of a virtual host. It is *committed* once it is on
//! this node's disk or, in a cluster, on the disks of a majority of the shard's replicas.

mod facts;
mod marks;
mod shard_log;
mod turns;

use std::sync::Arc;

use menzil_journal::{Commit, Journal, OsDisk, StorageError};
use menzil_model::{Class, ShardId};
use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

pub use facts::FactReader;
pub use marks::{NotLeader, ShardCommitProgress};
pub(crate) use shard_log::ShardLog;
pub use turns::CommitQuota;
pub(crate) use turns::{AppendedBatch, CommitQuotaPolicy};

/// The log of all shards of a node.
pub struct CommitLog {
    journal: Arc<Journal<OsDisk>>,
    /// The lock that `waiting_threads` waits with.
    threads_lock: Mutex<()>,
    /// Wakes the threads that wait for a commit.
    waiting_threads: Condvar,
    /// Wakes the async tasks that wait for a commit.
    waiting_tasks: Notify,
    /// The limits on each client's uncommitted bytes.
    pub(crate) quota_policy: CommitQuotaPolicy,
}

impl CommitLog {
    pub(crate) fn new(journal: &Arc<Journal<OsDisk>>) -> Self {
        Self {
            journal: Arc::clone(journal),
            threads_lock: Mutex::new(()),
            waiting_threads: Condvar::new(),
            waiting_tasks: Notify::new(),
            quota_policy: CommitQuotaPolicy::new(),
        }
    }

    /// Returns the log that appends a batch of one shard's facts to the journal, or in a cluster to
    /// its group.
    #[inline]
    pub(crate) fn shard_log<'a>(
        &'a self,
        shard: ShardId,
        progress: &'a ShardCommitProgress,
    ) -> ShardLog<'a> {
        ShardLog::new(&self.journal, shard, progress)
    }

    /// Appends an encoded change of the catalog.
    pub(crate) fn append_to_catalog(&self, record: &[u8]) {
        let encode = |bytes: &mut Vec<u8>| bytes.extend_from_slice(record);
        // The record holds no message, so no queue refers to it.
        let references = 0;
        self.journal
            .append(ShardId::CATALOG, Class::Topology, references, encode);
    }

    /// The commit progress of a shard on a single node.
    pub(crate) fn commit_progress(&self, shard: ShardId) -> ShardCommitProgress {
        ShardCommitProgress::Journal(self.journal.marks(shard))
    }

    /// Requests a commit now if `index` is not committed yet. The journal otherwise delays the
    /// commit of messages that no output waits for.
    fn request_commit_of(&self, progress: &ShardCommitProgress, index: u64) {
        if let ShardCommitProgress::Journal(indexes) = progress
            && indexes.committed() < index
        {
            // The records may still be in a shard's batch, so wait until the journal has them.
            indexes.wait_for_hand_over();
            self.journal.request_commit();
        }
    }

    /// Completes when that index is committed.
    pub(crate) async fn wait_for_commit(
        &self,
        progress: &ShardCommitProgress,
        index: u64,
    ) -> Result<(), NotLeader> {
        self.request_commit_of(progress, index);
        loop {
            // Register before the check, so that a commit between the two is not missed.
            let commit = self.waiting_tasks.notified();
            if let Some(outcome) = progress.commit_result(index) {
                return outcome;
            }
            commit.await;
        }
    }

    /// Completes when the condition holds. It is checked after every commit, and whenever this node
    /// loses a leadership.
    pub(crate) async fn wait_until(&self, condition: impl Fn() -> bool) {
        loop {
            let commit = self.waiting_tasks.notified();
            if condition() {
                return;
            }
            commit.await;
        }
    }

    /// Completes when a client that has too many bytes waiting for a commit may publish again. It
    /// is cancel safe.
    pub async fn wait_for_quota(&self, progress: &ShardCommitProgress, quota: &CommitQuota) {
        // The result of the commit is ignored, because the end of a leadership closes its clients
        // anyway.
        quota
            .wait(|index| self.wait_for_commit(progress, index))
            .await;
    }

    /// Completes when everything appended to the shard so far is committed.
    pub async fn sync(&self, progress: &ShardCommitProgress) -> Result<(), NotLeader> {
        self.wait_for_commit(progress, progress.sync_index()).await
    }

    /// As [`CommitLog::sync`] for several shards, which share their writes.
    pub async fn sync_all(&self, shards: &[ShardCommitProgress]) -> Result<(), NotLeader> {
        let indexes: Vec<u64> = shards.iter().map(ShardCommitProgress::sync_index).collect();
        for (progress, index) in shards.iter().zip(indexes) {
            self.wait_for_commit(progress, index).await?;
        }
        Ok(())
    }

    /// Blocks the thread until `outcome`, which is asked after every commit, has a result.
    pub(crate) fn wait_blocking<T>(&self, mut outcome: impl FnMut() -> Option<T>) -> T {
        let mut guard = self.threads_lock.lock();
        loop {
            if let Some(outcome) = outcome() {
                return outcome;
            }
            self.waiting_threads.wait(&mut guard);
        }
    }

    /// As [`CommitLog::wait_for_commit`], but blocks the thread.
    pub(crate) fn wait_for_commit_blocking(
        &self,
        progress: &ShardCommitProgress,
        index: u64,
    ) -> Result<(), NotLeader> {
        self.request_commit_of(progress, index);
        self.wait_blocking(|| progress.commit_result(index))
    }

    /// As [`CommitLog::sync`], but blocks the thread.
    pub fn sync_blocking(&self, progress: &ShardCommitProgress) -> Result<(), NotLeader> {
        self.wait_for_commit_blocking(progress, progress.sync_index())
    }

    /// As [`CommitLog::sync_blocking`], for a shard of a single node.
    pub(crate) fn sync_journal(&self, shard: ShardId) {
        // Only a leader's wait can fail.
        let _ = self.sync_blocking(&self.commit_progress(shard));
    }

    /// Wakes everything that waits for a commit.
    pub(crate) fn notify(&self) {
        // Take the lock, so that a thread that has read the commit index but does not wait yet is
        // not missed.
        drop(self.threads_lock.lock());
        self.waiting_threads.notify_all();
        self.waiting_tasks.notify_waiters();
    }

    /// Commits records until the journal is closed or fails, and calls `on_commit` after each sync.
    pub(crate) fn run(&self, mut on_commit: impl FnMut(&Commit)) -> Result<(), StorageError> {
        self.journal.run(|commit| {
            on_commit(commit);
            self.notify();
        })
    }
}

/// Whether so much waits to be written that the broker's own work should slow down.
pub(crate) fn is_behind(journal: &Journal<OsDisk>) -> bool {
    const PENDING_BYTES_MAX: u64 = 16 << 20;
    journal.pending_bytes() > PENDING_BYTES_MAX
}

//! Limits the bytes that one client has waiting for a commit, so that the messages of other clients
//! fit into the next commit (ADR 0007).
//!
//! A client over its limit is not read until its oldest bytes are committed. Its input stays in
//! order in its socket, and no message is split or refused. Invariant: a wait ends after
//! [`WAIT_MAX`], whatever the disk or the cluster does, so the limit cannot cause a deadlock.
//!
//! A *bulk publisher* is a client that has recently reached the limit. Any other client that waits
//! for commits is *quiet*. The *shared* limit applies while a quiet client is present, and a higher
//! one applies otherwise.

use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use menzil_model::ConnectionId;
use parking_lot::Mutex;

/// The state from which the limits of all clients are derived. The values are estimates, and need
/// no lock.
pub(crate) struct CommitQuotaPolicy {
    created_at: Instant,
    /// The last client other than a bulk publisher that waited for a commit.
    quiet_client: AtomicU64,
    /// Until when the quiet client counts as present, in milliseconds since `created_at`.
    quiet_until_ms: AtomicU64,
    /// The shortest commit so far, or `u64::MAX`.
    fastest_commit_micros: AtomicU64,
}

/// One client's bytes that wait for a commit. Only the client's task uses it.
#[derive(Default)]
pub struct CommitQuota {
    /// The index whose commit the client must wait for, or 0.
    awaited_index: AtomicU64,
    backlog: Mutex<Option<Box<Backlog>>>,
}

#[derive(Default)]
struct Backlog {
    /// The uncommitted runs, oldest first.
    runs: VecDeque<Run>,
    bytes: u64,
    /// Until when the client counts as a bulk publisher.
    bulk_until_ms: u64,
    /// The time of the client's latest batch, or 0.
    last_batch_ms: u64,
}

/// Consecutive facts of one client.
struct Run {
    last_index: u64,
    bytes: u64,
}

/// What one batch of a client's commands has appended.
#[derive(Clone, Copy)]
pub(crate) struct AppendedBatch {
    pub(crate) connection: ConnectionId,
    pub(crate) appended_at: Instant,
    /// The index of its last fact.
    pub(crate) last_index: u64,
    pub(crate) bytes: u64,
    /// The shard's committed index.
    pub(crate) committed_index: u64,
    /// Whether output waits for a commit.
    pub(crate) is_awaited: bool,
}

impl CommitQuotaPolicy {
    pub(super) fn new() -> Self {
        Self {
            created_at: Instant::now(),
            quiet_client: AtomicU64::new(0),
            quiet_until_ms: AtomicU64::new(0),
            fastest_commit_micros: AtomicU64::new(u64::MAX),
        }
    }

    /// Records how long a commit took.
    #[inline]
    pub(crate) fn observe_commit(&self, duration: Duration) {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        if micros < self.fastest_commit_micros.load(Relaxed) {
            self.fastest_commit_micros.fetch_min(micros, Relaxed);
        }
    }

    /// Counts a batch, and decides whether its client must wait before the next. Returns whether the
    /// client is a slow publisher, whose commit may wait for others.
    pub(crate) fn record_batch(&self, quota: &CommitQuota, batch: AppendedBatch) -> bool {
        let now_ms = batch
            .appended_at
            .saturating_duration_since(self.created_at)
            .as_millis();
        let now_ms = u64::try_from(now_ms).unwrap_or(0);
        let mut backlog = quota.backlog.lock();
        let backlog = backlog.get_or_insert_default();
        backlog.add(batch);
        let previous_ms = std::mem::replace(&mut backlog.last_batch_ms, now_ms);

        let shared_bytes = self.shared_bytes_max();
        if backlog.bytes < shared_bytes {
            if batch.is_awaited && now_ms >= backlog.bulk_until_ms {
                self.quiet_client.store(batch.connection.0, Relaxed);
                self.quiet_until_ms
                    .store(now_ms + CLASSIFICATION_MS, Relaxed);
            }
            return previous_ms > 0 && now_ms >= previous_ms + SLOW_PAUSE_MS;
        }

        backlog.bulk_until_ms = now_ms + CLASSIFICATION_MS;
        let has_quiet_client = now_ms < self.quiet_until_ms.load(Relaxed)
            && self.quiet_client.load(Relaxed) != batch.connection.0;
        let is_over_limit =
            has_quiet_client || backlog.bytes / UNSHARED_LIMIT_FACTOR >= shared_bytes;

        // A single run never causes a wait, so that the next large message can be read while the
        // previous one is written.
        if is_over_limit
            && backlog.runs.len() > 1
            && let Some(oldest) = backlog.runs.front()
        {
            quota.awaited_index.store(oldest.last_index, Relaxed);
        }
        false
    }

    /// Returns the limit that applies while a quiet client is present. It grows with the cost of a
    /// commit, so that a slow sync or a distant majority does not limit the rate of a bulk
    /// publisher.
    fn shared_bytes_max(&self) -> u64 {
        let micros = self.fastest_commit_micros.load(Relaxed);
        // Before the first commit the product overflows, and the minimum applies.
        let bytes = micros.checked_mul(BYTES_PER_MICROSECOND);
        bytes.unwrap_or(0).max(SHARED_BYTES_MIN)
    }
}

impl CommitQuota {
    /// Whether the client must wait before it publishes more.
    #[inline]
    pub fn must_wait(&self) -> bool {
        self.awaited_index.load(Relaxed) > 0
    }

    /// Waits if the client is over its limit. `wait_for_commit` returns a future that completes
    /// when an index is committed. After a timeout, the client's uncommitted bytes are forgotten.
    pub(super) async fn wait<F: Future>(&self, wait_for_commit: impl FnOnce(u64) -> F) {
        let index = self.awaited_index.load(Relaxed);
        if index == 0 {
            return;
        }
        let has_timed_out = tokio::time::timeout(WAIT_MAX, wait_for_commit(index))
            .await
            .is_err();
        if has_timed_out && let Some(backlog) = &mut *self.backlog.lock() {
            backlog.runs.clear();
            backlog.bytes = 0;
        }
        self.awaited_index.store(0, Relaxed);
    }
}

impl Backlog {
    /// Forgets the runs that are now committed, and adds the batch.
    fn add(&mut self, batch: AppendedBatch) {
        while let Some(run) = self
            .runs
            .pop_front_if(|run| run.last_index <= batch.committed_index)
        {
            self.bytes -= run.bytes;
        }
        self.bytes += batch.bytes;
        let new_run = Run {
            last_index: batch.last_index,
            bytes: batch.bytes,
        };

        match self.runs.back_mut() {
            Some(run) if run.bytes < RUN_BYTES_MIN => {
                run.last_index = batch.last_index;
                run.bytes += batch.bytes;
            }
            Some(_) => self.runs.push_back(new_run),
            None => {
                self.runs.shrink_to(EMPTY_RUNS_CAPACITY);
                self.runs.push_back(new_run);
            }
        }
    }
}

/// The lowest shared limit. A quiet client waits about as long as the disk takes to write this
/// much. With less, the fixed cost of a sync takes more than a fifth of a bulk publisher's rate.
const SHARED_BYTES_MIN: u64 = 1536 << 10;
/// The limit is at least what a fast disk could write in the time of the shortest commit.
const BYTES_PER_MICROSECOND: u64 = 1000;
/// Without a quiet client, the limit is this many times higher: enough to keep every batch full.
const UNSHARED_LIMIT_FACTOR: u64 = 5;
/// How long a client counts as quiet or as a bulk publisher after it last behaved like one.
const CLASSIFICATION_MS: u64 = 2000;
/// A publisher is slow if it has paused for this long, so that a delay of its commit is a small part of its time.
const SLOW_PAUSE_MS: u64 = 100;
/// The longest wait for a commit. It is shorter than the shortest heartbeat timeout, and than the
/// delay of the alarm for a stalled disk.
const WAIT_MAX: Duration = Duration::from_millis(250);
/// Smaller batches are counted together, which bounds the number of runs.
const RUN_BYTES_MIN: u64 = 32 << 10;
/// The capacity that an empty list of runs keeps.
const EMPTY_RUNS_CAPACITY: usize = 16;

#[cfg(test)]
mod tests;

//! The main loop of the writer thread, and the timing of group commits.
//!
//! A record is *awaited* if a caller is waiting for its commit. If only a few records are awaited,
//! a commit starts at once, and a batch is whatever arrived during the previous sync. With many,
//! the writer waits briefly so that they share one sync (ADR 0007). Invariant: this delay is at
//! most half the duration of the previous commit, unless only slow publishers wait (see `pacing`).

use std::sync::{MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::append::pending::{PendingAppends, WriterWaitCondition};
use crate::disk::Disk;
use crate::error::StorageError;
use crate::journal::pacing::Pacing;
use crate::journal::writer::Commit;
use crate::journal::{Journal, lock_mutex};

/// The reason why the writer's wait ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WakeReason {
    Work,
    Closed,
    TimedOut,
}

/// The target size and the deadline of the next group commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct GroupCommit {
    /// The number of records that must be awaited for the commit to start before `until`.
    awaited: u64,
    until: Instant,
}

impl GroupCommit {
    /// Plans the next group commit, or returns `None` if it should not be delayed.
    /// `pending_awaited` is the number of pending records that callers already wait for, and
    /// `duration` is the time that `commit` took. Publishers that were just confirmed are likely to
    /// send as much again, and a short delay lets their records share a sync with the pending ones.
    fn predict_next_commit(
        commit: &Commit,
        pending_awaited: u64,
        duration: Duration,
        now: Instant,
    ) -> Option<Self> {
        let awaited = commit.awaited + pending_awaited;
        if awaited < GROUP_RECORDS_MIN || commit.bytes > GROUP_BYTES_MAX {
            return None;
        }
        Some(Self {
            awaited: awaited - awaited / GROUP_SLACK_DIVISOR,
            until: now + (duration / 2).min(GROUP_DELAY_MAX),
        })
    }

    fn is_due(&self, awaited: u64, now: Instant) -> bool {
        awaited >= self.awaited || self.until <= now
    }
}

impl<D: Disk> Journal<D> {
    /// Commits until the journal is closed or fails. Segment preparation and space reclamation run
    /// on their own threads. `on_commit` is called on this thread after each commit and delays the
    /// next one, so it must return quickly.
    pub fn run(&self, mut on_commit: impl FnMut(&Commit)) -> Result<(), StorageError> {
        self.check_not_failed()?;
        self.start_segment_preparer();
        self.start_reclamation();
        thread::scope(|scope| {
            let _stop = ThreadStopGuard(self);
            scope.spawn(|| self.run_segment_preparer());
            scope.spawn(|| self.reclaim_until_stopped());
            let mut group = None;
            let mut has_more = false;
            let mut pacing = Pacing::new(Instant::now());
            while has_more || self.wait_for_work(None, group) != WakeReason::Closed {
                let start = Instant::now();
                let (commit, is_partial) = self.commit_one_batch()?;
                let duration = start.elapsed();
                group = None;
                has_more = is_partial;
                if commit.records > 0 {
                    on_commit(&commit);
                    let pending = lock_mutex(&self.pending);
                    group = GroupCommit::predict_next_commit(
                        &commit,
                        pending.awaited_records,
                        duration,
                        Instant::now(),
                    );
                    if let Some(until) = pacing.after_commit(start, pending.slow_batch_count)
                        && !has_more
                    {
                        self.wait_for_slow_publishers(pending, until);
                    }
                }
            }
            // The journal is closed. Commit the records that are still pending.
            if let Some(commit) = self.step()? {
                on_commit(&commit);
            }
            self.finish()
        })
    }

    /// Waits up to `timeout` for records to commit. Records that no caller waits for count only
    /// after `Options::lazy_delay`. Returns true if a commit is due or the journal has failed, and
    /// false if the time has passed or the journal is closed.
    pub fn wait_pending(&self, timeout: Duration) -> bool {
        self.wait_for_work(Instant::now().checked_add(timeout), None) == WakeReason::Work
    }

    /// Blocks until a commit is due, the journal is closed, or the optional `deadline` passes. A
    /// failure of the journal counts as work, so that the next commit reports it.
    fn wait_for_work(&self, deadline: Option<Instant>, group: Option<GroupCommit>) -> WakeReason {
        let mut pending = lock_mutex(&self.pending);
        // This is the time by which records that no caller waits for must be committed.
        let mut lazy_deadline: Option<Instant> = None;
        loop {
            if pending.commit_requested || self.failure.get().is_some() {
                return WakeReason::Work;
            }
            let now = Instant::now();
            let is_awaited = pending.awaited_records > 0;
            // The group commit delays awaited records only until it is due or the journal closes.
            let group = group.filter(|group| {
                is_awaited && !pending.closed && !group.is_due(pending.awaited_records, now)
            });
            if is_awaited && group.is_none() {
                return WakeReason::Work;
            }
            if pending.closed {
                return WakeReason::Closed;
            }
            if !pending.buffer.is_empty() {
                let until = *lazy_deadline.get_or_insert_with(|| now + self.options.lazy_delay);
                if until <= now || pending.buffer.bytes() >= self.options.lazy_bytes_max {
                    return WakeReason::Work;
                }
            }
            if deadline.is_some_and(|deadline| deadline <= now) {
                return WakeReason::TimedOut;
            }
            pending.writer_wait = match (group, lazy_deadline) {
                (Some(GroupCommit { awaited, .. }), _) => {
                    WriterWaitCondition::GroupCommit { awaited }
                }
                (None, Some(_)) => WriterWaitCondition::Lazy {
                    bytes: self.options.lazy_bytes_max,
                },
                (None, None) => WriterWaitCondition::Idle,
            };
            let group_deadline = group.map(|group| group.until);
            let deadlines = [group_deadline, lazy_deadline, deadline];
            let timeout = deadlines
                .into_iter()
                .flatten()
                .min()
                .map(|until| until - now);
            pending = self.wait_for_wakeup(pending, timeout);
            pending.writer_wait = WriterWaitCondition::NotWaiting;
        }
    }

    fn wait_for_slow_publishers(
        &self,
        mut pending: MutexGuard<'_, PendingAppends>,
        until: Instant,
    ) {
        let bytes = self.options.lazy_bytes_max;
        while pending.allows_pacing(bytes)
            && let Some(timeout) = until.checked_duration_since(Instant::now())
        {
            pending.writer_wait = WriterWaitCondition::Paced { bytes };
            pending = self.wait_for_wakeup(pending, Some(timeout));
            pending.writer_wait = WriterWaitCondition::NotWaiting;
        }
    }

    fn wait_for_wakeup<'a>(
        &self,
        pending: MutexGuard<'a, PendingAppends>,
        timeout: Option<Duration>,
    ) -> MutexGuard<'a, PendingAppends> {
        let Some(timeout) = timeout else {
            return self
                .writer_wakeup
                .wait(pending)
                .unwrap_or_else(PoisonError::into_inner);
        };
        let (pending, _) = self
            .writer_wakeup
            .wait_timeout(pending, timeout)
            .unwrap_or_else(PoisonError::into_inner);
        pending
    }
}

/// A commit is delayed only if callers are expected to wait for at least this many records. With
/// fewer, the saving is small and the added latency is noticeable.
const GROUP_RECORDS_MIN: u64 = 64;
/// A delayed commit starts once all but `1 / GROUP_SLACK_DIVISOR` of the expected records have
/// arrived.
const GROUP_SLACK_DIVISOR: u64 = 8;
/// After a batch larger than this, the next commit is not delayed, because the sync is only a small
/// part of its cost.
const GROUP_BYTES_MAX: u64 = 1 << 20;
const GROUP_DELAY_MAX: Duration = Duration::from_millis(1);

/// Stops the background threads however the writer exits, so that the thread scope can end.
struct ThreadStopGuard<'a, D: Disk>(&'a Journal<D>);

impl<D: Disk> Drop for ThreadStopGuard<'_, D> {
    fn drop(&mut self) {
        self.0.stop_segment_preparer();
        self.0.stop_reclamation();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn commit_result(awaited: u64, bytes: u64) -> Commit {
        Commit {
            awaited,
            bytes,
            ..Commit::default()
        }
    }

    #[test]
    fn a_commit_is_delayed_only_for_many_small_awaited_records() {
        let duration = Duration::from_micros(200);
        let now = Instant::now();
        let expected = |awaited, pending_awaited, bytes| {
            let group = GroupCommit::predict_next_commit(
                &commit_result(awaited, bytes),
                pending_awaited,
                duration,
                now,
            );
            group.map(|group| group.awaited)
        };
        assert_eq!(expected(1, 0, 512), None);
        assert_eq!(expected(1, 62, 512), None);
        assert_eq!(expected(400, 400, 80 << 10), Some(700));
        assert_eq!(expected(400, 400, 2 << 20), None);
    }

    #[test]
    fn the_delay_is_at_most_half_the_duration_of_the_last_commit() {
        let now = Instant::now();
        let until = |duration| {
            let group =
                GroupCommit::predict_next_commit(&commit_result(100, 512), 0, duration, now);
            group.map(|group| group.until - now)
        };
        let short = Duration::from_micros(150);
        assert_eq!(until(2 * short), Some(short));
        assert_eq!(until(Duration::from_secs(1)), Some(GROUP_DELAY_MAX));
        let group =
            GroupCommit::predict_next_commit(&commit_result(100, 512), 0, 2 * short, now).unwrap();
        assert!(!group.is_due(1, now));
        assert!(group.is_due(88, now));
        assert!(group.is_due(1, now + short));
    }
}

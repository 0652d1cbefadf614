//! The main loop of the writer thread, and the timing of group commits.
//!
//! With few awaited records, a commit starts at once, and a batch is whatever arrived during the
//! previous sync. With many, the writer waits briefly so that they share one sync (ADR 0007).
//! Invariant: this delay is at most half the duration of the previous commit.

use std::sync::PoisonError;
use std::thread;
use std::time::{Duration, Instant};

use crate::disk::Disk;
use crate::error::StorageError;
use crate::journal::{Journal, locked};
use crate::pending::Waiting;
use crate::writer::Commit;

/// Why a wait ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Woken {
    Work,
    Closed,
    TimedOut,
}

/// The target size and the deadline of the next group commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Company {
    awaited: u64,
    until: Instant,
}

impl Company {
    /// Predicts the next group commit. Publishers that were just confirmed are likely to send as
    /// much again. Waiting lets them share a sync with the records that arrived meanwhile, instead
    /// of the two sets alternating. The wait is at most half the duration of the last commit.
    fn expected(commit: &Commit, waiting: u64, took: Duration, now: Instant) -> Option<Self> {
        let awaited = commit.awaited + waiting;
        let is_worth_it = awaited >= COMPANY_LEAST && commit.bytes <= COMPANY_BYTES_MAX;
        is_worth_it.then(|| Self {
            awaited: awaited - awaited / COMPANY_SLACK,
            until: now + (took / 2).min(COMPANY_PATIENCE),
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
        self.check()?;
        self.start_preparing();
        self.start_evacuating();
        thread::scope(|scope| {
            let _stop = Stop(self);
            scope.spawn(|| self.prepare_until_stopped());
            scope.spawn(|| self.evacuate_until_stopped());
            let (mut company, mut has_more) = (None, false);
            while has_more || self.wait_until(None, company) != Woken::Closed {
                let start = Instant::now();
                let (commit, is_partial) = self.step_batch()?;
                let took = start.elapsed();
                (company, has_more) = (None, is_partial);
                if commit.records > 0 {
                    on_commit(&commit);
                    let waiting = locked(&self.pending).awaited;
                    company = Company::expected(&commit, waiting, took, Instant::now());
                }
            }
            if let Some(commit) = self.step()? {
                on_commit(&commit);
            }
            self.finish()
        })
    }

    /// Waits up to `timeout` for records to commit. Lazy records count once their delay has passed.
    /// Also returns when the journal is closed or has failed.
    pub fn wait_pending(&self, timeout: Duration) -> bool {
        self.wait_until(Instant::now().checked_add(timeout), None) == Woken::Work
    }

    fn wait_until(&self, deadline: Option<Instant>, company: Option<Company>) -> Woken {
        let mut pending = locked(&self.pending);
        let mut lazy_until: Option<Instant> = None;
        loop {
            if pending.pressed || self.failure.get().is_some() {
                return Woken::Work;
            }
            let now = Instant::now();
            let is_awaited = pending.awaited > 0;
            let company = company.filter(|company| {
                is_awaited && !pending.closed && !company.is_due(pending.awaited, now)
            });
            if is_awaited && company.is_none() {
                return Woken::Work;
            }
            if pending.closed {
                return Woken::Closed;
            }
            if !pending.backlog.is_empty() {
                let until = *lazy_until.get_or_insert_with(|| now + self.options.lazy_delay);
                if until <= now || pending.backlog.bytes() >= self.options.lazy_bytes_max {
                    return Woken::Work;
                }
            }
            if deadline.is_some_and(|deadline| deadline <= now) {
                return Woken::TimedOut;
            }
            pending.waiting = match (company, lazy_until) {
                (Some(Company { awaited, .. }), _) => Waiting::Company { awaited },
                (None, Some(_)) => Waiting::Lazy {
                    bytes: self.options.lazy_bytes_max,
                },
                (None, None) => Waiting::Idle,
            };
            let company_until = company.map(|company| company.until);
            let untils = [company_until, lazy_until, deadline];
            pending = match untils.into_iter().flatten().min() {
                None => self
                    .wake
                    .wait(pending)
                    .unwrap_or_else(PoisonError::into_inner),
                Some(until) => {
                    let wait = self.wake.wait_timeout(pending, until - now);
                    wait.map_or_else(|error| error.into_inner().0, |(pending, _)| pending)
                }
            };
            pending.waiting = Waiting::No;
        }
    }
}

/// The minimum number of awaited records for delaying a commit. With fewer, the saving is small and
/// the added latency is noticeable.
const COMPANY_LEAST: u64 = 64;
/// The target size is the expected number of records, less one in this many.
const COMPANY_SLACK: u64 = 8;
/// No delay follows a batch larger than this, where the sync is a small part of the cost.
const COMPANY_BYTES_MAX: u64 = 1 << 20;
const COMPANY_PATIENCE: Duration = Duration::from_millis(1);

/// Stops the background threads however the writer exits, so that the thread scope can end.
struct Stop<'a, D: Disk>(&'a Journal<D>);

impl<D: Disk> Drop for Stop<'_, D> {
    fn drop(&mut self) {
        self.0.stop_preparing();
        self.0.stop_evacuating();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn commit(awaited: u64, bytes: u64) -> Commit {
        Commit {
            awaited,
            bytes,
            ..Commit::default()
        }
    }

    #[test]
    fn a_commit_is_delayed_only_for_many_small_awaited_records() {
        let (took, now) = (Duration::from_micros(200), Instant::now());
        let expected = |awaited, waiting, bytes| {
            let company = Company::expected(&commit(awaited, bytes), waiting, took, now);
            company.map(|company| company.awaited)
        };
        assert_eq!(expected(1, 0, 512), None);
        assert_eq!(expected(1, 62, 512), None);
        assert_eq!(expected(400, 400, 80 << 10), Some(700));
        assert_eq!(expected(400, 400, 2 << 20), None);
    }

    #[test]
    fn the_delay_is_at_most_half_the_duration_of_the_last_commit() {
        let now = Instant::now();
        let until = |took| {
            let company = Company::expected(&commit(100, 512), 0, took, now);
            company.map(|company| company.until - now)
        };
        let short = Duration::from_micros(150);
        assert_eq!(until(2 * short), Some(short));
        assert_eq!(until(Duration::from_secs(1)), Some(COMPANY_PATIENCE));
        let company = Company::expected(&commit(100, 512), 0, 2 * short, now).unwrap();
        assert!(!company.is_due(1, now));
        assert!(company.is_due(88, now));
        assert!(company.is_due(1, now + short));
    }
}

//! The background lookups for a review of a connection's consumers, subscriptions and will message.
//!
//! No request waits for these lookups, so a failed lookup is repeated until the backend answers.
//!
//! A *review* repeats a connection's permission checks after permissions may have changed. A
//! *lookup* asks the remote authorization backend for the answer to one check.

use std::collections::{BTreeSet, HashMap};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use menzil_base::entropy::entropy;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

/// How long deliveries continue while a review lacks an answer.
const GRACE_PERIOD: Duration = Duration::from_mins(5);

/// After a failed lookup, the next one waits for this delay and a random part of the jitter.
const RETRY_DELAY_MS: u64 = 1000;
const RETRY_JITTER_MS: u128 = 4000;

/// Reviews leave 8 of a backend's 32 concurrent requests to logins and clients' requests.
static LOOKUP_PERMITS: Semaphore = Semaphore::const_new(24);

/// An encoded permission check.
pub(super) type CheckKey = Box<[u8]>;

/// A review that lacks answers. Dropping it cancels its lookup.
pub(super) struct Review {
    /// The checks that have no answer yet.
    pub(super) pending_checks: BTreeSet<CheckKey>,
    /// The answers so far, because the connection's cache may be trimmed before the last arrives.
    pub(super) answers: HashMap<CheckKey, bool>,
    /// Whether the review has found that `deadline` has passed.
    pub(super) is_overdue: bool,
    /// When the grace period ends.
    deadline: Instant,
    /// The check whose lookup was started last.
    current_check: CheckKey,
    /// At most one task, which looks up `current_check`.
    lookup: JoinSet<Option<bool>>,
    has_last_lookup_failed: bool,
    /// Whether answers have arrived for which no `ReviewEvent::Changed` was reported yet.
    has_new_answers: bool,
}

pub(super) enum ReviewEvent {
    /// The backend answered a check. The value is true if access is allowed.
    Answer(CheckKey, bool),
    /// The connection must apply its permissions again.
    Changed,
}

impl Review {
    pub(super) fn new() -> Self {
        Self {
            pending_checks: BTreeSet::new(),
            answers: HashMap::new(),
            is_overdue: false,
            deadline: Instant::now() + GRACE_PERIOD,
            current_check: CheckKey::default(),
            lookup: JoinSet::new(),
            has_last_lookup_failed: false,
            has_new_answers: false,
        }
    }

    /// Creates a review that has the same deadline, but no answers.
    pub(super) fn without_answers(&self) -> Self {
        Self {
            deadline: self.deadline,
            is_overdue: self.is_overdue,
            ..Self::new()
        }
    }

    /// Looks up the pending checks one at a time, and reports each answer.
    pub(super) fn poll<F>(
        &mut self,
        cx: &mut Context<'_>,
        look_up: impl Fn(CheckKey) -> F,
    ) -> Poll<ReviewEvent>
    where
        F: Future<Output = Option<bool>> + Send + 'static,
    {
        loop {
            if let Some(outcome) = ready!(self.lookup.poll_join_next(cx)) {
                let answer = outcome.ok().flatten();
                self.has_last_lookup_failed = answer.is_none();
                if let Some(answer) = answer {
                    self.has_new_answers = true;
                    self.pending_checks.remove(&self.current_check);
                    self.answers.insert(self.current_check.clone(), answer);
                    return Poll::Ready(ReviewEvent::Answer(self.current_check.clone(), answer));
                }
            }
            if !self.is_overdue && self.deadline <= Instant::now() {
                self.is_overdue = true;
                return Poll::Ready(ReviewEvent::Changed);
            }
            // Apply the answers when all have arrived, or when a failure delays the rest.
            if (self.has_last_lookup_failed || self.pending_checks.is_empty())
                && self.has_new_answers
            {
                self.has_new_answers = false;
                return Poll::Ready(ReviewEvent::Changed);
            }
            let Some(next) = self.next_check() else {
                return Poll::Pending;
            };
            self.current_check = next.clone();
            self.spawn_lookup(look_up(self.current_check.clone()));
        }
    }

    /// Chooses the next check to look up. The order is random, so that neither frequent reloads nor
    /// a check that keeps failing can prevent any other check from being looked up.
    fn next_check(&self) -> Option<&CheckKey> {
        let count = u128::try_from(self.pending_checks.len()).ok()?;
        let start = usize::try_from(entropy().checked_rem(count)?).ok()?;
        // Start at a random position, wrap around, and prefer a check other than the last one.
        self.pending_checks
            .iter()
            .skip(start)
            .chain(&self.pending_checks)
            .find(|key| **key != self.current_check)
            .or_else(|| self.pending_checks.first())
    }

    fn spawn_lookup(&mut self, lookup: impl Future<Output = Option<bool>> + Send + 'static) {
        let has_last_lookup_failed = self.has_last_lookup_failed;
        let task = async move {
            if has_last_lookup_failed {
                let jitter_ms = u64::try_from(entropy() % RETRY_JITTER_MS).unwrap_or(0);
                sleep(Duration::from_millis(RETRY_DELAY_MS + jitter_ms)).await;
            }
            let _permit = LOOKUP_PERMITS.acquire().await.ok()?;
            lookup.await
        };
        if self.is_overdue {
            self.lookup.spawn(task);
        } else {
            // The timeout wakes `poll` at the end of the grace period.
            let deadline = self.deadline;
            self.lookup
                .spawn(async move { timeout_at(deadline, task).await.ok()? });
        }
    }
}

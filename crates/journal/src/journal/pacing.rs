//! Spaces the commits for many slow publishers, which would otherwise get a sync each (ADR 0007).
//!
//! A *slow publisher* does not wait for its confirm to send more, so a short delay costs it no
//! throughput. The caller decides who is one. Any other waiter ends the delay.

use std::time::{Duration, Instant};

/// The time from the start of one commit to the start of the next.
const COMMIT_INTERVAL: Duration = Duration::from_millis(3);
/// The shortest period over which the batches of slow publishers are counted.
const WINDOW: Duration = Duration::from_millis(20);
/// With fewer batches, too few would share a commit.
const BATCHES_PER_MS_MIN: u128 = 1;

pub(super) struct Pacing {
    window_start: Instant,
    batch_count_at_start: u64,
    has_many_batches: bool,
}

impl Pacing {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            window_start: now,
            batch_count_at_start: 0,
            has_many_batches: false,
        }
    }

    /// Returns the time until which the next commit may wait. `batch_count` is the total number of
    /// batches of slow publishers.
    pub(super) fn after_commit(
        &mut self,
        started_at: Instant,
        batch_count: u64,
    ) -> Option<Instant> {
        let elapsed = started_at.saturating_duration_since(self.window_start);
        if elapsed >= WINDOW {
            let count = u128::from(batch_count - self.batch_count_at_start);
            self.has_many_batches = count >= elapsed.as_millis() * BATCHES_PER_MS_MIN;
            self.window_start = started_at;
            self.batch_count_at_start = batch_count;
        }
        self.has_many_batches.then(|| started_at + COMMIT_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_are_spaced_only_while_many_slow_publishers_send() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut pacing = Pacing::new(start);
        assert_eq!(pacing.after_commit(at(20), 19), None);
        assert_eq!(pacing.after_commit(at(40), 119), Some(at(43)));
        assert_eq!(pacing.after_commit(at(43), 120), Some(at(46)));
        assert_eq!(pacing.after_commit(at(1000), 121), None);
    }
}

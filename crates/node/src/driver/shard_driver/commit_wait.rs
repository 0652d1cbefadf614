//! Notices when a shard's output waits unusually long for a commit, as when a majority is away.

/// Commits have stalled once output has waited this long.
const STALL_MS: u64 = 250;

#[derive(Default)]
pub(super) struct CommitWait {
    /// The highest index for which output has waited.
    latest_index: u64,
    /// The index whose wait is being timed.
    timed_index: u64,
    timed_since_ms: u64,
}

impl CommitWait {
    #[inline]
    pub(super) fn record(&mut self, awaited_index: u64, committed_index: u64, now_ms: u64) {
        self.latest_index = self.latest_index.max(awaited_index);
        if self.timed_index <= committed_index {
            self.timed_index = self.latest_index;
            self.timed_since_ms = now_ms;
        }
    }

    pub(super) fn has_stalled(&mut self, committed_index: u64, now_ms: u64) -> bool {
        self.record(0, committed_index, now_ms);
        now_ms.saturating_sub(self.timed_since_ms) >= STALL_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_wait_for_one_commit_is_a_stall() {
        let mut wait = CommitWait::default();
        assert!(!wait.has_stalled(0, 5000), "nothing waits");
        wait.record(1, 0, 6000);
        wait.record(2, 0, 6100);
        assert!(!wait.has_stalled(0, 6200));
        assert!(wait.has_stalled(0, 6300));
        assert!(!wait.has_stalled(1, 6400));
        assert!(wait.has_stalled(1, 6700));
        assert!(!wait.has_stalled(2, 6800));
        assert!(!wait.has_stalled(2, 9000));
    }
}

use super::*;

const READ_BYTES: u64 = 64 << 10;
const SHARED_READS: u64 = SHARED_BYTES_MIN / READ_BYTES;
const ALONE_READS: u64 = SHARED_READS * UNSHARED_LIMIT_FACTOR;

/// A client with a shard of its own.
struct Publisher<'a> {
    turns: &'a CommitQuotaPolicy,
    turn: CommitQuota,
    last: AppendedBatch,
}

impl<'a> Publisher<'a> {
    fn new(turns: &'a CommitQuotaPolicy, id: u64) -> Self {
        let last = AppendedBatch {
            connection: ConnectionId(id),
            appended_at: turns.created_at,
            last_index: 0,
            bytes: 0,
            committed_index: 0,
            is_awaited: true,
        };
        let turn = CommitQuota::default();
        Self { turns, turn, last }
    }

    fn publish(&mut self, bytes: u64) {
        self.last.last_index += 1;
        self.last.bytes = bytes;
        self.turns.record_batch(&self.turn, self.last);
    }

    /// Commits everything, then returns how many batches of that size it takes to reach the limit.
    fn fill(&mut self, bytes: u64) -> u64 {
        self.last.committed_index = self.last.last_index;
        self.turn.awaited_index.store(0, Relaxed);
        while !self.turn.must_wait() {
            self.publish(bytes);
            assert!(self.last.last_index < 1_000_000, "there is no limit");
        }
        self.last.last_index - self.last.committed_index
    }
}

#[test]
fn the_limit_is_low_only_while_a_quiet_client_waits_for_commits() {
    let turns = CommitQuotaPolicy::new();
    let mut bulk = Publisher::new(&turns, 1);
    let mut quiet = Publisher::new(&turns, 2);
    assert_eq!(bulk.fill(READ_BYTES), ALONE_READS);
    quiet.publish(100);
    for _ in 0..3 {
        assert_eq!(bulk.fill(READ_BYTES), SHARED_READS);
        assert_eq!(
            bulk.turn.awaited_index.load(Relaxed),
            bulk.last.committed_index + 1
        );
    }
    assert!(!quiet.turn.must_wait());
    bulk.last.appended_at += Duration::from_millis(CLASSIFICATION_MS);
    assert_eq!(bulk.fill(READ_BYTES), ALONE_READS);
}

#[test]
fn bulk_publishers_and_publishers_without_confirms_do_not_lower_the_limit() {
    let turns = CommitQuotaPolicy::new();
    let [mut first, mut second, mut third] = [1, 2, 3].map(|id| Publisher::new(&turns, id));
    third.last.is_awaited = false;
    for seconds in 0..6 {
        let at = turns.created_at + Duration::from_secs(seconds);
        first.last.appended_at = at;
        second.last.appended_at = at;
        third.last.appended_at = at;
        third.publish(100);
        let reads = [first.fill(READ_BYTES), second.fill(READ_BYTES)];
        assert!(seconds * 1000 < CLASSIFICATION_MS || reads == [ALONE_READS; 2]);
    }
}

#[test]
fn a_message_over_the_limit_never_waits_for_itself() {
    let turns = CommitQuotaPolicy::new();
    assert_eq!(Publisher::new(&turns, 1).fill(128 << 20), 2);
}

#[test]
fn the_limit_follows_the_fastest_commit() {
    let turns = CommitQuotaPolicy::new();
    assert_eq!(turns.shared_bytes_max(), SHARED_BYTES_MIN);
    for (millis, bytes) in [(10, 10_000_000), (2, 2_000_000), (50, 2_000_000)] {
        turns.observe_commit(Duration::from_millis(millis));
        assert_eq!(turns.shared_bytes_max(), bytes);
    }
    turns.observe_commit(Duration::from_micros(100));
    assert_eq!(turns.shared_bytes_max(), SHARED_BYTES_MIN);
}

#[test]
fn small_batches_are_counted_together() {
    let turns = CommitQuotaPolicy::new();
    let mut bulk = Publisher::new(&turns, 1);
    assert_eq!(bulk.fill(1024), ALONE_READS * 64);
    let runs = bulk.turn.backlog.lock().as_ref().unwrap().runs.len();
    assert_eq!(runs as u64, ALONE_READS * READ_BYTES / RUN_BYTES_MIN);
}

#[tokio::test]
async fn a_wait_ends_with_the_commit_or_without_one() {
    let turns = CommitQuotaPolicy::new();
    let mut bulk = Publisher::new(&turns, 1);
    bulk.fill(READ_BYTES);
    let commit = |index| async move { assert_eq!(index, 1) };
    bulk.turn.wait(commit).await;
    assert!(!bulk.turn.must_wait());
    bulk.publish(READ_BYTES);
    assert!(bulk.turn.must_wait());
    bulk.turn.wait(|_| std::future::pending::<()>()).await;
    bulk.publish(READ_BYTES);
    assert!(!bulk.turn.must_wait(), "it has its whole limit again");
}

#[test]
fn a_publisher_is_slow_only_after_a_pause() {
    let turns = CommitQuotaPolicy::new();
    let Publisher { turn, mut last, .. } = Publisher::new(&turns, 1);
    for (at_ms, is_slow) in [(500, false), (600, true), (699, false), (1699, true)] {
        last.appended_at = turns.created_at + Duration::from_millis(at_ms);
        assert_eq!(turns.record_batch(&turn, last), is_slow, "{at_ms}");
    }
}

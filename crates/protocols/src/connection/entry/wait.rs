//! The time limits for a tunnelled client that waits for a leader.
//!
//! A tunnel forwards a client's traffic to the leader of its virtual host. When that leader is lost
//! or hands over (a *move*), the client waits for the next leader's *offer* to continue the
//! connection.

use menzil_node::cluster::state::WaitingClients;

/// The range of the interval at which a wait is checked, which bounds the delay of its limits.
/// Offers and changes of the cluster are handled at once.
const CHECK_INTERVAL_MS_MIN: u64 = 200;
const CHECK_INTERVAL_MS_MAX: u64 = 5000;
/// How long to wait after a tunnel's reset while its leader still seems to lead. If the leader has
/// failed or was replaced, this node learns of it within this time.
const SAME_LEADER_TIMEOUT_MS: u64 = 3000;
/// How long to wait for the offer of a known new leader. It makes its offers only once the virtual
/// host has started, which for a large one is several seconds after it has announced itself.
const LATER_LEADER_TIMEOUT_MS: u64 = 15_000;
/// The end of a planned move may take this long, even if `cluster_leader_wait_seconds` is lower.
const MOVE_TIMEOUT_MS: u64 = 30_000;

/// What a waiting client can expect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expectation {
    /// The client waits for an election, or for a leader to answer its request to resume.
    Unknown,
    /// The leader has paused the client, and is sending its handoff. This time is not counted,
    /// because the leader ends its term once the handoff makes no progress.
    Handoff,
    /// The end of a planned move, which includes the next leader's import of the handoff.
    Move,
    /// The leader has dropped the tunnel but still leads. No offer comes unless that changes.
    SameLeader,
    /// An offer from the leader of that term.
    LaterLeader(u64),
}

/// One client's wait for a leader.
pub(super) struct LeaderWait {
    started_at_ms: u64,
    /// The start of the wait, the end of its handoff, or the last resumption of another client.
    counted_since_ms: u64,
    checked_at_ms: u64,
    check_interval_ms: u64,
    expectation: Expectation,
    expectation_since_ms: u64,
}

impl LeaderWait {
    pub(super) fn new(now_ms: u64) -> Self {
        Self {
            started_at_ms: now_ms,
            counted_since_ms: now_ms,
            checked_at_ms: now_ms,
            check_interval_ms: CHECK_INTERVAL_MS_MIN,
            expectation: Expectation::Unknown,
            expectation_since_ms: now_ms,
        }
    }

    pub(super) fn started_at_ms(&self) -> u64 {
        self.started_at_ms
    }

    /// When [`LeaderWait::is_over`] is to be called next.
    pub(super) fn deadline_ms(&self) -> u64 {
        self.checked_at_ms + self.check_interval_ms
    }

    /// Adapts the wait to the other clients of the virtual host. The limits start again whenever
    /// one of them resumes. Each that waits adds a millisecond to the interval, because frequent
    /// checks by many clients would take the processor time that the change of leader needs.
    pub(super) fn observe(&mut self, others: WaitingClients) {
        self.check_interval_ms = others
            .count
            .clamp(CHECK_INTERVAL_MS_MIN, CHECK_INTERVAL_MS_MAX);
        self.counted_since_ms = self.counted_since_ms.max(others.last_resumed_ms);
        self.expectation_since_ms = self.expectation_since_ms.max(others.last_resumed_ms);
    }

    /// Records the current expectation. Returns whether the whole wait has reached `limit_ms`, or
    /// the expected event is overdue.
    pub(super) fn is_over(&mut self, now_ms: u64, expectation: Expectation, limit_ms: u64) -> bool {
        self.checked_at_ms = now_ms;
        if self.expectation == Expectation::Handoff {
            self.counted_since_ms = now_ms;
        }
        if self.expectation != expectation {
            self.expectation = expectation;
            self.expectation_since_ms = now_ms;
        }
        let (total_ms_max, expectation_ms_max) = match expectation {
            Expectation::Unknown => (limit_ms, u64::MAX),
            Expectation::Handoff => return false,
            Expectation::Move => (limit_ms.max(MOVE_TIMEOUT_MS), u64::MAX),
            Expectation::SameLeader => (limit_ms, SAME_LEADER_TIMEOUT_MS),
            Expectation::LaterLeader(_) => (limit_ms, LATER_LEADER_TIMEOUT_MS),
        };
        now_ms.saturating_sub(self.counted_since_ms) >= total_ms_max
            || now_ms.saturating_sub(self.expectation_since_ms) >= expectation_ms_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The time at which a wait ends, if its expectation changes at these times.
    fn end_ms(limit_ms: u64, expectations: &[(u64, Expectation)]) -> u64 {
        let mut wait = LeaderWait::new(0);
        let mut now_ms = 0;
        loop {
            let (_, expectation) = expectations.iter().rfind(|(at, _)| *at <= now_ms).unwrap();
            if wait.is_over(now_ms, *expectation, limit_ms) {
                return now_ms;
            }
            now_ms = wait.deadline_ms();
        }
    }

    #[test]
    fn a_wait_continues_while_other_clients_resume() {
        let expectation = Expectation::LaterLeader(2);
        let mut wait = LeaderWait::new(0);
        assert!(!wait.is_over(0, expectation, 30_000));
        wait.observe(WaitingClients {
            count: 18_000,
            last_resumed_ms: 50_000,
        });
        assert!(!wait.is_over(60_000, expectation, 30_000));
        assert_eq!(wait.deadline_ms(), 65_000);
        assert!(wait.is_over(65_000, expectation, 30_000));
    }

    #[test]
    fn the_time_of_a_handoff_is_not_counted() {
        let slow_move = [(0, Expectation::Handoff), (90_000, Expectation::Move)];
        assert_eq!(end_ms(1000, &slow_move), 120_000);
    }

    #[test]
    fn a_wait_ends_at_its_limit_or_when_no_offer_can_be_expected() {
        use Expectation::{LaterLeader, Move, SameLeader, Unknown};
        assert_eq!(end_ms(30_000, &[(0, Unknown)]), 30_000);
        assert_eq!(end_ms(30_000, &[(0, SameLeader)]), 3000);
        assert_eq!(end_ms(30_000, &[(0, SameLeader), (1000, Unknown)]), 30_000);
        let elections = [(0, Unknown), (2000, LaterLeader(2)), (6000, LaterLeader(3))];
        assert_eq!(end_ms(30_000, &elections), 21_000);
        assert_eq!(end_ms(8000, &elections), 8000);
        assert_eq!(end_ms(1000, &[(0, Move)]), 30_000);
        assert_eq!(end_ms(1000, &[(0, Move), (4000, Unknown)]), 4000);
    }
}

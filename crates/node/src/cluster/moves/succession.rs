//! Chooses the successor of a move, and decides when no voter will take the handoff.
//!
//! Invariant: a move is refused, or discards its messages if it is forced, only after each voter
//! has refused, is known to be out of service, or has not accepted within [`PATIENCE`]. A voter is
//! out of service if it has announced a drain or a stop, or if its port is closed.
//!
//! An *attempt* offers the handoff in rounds until a voter accepts it. A failure after that ends
//! the attempt and discards nothing. The engine or the operator's command then plans the next
//! attempt, which has the full patience again.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_base::log;
use menzil_cluster::{Candidate, GroupId, Leadership, NodeId};
use tokio::time::sleep;

use super::entry_nodes;
use super::progress::CHECK_INTERVAL;
use super::transport::{Refusal, Successor};
use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::driver::move_state::FailedAttempts;
use crate::driver::shard_driver::ShardDriver;
use crate::resources::monitor::unacked;

/// How long an attempt waits for the voters that have not answered its first round.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);
/// A voter counts as refusing once this many attempts have failed with it.
const FAILURES_MAX: u32 = 2;
/// A forced move ignores [`FAILURES_MAX`] for this long, which is all the time that a signal has.
const FORCED_RETRY_PERIOD: Duration = Duration::from_secs(30);
/// How long failed attempts are remembered. This includes the election and import between two.
const FAILURE_LIFETIME: Duration = Duration::from_mins(1);

/// One attempt's search for a successor.
pub(super) struct Search {
    leadership: Arc<Leadership>,
    shard: Arc<ShardDriver>,
    is_forced: bool,
    earlier: Option<FailedAttempts>,
    /// The last answer of each voter that has not accepted.
    answers: BTreeMap<NodeId, Refusal>,
    /// The used part of [`PATIENCE`]. Waiting for other moves does not count.
    waited: Duration,
}

/// What follows a round in which no voter has accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    Round,
    /// No voter can lead now, so the attempt ends without a decision.
    Cancel,
    /// No voter takes the handoff. This one can lead without it.
    GiveUp(NodeId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VoterState {
    /// The voter can lead, and has not refused.
    Ready,
    /// The voter can lead, but has refused.
    Refusing,
    /// The voter is unreachable or far behind, and could still accept.
    Silent,
    /// The voter cannot lead, and is not waited for.
    Absent,
}

impl Search {
    pub(super) fn new(
        node: &Node,
        shard: &Arc<ShardDriver>,
        leadership: &Arc<Leadership>,
        is_forced: bool,
    ) -> Self {
        let mut attempts = node.moves.failed_attempts.lock();
        attempts.retain(|_, failed| failed.last_at.elapsed() < FAILURE_LIFETIME);
        let earlier = attempts
            .get(&leadership.group)
            .filter(|failed| failed.were_forced == is_forced)
            .cloned();
        let answers = earlier
            .iter()
            .flat_map(|failed| &failed.refusals)
            .map(|(id, reason)| (*id, Refusal::Refused(reason.clone())))
            .collect();
        Self {
            leadership: Arc::clone(leadership),
            shard: Arc::clone(shard),
            is_forced,
            earlier,
            answers,
            waited: Duration::ZERO,
        }
    }

    /// Offers a handoff of `bytes` to each ready voter until one accepts. Those that do not reach
    /// all entry nodes are asked last, so no acceptance is ever given up.
    pub(super) async fn run_round(
        &mut self,
        node: &Node,
        cluster: &Cluster,
        bytes: u64,
    ) -> Option<(NodeId, Successor)> {
        let mut voters = self.voters(cluster);
        voters.retain(|(_, state)| *state == VoterState::Ready);
        voters.sort_by_key(|(id, _)| self.earlier.as_ref()?.counts.get(id).copied());
        let has_choice = voters.len() > 1;
        let group = self.leadership.group;
        let mut cut_off = Vec::new();
        for (id, _) in voters {
            if has_choice && entry_nodes::is_cut_off(cluster, &self.shard, group, id).await {
                cut_off.push(id);
            } else if let Some(successor) = self.offer(node, cluster, id, bytes).await {
                return Some((id, successor));
            }
        }
        for id in cut_off {
            if let Some(successor) = self.offer(node, cluster, id, bytes).await {
                return Some((id, successor));
            }
        }
        None
    }

    async fn offer(
        &mut self,
        node: &Node,
        cluster: &Cluster,
        to: NodeId,
        bytes: u64,
    ) -> Option<Successor> {
        if !self.voters(cluster).contains(&(to, VoterState::Ready)) {
            return None;
        }
        let started_at = Instant::now();
        let group = self.leadership.group;
        let term = self.leadership.raft_term();
        let delivery_bytes = (!self.is_forced).then(|| unacked::delivery_bytes(&self.shard));
        let connect = Box::pin(Successor::connect(
            node,
            cluster,
            to,
            group,
            term,
            bytes,
            delivery_bytes,
        ));
        let refusal = match while_alive(cluster, to, connect).await {
            Ok(successor) => return Some(successor),
            Err(refusal) => refusal,
        };
        if matches!(refusal, Refusal::Failed(_)) && !self.waited.is_zero() {
            self.waited += started_at.elapsed();
        }
        self.answers.insert(to, refusal);
        None
    }

    /// Waits after a round without an acceptance, as long as only a silent voter could accept.
    pub(super) async fn wait(&mut self, cluster: &Cluster, is_wanted: impl Fn() -> bool) -> Next {
        let mut has_slept = false;
        while is_wanted() {
            match decide(&self.voters(cluster), self.waited) {
                Some(next) if has_slept || next != Next::Round => return next,
                Some(_) | None => {}
            }
            if self.waited.is_zero() {
                log::info(
                    "waiting for a voter to accept a virtual host",
                    &[("virtual_host", &self.shard.name)],
                );
            }
            sleep(CHECK_INTERVAL).await;
            self.waited += CHECK_INTERVAL;
            has_slept = true;
        }
        Next::Cancel
    }

    /// Returns the reason why this voter has not accepted.
    pub(super) fn take_answer(&mut self, voter: NodeId) -> Refusal {
        self.answers.remove(&voter).unwrap_or_else(no_answer)
    }

    /// Records for the next attempt that this one has failed after `voter` accepted it.
    pub(super) fn record_failure(&self, node: &Node, voter: NodeId, refusal: &Refusal) {
        let now = Instant::now();
        let mut failed = self
            .earlier
            .clone()
            .unwrap_or_else(|| no_failures(self.is_forced, now));
        add_failure(&mut failed, voter, refusal, now);
        let mut attempts = node.moves.failed_attempts.lock();
        attempts.insert(self.leadership.group, failed);
    }

    fn voters(&self, cluster: &Cluster) -> Vec<(NodeId, VoterState)> {
        let candidates = cluster.engine().successor_candidates(self.leadership.group);
        if self.leadership.has_ended() {
            return Vec::new();
        }
        let classify = |Candidate { id, is_ready }| {
            let answer = self.answers.get(&id);
            let has_refused = matches!(
                answer,
                Some(Refusal::Disabled | Refusal::Refused(_) | Refusal::NoRoom(_))
            );
            let state = match (is_ready, has_refused) {
                (true, false) => VoterState::Ready,
                (true, true) => VoterState::Refusing,
                (false, false) if !cluster.peers.is_port_closed(id) => VoterState::Silent,
                (false, _) => VoterState::Absent,
            };
            (id, state)
        };
        candidates.into_iter().map(classify).collect()
    }
}

/// Applies the module's invariant. Returns `None` if the move must wait.
fn decide(voters: &[(NodeId, VoterState)], waited: Duration) -> Option<Next> {
    let find = |wanted| {
        voters
            .iter()
            .find_map(|(id, state)| (*state == wanted).then_some(*id))
    };
    let ready = find(VoterState::Ready);
    let Some(fallback) = find(VoterState::Refusing).or(ready) else {
        return Some(Next::Cancel);
    };
    if waited >= PATIENCE || ready.or_else(|| find(VoterState::Silent)).is_none() {
        return Some(Next::GiveUp(fallback));
    }
    ready.map(|_| Next::Round)
}

/// Applies the invariant while the engine plans no move, because no voter is ready. Returns whether
/// a drain or a stop that has seen no move for `waited` must continue to wait.
pub(super) fn awaits_voter(node: &Node, cluster: &Cluster, waited: Duration) -> bool {
    let has_voter = |group| {
        let candidates = cluster.engine().successor_candidates(group);
        candidates
            .iter()
            .any(|voter| !cluster.peers.is_port_closed(voter.id))
    };
    // A shard that has not started may be importing the handoff of a failed attempt.
    let may_have_messages = |group| {
        node.shards.get_by_group(group).is_none_or(|shard| {
            shard.is_deleted() || shard.inspect(|shard| shard.count_transient_messages(1)) > 0
        })
    };
    let is_waiting =
        |group| group != GroupId::CATALOG && has_voter(group) && may_have_messages(group);
    let placements = node.catalog.read().placements();
    waited < PATIENCE && node.keeps_connections() && placements.into_keys().any(is_waiting)
}

/// Whether the group's move continues one that a voter has accepted.
pub(super) fn has_failed_attempt(node: &Node, group: GroupId) -> bool {
    node.moves.failed_attempts.lock().contains_key(&group)
}

/// Forgets the failed attempts of a move that has ended.
pub(super) fn forget_attempts(node: &Node, group: GroupId) {
    node.moves.failed_attempts.lock().remove(&group);
}

/// Runs `exchange`, and fails as soon as the voter counts as down.
pub(super) async fn while_alive<T>(
    cluster: &Cluster,
    voter: NodeId,
    exchange: impl Future<Output = Result<T, Refusal>>,
) -> Result<T, Refusal> {
    let exchange = Box::pin(async { Some(exchange.await) });
    let answer = cluster.while_alive(voter, exchange).await;
    answer.unwrap_or_else(|| Err(no_answer()))
}

fn no_answer() -> Refusal {
    Refusal::Failed(io::ErrorKind::HostUnreachable.into())
}

fn no_failures(is_forced: bool, now: Instant) -> FailedAttempts {
    FailedAttempts {
        first_at: now,
        last_at: now,
        were_forced: is_forced,
        counts: BTreeMap::new(),
        refusals: BTreeMap::new(),
    }
}

fn add_failure(failed: &mut FailedAttempts, voter: NodeId, refusal: &Refusal, now: Instant) {
    failed.last_at = now;
    let count = failed.counts.entry(voter).or_default();
    *count += 1;
    let has_time = failed.were_forced && now < failed.first_at + FORCED_RETRY_PERIOD;
    let may_retry = matches!(refusal, Refusal::Failed(_)) && (*count < FAILURES_MAX || has_time);
    if !may_retry {
        failed.refusals.insert(voter, refusal.to_string());
    }
}

#[cfg(test)]
mod tests {
    use super::VoterState::{Absent, Ready, Refusing, Silent};
    use super::*;

    #[test]
    fn a_move_gives_up_only_if_no_voter_can_accept_or_its_patience_has_ended() {
        let give_up = Some(Next::GiveUp(1));
        let round = Some(Next::Round);
        let cancel = Some(Next::Cancel);
        for (first, second, at_start, at_end) in [
            (Ready, Ready, round, give_up),
            (Ready, Silent, round, give_up),
            (Ready, Absent, round, give_up),
            (Refusing, Ready, round, give_up),
            (Refusing, Refusing, give_up, give_up),
            (Refusing, Silent, None, give_up),
            (Refusing, Absent, give_up, give_up),
            (Silent, Silent, cancel, cancel),
            (Silent, Absent, cancel, cancel),
            (Absent, Absent, cancel, cancel),
        ] {
            let mut voters = [(1, first), (2, second)];
            for _ in 0..if first == second { 1 } else { 2 } {
                assert_eq!(decide(&voters, Duration::ZERO), at_start, "{voters:?}");
                assert_eq!(decide(&voters, PATIENCE), at_end, "{voters:?}");
                voters.reverse();
            }
        }
    }

    #[test]
    fn a_forced_move_repeats_failed_attempts_while_it_has_time() {
        let now = Instant::now();
        let mut failed = no_failures(true, now);
        for _ in 0..10 {
            add_failure(&mut failed, 1, &no_answer(), now);
        }
        add_failure(&mut failed, 2, &Refusal::Disabled, now);
        assert!(failed.refusals.keys().eq(&[2]));
        for voter in [1, 3] {
            add_failure(&mut failed, voter, &no_answer(), now + FORCED_RETRY_PERIOD);
        }
        assert!(failed.refusals.keys().eq(&[1, 2]));
    }

    #[test]
    fn an_unforced_move_tries_each_voter_twice() {
        let now = Instant::now();
        let mut failed = no_failures(false, now);
        for voter in [1, 2, 1] {
            add_failure(&mut failed, voter, &no_answer(), now);
        }
        assert!(failed.refusals.keys().eq(&[1]));
    }
}

//! A replica's timers, which start elections and detect that a group is idle.
//!
//! An idle group becomes *quiescent*: it gets no ticks and sends no heartbeats. Its followers rely
//! on the pings of the leader's node, and start an election when those stop.

use menzil_journal::Disk;
use raft::StateRole;
use raft::eraftpb::Message;

use super::{HASH_MULTIPLIER, Replica, ReplicaContext};
use crate::group::{GroupId, Members, NodeId};
use crate::proposal::Urgency;

/// Ticks without work after which a group goes quiescent.
const IDLE_TICKS: u32 = 6;
/// How often an early election is tried.
const EARLY_ELECTION_TRIES: u32 = 8;
/// The interval between two attempts of one node.
const ELECTION_RETRY_TICKS: u32 = 3;
/// The interval between the first attempts of two nodes.
const ELECTION_STAGGER_TICKS: u32 = 2;
/// For how long a follower supports only its last leader, after it was paused or had no majority.
pub(super) const LEADER_PREFERENCE_TICKS: u64 = 20;

#[derive(Debug, Default)]
pub(crate) struct Timers {
    pub(crate) is_quiescent: bool,
    idle_ticks: u32,
    /// The election timeout; it comes from the seed, so that a simulation repeats.
    timeout_ticks: usize,
    early_election: Option<EarlyElection>,
    /// The last leader that this replica knew, unless that was this node.
    last_leader: Option<NodeId>,
    /// The last other node that this replica has followed, and its term.
    followed: Option<(NodeId, u64)>,
    /// The end of the preference for that leader that follows the loss of a majority.
    prefers_leader_until_tick: u64,
    /// For how long another voter has reached more nodes than this leader.
    pub(super) cut_off_ticks: u32,
}

/// An election that starts before the timeout, because the term is known to have no leader.
#[derive(Clone, Copy, Debug)]
struct EarlyElection {
    term: u64,
    delay_ticks: u32,
    attempts_left: u32,
}

impl<D: Disk> Replica<D> {
    pub(crate) fn wake(&mut self) {
        self.timers.is_quiescent = false;
        self.timers.idle_ticks = 0;
    }

    /// Advances the timers by one tick. `intended` is the membership that the catalog specifies.
    pub(crate) fn tick(&mut self, intended: Option<&Members>, context: &mut ReplicaContext<D>) {
        if self.is_raft_leader() {
            return self.tick_leader(intended, context);
        }
        self.wake_silent_leader(context);
        if self.raw_node.raft.election_elapsed == 0 || self.timers.timeout_ticks == 0 {
            self.timers.timeout_ticks = self.choose_election_timeout(context);
        }
        let timeout = self.timers.timeout_ticks;
        let raft = &mut self.raw_node.raft;
        // Replace Raft's own random timeout by the one derived from the seed.
        raft.set_randomized_election_timeout(timeout);

        // A replica that may not campaign yet stays at its timeout, and campaigns as soon as it
        // may.
        if raft.election_elapsed + 1 >= timeout && !self.may_campaign() {
            self.raw_node.raft.election_elapsed = timeout;
        } else {
            self.raw_node.tick();
        }
        if let Some(election) = &mut self.timers.early_election {
            election.delay_ticks = election.delay_ticks.saturating_sub(1);
            self.campaign_if_due();
        }
    }

    fn tick_leader(&mut self, intended: Option<&Members>, context: &mut ReplicaContext<D>) {
        if !self.raw_node.raft.promotable() {
            // This node has committed its own removal, which an earlier leader proposed. Raft would
            // keep this node as the leader, although a removed node cannot propose entries.
            self.raw_node.ping();
            return self.step_down();
        }

        self.raw_node.tick();
        self.propose(Urgency::NextTick, context);
        self.tick_snapshot_pauses();
        self.report_full_followers(context);
        let is_busy = self.hand_over_if_unfit(context)
            || self.save_members(context)
            || intended.is_some_and(|intended| self.change_membership(intended, context));
        self.update_quorum_disk_space(context);

        if is_busy || !self.is_idle(context) {
            return self.wake();
        }
        self.timers.idle_ticks += 1;
        if self.timers.idle_ticks >= IDLE_TICKS {
            self.timers.is_quiescent = true;
            // This last heartbeat tells the followers to become quiescent too.
            self.raw_node.ping();
        }
    }

    /// Whether this replica is a quiescent follower whose leader is alive and still claims the group.
    pub(super) fn follows_idle_leader(&self, context: &ReplicaContext<D>) -> bool {
        self.timers.is_quiescent && self.has_live_leader(context)
    }

    fn has_live_leader(&self, context: &ReplicaContext<D>) -> bool {
        let leader = self.raw_node.raft.leader_id;
        context.nodes.claimed_term(leader, self.group).is_some()
    }

    /// Asks a live leader for heartbeats, which also restarts the election timer. Local work, such
    /// as a reload, wakes a follower while its leader stays quiescent. That follower would
    /// otherwise time out, and win with the vote of any node that cannot reach the leader.
    fn wake_silent_leader(&mut self, context: &ReplicaContext<D>) {
        let raft = &self.raw_node.raft;
        let is_silent = raft.election_elapsed >= context.options.election_ticks().start / 2;
        if is_silent && self.has_live_leader(context) {
            self.report_commit(raft.leader_id, raft.term);
        }
    }

    pub(super) fn step_down(&mut self) {
        let term = self.raw_node.raft.term;
        self.raw_node.raft.become_follower(term, raft::INVALID_ID);
        self.wake();
    }

    /// Whether everything is committed, and every live member knows that.
    fn is_idle(&self, context: &ReplicaContext<D>) -> bool {
        let last = self.last_index();
        let mut followers = self.followers();
        self.is_promoted()
            && self.applied.point.index == last
            && followers.all(|(id, progress)| {
                !context.nodes.is_alive(id)
                    || progress.matched.min(progress.committed_index) == last
            })
    }

    /// Whether this node may stand for election. Raft requires the whole log of a new leader to be
    /// on disk.
    fn may_campaign(&self) -> bool {
        let raft = &self.raw_node.raft;
        raft.promotable()
            && raft.raft_log.persisted == self.last_index()
            && !self.is_syncing()
            && !self.lacks_first_entry()
    }

    /// Chooses an election timeout. A node with an alarm gets one of the two longest timeouts, so
    /// that another node wins if it can.
    fn choose_election_timeout(&self, context: &ReplicaContext<D>) -> usize {
        let random = seeded_hash(
            context.options.seed,
            [context.nodes.local_id, self.group.0, context.ticks],
        );
        let ticks = context.options.election_ticks();
        if context.nodes.has_alarm(context.nodes.local_id) {
            let longest = ticks.end - 1;
            return if random.is_multiple_of(2) {
                longest - 1
            } else {
                longest
            };
        }
        ticks.start + usize::try_from(random % ticks.len() as u64).unwrap_or_default()
    }

    /// Returns the other node that led in `term`, if this replica still knows it.
    pub(super) fn leader_of_term(&self, term: u64) -> Option<NodeId> {
        let (leader, followed_term) = self.timers.followed?;
        (followed_term == term).then_some(leader)
    }

    /// Helps the last leader to win the election after a gap, because it may still have its clients
    /// and transient messages. That node stands as soon as it can, and the others wait for it.
    pub(super) fn prepare_reelection(&mut self, context: &ReplicaContext<D>) {
        let raft = &self.raw_node.raft;
        if raft.leader_id != raft::INVALID_ID {
            self.timers.last_leader = (raft.leader_id != raft.id).then_some(raft.leader_id);
            if let Some(leader) = self.timers.last_leader {
                self.timers.followed = Some((leader, raft.term));
            }
            self.timers.prefers_leader_until_tick = 0;
        } else if !self.members.has_quorum(|id| context.nodes.is_alive(id)) {
            self.timers.prefers_leader_until_tick = context.ticks + LEADER_PREFERENCE_TICKS;
        } else if self.expects_reelection(context) && self.timers.early_election.is_none() {
            self.schedule_election(0);
        }
    }

    /// Whether this node has a suspended leadership and a live majority, and has voted for no other
    /// node in this term.
    fn expects_reelection(&self, context: &ReplicaContext<D>) -> bool {
        let raft = &self.raw_node.raft;
        self.is_suspended()
            && [raft::INVALID_ID, raft.id].contains(&raft.vote)
            && self.members.has_quorum(|id| context.nodes.is_alive(id))
    }

    /// Whether to ignore a request for a pre-vote in favour of the last leader. To Raft, that is a
    /// lost message. The followers of a leader that crashes keep their majority, and do not wait.
    pub(super) fn prefers_other_candidate(
        &self,
        request: &Message,
        context: &ReplicaContext<D>,
    ) -> bool {
        if self.expects_reelection(context) {
            // An entry of a later term shows that another node has taken over.
            return request.log_term <= self.raw_node.raft.raft_log.last_term();
        }
        let timers = &self.timers;
        let until_tick = timers
            .prefers_leader_until_tick
            .max(context.prefers_leaders_until_tick);
        self.group != GroupId::CATALOG
            && context.ticks < until_tick
            && timers
                .last_leader
                .is_some_and(|leader| leader != request.from)
    }

    /// Stands for election after `delay_ticks` ticks, unless a leader appears.
    pub(crate) fn schedule_election(&mut self, delay_ticks: u32) {
        self.timers.early_election = Some(EarlyElection {
            term: self.raw_node.raft.term,
            delay_ticks,
            attempts_left: EARLY_ELECTION_TRIES,
        });
        self.campaign_if_due();
    }

    fn campaign_if_due(&mut self) {
        let Some(mut election) = self.timers.early_election.take() else {
            return;
        };
        let raft = &self.raw_node.raft;
        let is_obsolete = raft.term != election.term || raft.leader_id != raft::INVALID_ID;
        if is_obsolete || election.attempts_left == 0 {
            return;
        }

        let is_due = election.delay_ticks == 0 && raft.state != StateRole::Candidate;
        if is_due && self.may_campaign() {
            election.delay_ticks = ELECTION_RETRY_TICKS;
            election.attempts_left -= 1;
            // The result is ignored, because starting a campaign cannot fail.
            let _ = self.raw_node.campaign();
        }
        self.timers.early_election = Some(election);
    }

    /// Handles the loss of another member. A leader without a live majority steps down, and a
    /// follower that has lost its leader schedules an election.
    pub(crate) fn mark_lost(&mut self, node: NodeId, context: &mut ReplicaContext<D>) {
        if self.is_raft_leader() {
            self.raw_node.report_unreachable(node);
            self.update_quorum_disk_space(context);
            context.has_new_claims = true;
            if !self.members.has_quorum(|id| context.nodes.is_alive(id)) {
                self.step_down();
            }
        } else if self.raw_node.raft.leader_id == node {
            self.raw_node.raft.leader_id = raft::INVALID_ID;
            self.wake();
            self.schedule_election(self.election_rank(context) * ELECTION_STAGGER_TICKS);
        }
    }

    /// Returns this node's position in the order in which the live voters stand for election.
    /// Voters with an alarm come last. The order differs by group, which spreads the leaders over
    /// the nodes.
    fn election_rank(&self, context: &ReplicaContext<D>) -> u32 {
        let mut voters = self.members.voters.clone();
        voters.retain(|id| context.nodes.is_alive(*id));
        voters.sort_unstable();
        let shift = self.group.0.checked_rem(voters.len() as u64);
        voters.rotate_left(usize::try_from(shift.unwrap_or(0)).unwrap_or(0));
        voters.sort_by_key(|id| context.nodes.has_alarm(*id));
        let place = (0..)
            .zip(voters)
            .find(|(_, id)| *id == context.nodes.local_id);
        place.map_or(0, |(place, _)| place)
    }
}

/// Derives a pseudorandom number from a seed and further inputs.
fn seeded_hash(seed: u64, inputs: [u64; 3]) -> u64 {
    // A multiplication mixes the high bits best, so the rotation moves them to the low end.
    const ROTATION_BITS: u32 = 29;
    let mut hash = seed;
    for input in inputs {
        hash = (hash ^ input)
            .wrapping_mul(HASH_MULTIPLIER)
            .rotate_left(ROTATION_BITS);
    }
    hash
}

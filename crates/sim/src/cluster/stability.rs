//! Checks that the leaders of virtual hosts stay through faults that leave them a majority.
//!
//! The run has one fault at a time: a cut or slow link, a paused follower, or a long batch of
//! commands on the leader. Clients are idle in most rounds, because an idle Raft group sends no
//! heartbeats.

use std::collections::BTreeMap;

use menzil_cluster::{GroupId, NodeId};

use super::fault::long_fault_steps;
use super::world::World;
use super::{CheckResult, ensure};

/// The node that founds the cluster, and therefore leads all groups.
const LEADER: NodeId = 1;
/// The steps between two faults, in which followers reconnect and groups become idle.
const CALM_STEPS: u64 = 200;

/// A bug that can be planted around the replication engine; see `PLANTED.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ElectionBug {
    /// A pre-vote starts the election timer of a follower whose leader is idle.
    WokenFollower,
}

impl ElectionBug {
    /// Looks up a bug by its variant name.
    pub fn from_name(name: &str) -> Option<Self> {
        (name == "WokenFollower").then_some(Self::WokenFollower)
    }
}

impl World {
    /// Injects faults for about `steps` steps, and checks after each that no election took place.
    pub(super) fn check_stability(&mut self, steps: u64) -> CheckResult {
        self.idle_until = u64::MAX;
        self.wait_for(Self::check_formed)?;
        self.run_steps(CALM_STEPS)?;
        let terms = self.led_terms();

        let end = self.env.step + steps;
        while self.env.step < end {
            if self.env.prng.one_in(4) {
                self.idle_until = 0;
            }
            let steps = long_fault_steps(&mut self.env.prng);
            let kind = self.inject_minor_fault(self.env.step + steps);
            self.run_steps(steps / 2)?;
            self.wake_followers();
            self.run_steps(steps - steps / 2)?;
            self.idle_until = u64::MAX;
            self.run_steps(CALM_STEPS)?;
            self.wait_for(Self::check_followers_caught_up)?;
            ensure(self.led_terms() == terms, || {
                format!("a leader with a majority was deposed by one of the {kind}")
            })?;
        }
        self.idle_until = 0;
        Ok(())
    }

    fn inject_minor_fault(&mut self, until: u64) -> &'static str {
        // Nodes 2 and 3 vote in every group.
        let follower = self.env.prng.pick(&[2, 3]);
        let (from, to) = self
            .env
            .prng
            .pick(&[(LEADER, follower), (follower, LEADER)]);
        let kind = match self.env.prng.below(6) {
            0..3 => self.cut_link(from, to, until),
            3 => self.slow_down_link(from, to, until),
            4 => {
                self.hosts.get_mut(&follower).expect("it runs").paused_until = until;
                "long pauses"
            }
            _ => {
                self.hosts
                    .get_mut(&LEADER)
                    .expect("it runs")
                    .long_batch_until = until;
                "long batches"
            }
        };
        self.env
            .trace_event(format_args!("{kind}: node {from}, {to}, until {until}"));
        self.env.report.increment(kind, 1);
        kind
    }

    /// Wakes the followers without their leader's knowledge, as the end of a reload does.
    fn wake_followers(&mut self) {
        for (id, host) in self.hosts.iter_mut().filter(|(id, _)| **id != LEADER) {
            for group in host.engine.groups() {
                // A transfer to the node itself is refused, and only wakes the replica.
                host.engine.transfer_leadership(group, *id);
            }
        }
    }

    fn run_steps(&mut self, steps: u64) -> CheckResult {
        (0..steps).try_for_each(|_| self.step())
    }

    /// Checks that the founding node leads all groups, and that they have their planned voters.
    fn check_formed(&self) -> CheckResult {
        let claims = self.hosts[&LEADER].engine.claims();
        self.plan()
            .placements
            .iter()
            .try_for_each(|(group, placement)| {
                let is_formed = claims.get(group).is_some_and(|claim| {
                    claim.leader == LEADER && claim.members.has_same_nodes(&placement.members)
                });
                ensure(is_formed, || format!("{group:?} lacks a member"))
            })
    }

    fn check_followers_caught_up(&self) -> CheckResult {
        let claims = self.hosts[&LEADER].engine.claims();
        let has_caught_up = claims
            .values()
            .all(|claim| claim.lagging_members.is_empty());
        ensure(has_caught_up, || "a follower stays behind".into())
    }

    /// Returns the term of each virtual host that the founding node leads.
    fn led_terms(&self) -> BTreeMap<GroupId, u64> {
        let engine = &self.hosts[&LEADER].engine;
        let led_term = |group| {
            let status = engine.status(group)?;
            (group != GroupId::CATALOG && status.leader == Some(LEADER))
                .then_some((group, status.term))
        };
        engine.groups().into_iter().filter_map(led_term).collect()
    }
}

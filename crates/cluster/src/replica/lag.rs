//! How far a follower is behind its leader, in time.

use std::collections::VecDeque;

use menzil_journal::Disk;
use raft::ProgressState;

use super::{Replica, Shared};
use crate::group::NodeId;

/// A follower has caught up if it has what was committed a second ago.
const CAUGHT_UP_TICKS: u64 = 20;
/// A follower that is no further behind than this is worth waiting for.
const NEAR_TICKS: u64 = 100;

/// For each recent tick with a commit, the commit index before it.
#[derive(Default)]
pub(super) struct Commits(VecDeque<(u64, u64)>);

impl Commits {
    pub(super) fn note(&mut self, tick: u64, index_before: u64) {
        if self.0.back().is_none_or(|(last, _)| *last < tick) {
            while self
                .0
                .pop_front_if(|(first, _)| *first + NEAR_TICKS <= tick)
                .is_some()
            {}
            self.0.push_back((tick, index_before));
        }
    }
}

impl<D: Disk> Replica<D> {
    /// Whether this node leads, and that member is alive and has nearly all of the log.
    pub(crate) fn has_caught_up(&self, node: NodeId, shared: &Shared<D>) -> bool {
        self.is_within(CAUGHT_UP_TICKS, node, shared)
    }

    pub(super) fn is_near(&self, node: NodeId, shared: &Shared<D>) -> bool {
        self.is_within(NEAR_TICKS, node, shared)
    }

    fn is_within(&self, ticks: u64, node: NodeId, shared: &Shared<D>) -> bool {
        let Some(progress) = self.node.raft.prs().get(node) else {
            return false;
        };
        let commits = &self.commits.0;
        let has_older = || {
            let recent = commits.partition_point(|(tick, _)| tick + ticks <= shared.ticks);
            commits
                .get(recent)
                .is_some_and(|(_, before)| progress.matched >= *before)
        };
        self.is_raft_leader()
            && shared.nodes.is_alive(node)
            && (progress.matched >= self.committed
                || progress.state == ProgressState::Replicate && has_older())
    }
}

//! How far a follower is behind its leader, in time.

use std::collections::VecDeque;

use menzil_journal::Disk;
use raft::ProgressState;

use super::{Replica, ReplicaContext};
use crate::group::NodeId;

/// A follower has caught up if it has what was committed a second ago.
const CAUGHT_UP_TICKS: u64 = 20;
/// The maximum lag of a follower that a leadership transfer still waits for.
const LAG_TICKS_MAX: u64 = 100;

/// For each recent tick with a commit, the commit index before it.
#[derive(Default)]
pub(super) struct RecentCommits(VecDeque<Commit>);

struct Commit {
    tick: u64,
    index_before: u64,
}

impl RecentCommits {
    /// Records the first commit of a tick, and forgets those that are [`LAG_TICKS_MAX`] old.
    pub(super) fn record(&mut self, tick: u64, index_before: u64) {
        if self.0.back().is_some_and(|last| last.tick >= tick) {
            return;
        }
        while let Some(first) = self.0.front()
            && first.tick + LAG_TICKS_MAX <= tick
        {
            self.0.pop_front();
        }
        self.0.push_back(Commit { tick, index_before });
    }
}

impl<D: Disk> Replica<D> {
    /// Whether this node leads, and that member is alive and has nearly all of the log.
    pub(crate) fn has_caught_up(&self, node: NodeId, context: &ReplicaContext<D>) -> bool {
        self.lags_at_most(CAUGHT_UP_TICKS, node, context)
    }

    /// Whether a live follower lags by at most [`LAG_TICKS_MAX`].
    pub(super) fn is_within_lag_limit(&self, node: NodeId, context: &ReplicaContext<D>) -> bool {
        self.lags_at_most(LAG_TICKS_MAX, node, context)
    }

    /// Whether a live follower has every entry that was committed `ticks` ago.
    fn lags_at_most(&self, ticks: u64, node: NodeId, context: &ReplicaContext<D>) -> bool {
        let Some(progress) = self.progress_of(node) else {
            return false;
        };
        if !self.is_raft_leader() || !context.nodes.is_alive(node) {
            return false;
        }
        if progress.matched >= self.committed {
            return true;
        }
        if progress.state != ProgressState::Replicate {
            return false;
        }

        let commits = &self.commits.0;
        let first_recent = commits.partition_point(|commit| commit.tick + ticks <= context.ticks);
        commits
            .get(first_recent)
            .is_some_and(|commit| progress.matched >= commit.index_before)
    }
}

//! The queue of jobs that start and drop shards. Several threads run these jobs, so that a large
//! virtual host does not delay the changes of leader of the others.
//!
//! Invariant: the jobs of one Raft group run one at a time, in the order in which they were queued.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use menzil_cluster::GroupId;
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

use crate::cluster::state::Cluster;
use crate::driver::Node;

/// The number of threads that call [`ShardJobs::run`].
pub(super) const THREADS: usize = 4;

/// The last argument is [`ShardJobs::catalog_lock`].
type Job = Box<dyn FnOnce(&Arc<Node>, &Cluster, &RwLock<()>) + Send>;

#[derive(Default)]
pub(super) struct ShardJobs {
    state: Mutex<State>,
    state_changed: Condvar,
    /// A job holds a read lock while it adds or removes a shard, and a change of the catalog holds
    /// the write lock.
    pub(super) catalog_lock: RwLock<()>,
}

#[derive(Default)]
struct State {
    /// Each leadership has at most three jobs here: its start, its planned move and its end.
    queued: VecDeque<(GroupId, Job)>,
    running: BTreeSet<GroupId>,
    is_closed: bool,
}

impl ShardJobs {
    pub(super) fn push(
        &self,
        group: GroupId,
        job: impl FnOnce(&Arc<Node>, &Cluster, &RwLock<()>) + Send + 'static,
    ) {
        self.state.lock().queued.push_back((group, Box::new(job)));
        self.state_changed.notify_all();
    }

    /// Blocks the thread until the jobs of the selected groups have finished.
    pub(super) fn wait_for_groups(&self, is_selected: impl Fn(&GroupId) -> bool) {
        self.state_changed
            .wait_while(&mut self.state.lock(), |state| {
                let queued = state.queued.iter().map(|(group, _)| group);
                queued.chain(&state.running).any(&is_selected)
            });
    }

    /// Waits for all jobs, and then ends the threads.
    pub(super) fn close(&self) {
        self.wait_for_groups(|_| true);
        self.state.lock().is_closed = true;
        self.state_changed.notify_all();
    }

    /// Runs jobs until the queue is closed.
    pub(super) fn run(&self, node: &Arc<Node>, cluster: &Cluster) {
        let mut state = self.state.lock();
        while !state.is_closed {
            let Some((group, job)) = state.take_next() else {
                self.state_changed.wait(&mut state);
                continue;
            };
            state.running.insert(group);
            MutexGuard::unlocked(&mut state, || {
                job(node, cluster, &self.catalog_lock);
                cluster.notify_view_changed();
            });
            state.running.remove(&group);
            self.state_changed.notify_all();
        }
    }
}

impl State {
    fn take_next(&mut self) -> Option<(GroupId, Job)> {
        let position = self
            .queued
            .iter()
            .position(|(group, _)| !self.running.contains(group))?;
        self.queued.remove(position)
    }
}

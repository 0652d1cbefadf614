//! Remembers which other node last led each Raft group. The *view*, which is this node's knowledge
//! of the cluster, lists only current leaders (as `claims`) and forgets a leader that is lost.

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_node::cluster::state::{Cluster, View};
use menzil_node::driver::shard_driver::ShardDriver;
use parking_lot::Mutex;

/// The map is cleared when it has this many groups without a current leader. Most of those belong
/// to deleted virtual hosts.
const LEADERLESS_GROUPS_MAX: usize = 100_000;

/// The ID of the other node that last led each group.
#[derive(Clone, Default)]
pub(super) struct FormerLeaders {
    by_group: Arc<Mutex<BTreeMap<u64, u64>>>,
}

impl FormerLeaders {
    /// Starts a task that records the leaders of each new view.
    pub(super) fn watch(cluster: &Cluster) -> Self {
        let leaders = Self::default();
        let local_id = cluster.local_id();
        let shared = leaders.clone();
        let mut changes = cluster.view.subscribe();
        cluster.runtime.spawn(async move {
            let mut recorded_view = Arc::default();
            loop {
                let view = Arc::clone(&changes.borrow_and_update());
                if !Arc::ptr_eq(&recorded_view, &view) {
                    shared.record(&view, local_id);
                    recorded_view = view;
                }
                if changes.changed().await.is_err() {
                    return;
                }
            }
        });
        leaders
    }

    /// Returns the previous leader of a shard that this node now leads, if that leader is known and
    /// unreachable. The group's entry is removed in any case.
    pub(super) fn take_unreachable(&self, cluster: &Cluster, shard: &ShardDriver) -> Option<u64> {
        let group = shard.commit_progress.leadership()?.group;
        let leader = self.by_group.lock().remove(&group.0)?;
        if cluster.view().live_nodes.contains(&leader) {
            return None;
        }
        Some(leader)
    }

    fn record(&self, view: &View, local_id: u64) {
        let mut leaders = self.by_group.lock();
        if leaders.len() > view.claims.len() + LEADERLESS_GROUPS_MAX {
            leaders.clear();
        }
        for (group, claim) in &view.claims {
            if claim.leader != local_id {
                leaders.insert(group.0, claim.leader);
            }
        }
    }
}

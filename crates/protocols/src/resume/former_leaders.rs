//! Remembers which other node last led each group, because the view forgets a leader that is lost.

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_node::cluster::state::{Cluster, View};
use menzil_node::driver::shard_driver::ShardDriver;
use parking_lot::Mutex;

/// Beyond this many groups without a leader, most of them deleted, all of these are forgotten.
const UNCLAIMED_MAX: usize = 100_000;

/// Nodes by group.
#[derive(Clone, Default)]
pub(super) struct FormerLeaders(Arc<Mutex<BTreeMap<u64, u64>>>);

impl FormerLeaders {
    /// Follows the view until the runtime ends.
    pub(super) fn watch(cluster: &Cluster) -> Self {
        let leaders = Self::default();
        let me = cluster.me();
        let own = leaders.clone();
        let mut changes = cluster.view.subscribe();
        cluster.runtime.spawn(async move {
            let mut seen = Arc::default();
            loop {
                let view = Arc::clone(&changes.borrow_and_update());
                if !Arc::ptr_eq(&seen, &view) {
                    own.note(&view, me);
                    seen = view;
                }
                if changes.changed().await.is_err() {
                    return;
                }
            }
        });
        leaders
    }

    /// The previous leader of a shard that this node now leads, if that is known and unreachable.
    pub(super) fn take_lost(&self, cluster: &Cluster, shard: &ShardDriver) -> Option<u64> {
        let leader = self.0.lock().remove(&shard.marks.leadership()?.group.0)?;
        (!cluster.view().alive.contains(&leader)).then_some(leader)
    }

    fn note(&self, view: &View, me: u64) {
        let mut leaders = self.0.lock();
        if leaders.len() > view.claims.len() + UNCLAIMED_MAX {
            leaders.clear();
        }
        let claims = view.claims.iter().filter(|(_, claim)| claim.leader != me);
        leaders.extend(claims.map(|(group, claim)| (group.0, claim.leader)));
    }
}

//! Checks that this node's replicas are up to date, after a start and before a backup.
//!
//! For a backup, each leader commits an entry and reports its fact index, which becomes the group's
//! *target*. This node waits until its replicas have applied their targets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use menzil_cluster::{GroupId, NodeId};
use tokio::time::{Instant, timeout};

use super::describe_groups;
use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::storage::commit_log::ShardCommitProgress;

const COMMIT: &str = "commit-groups";
const TIMEOUT: Duration = Duration::from_secs(20);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_EVERY: Duration = Duration::from_millis(20);

/// Groups, each with a committed fact index.
type Indexes = Vec<(u64, u64)>;

/// Registers the service with which other nodes ask this leader for targets.
pub(super) fn serve(node: &Arc<Node>, cluster: &Cluster) {
    let node = Arc::clone(node);
    cluster.peers.answer(COMMIT, move |_, groups: Vec<u64>| {
        let node = Arc::clone(&node);
        async move { commit(&node, &groups).await }
    });
}

/// Fails, with the reason, until this node's replicas have caught up for the first time. A rolling
/// update must not stop the next node before that.
pub fn check_initial_catch_up(cluster: &Cluster) -> Result<(), &'static str> {
    if cluster.engine().check_startup_catch_up().is_empty() {
        return Ok(());
    }
    Err("this node's replicas have not caught up since its start")
}

/// Completes once this node's replicas have everything that was confirmed before the call.
pub async fn catch_up(node: &Node) -> Result<(), String> {
    let Some(cluster) = &node.cluster else {
        return Ok(());
    };
    let deadline = Instant::now() + TIMEOUT;
    let mut targets = BTreeMap::new();
    loop {
        let behind = behind(node, cluster, &targets);
        let Some(groups) = describe_groups(&node.catalog.read(), |group| behind.contains(&group))
        else {
            return Ok(());
        };
        if Instant::now() > deadline || !node.sleep(POLL_EVERY).await {
            return Err(format!(
                "this node has not caught up with {groups}: check `menzil ctl cluster_status`, or \
                 use another node"
            ));
        }

        // Ask the leader of each group that has no target yet for a committed index.
        let view = cluster.view();
        let mut by_leader: BTreeMap<NodeId, Vec<u64>> = BTreeMap::new();
        let unasked = behind
            .iter()
            .filter(|group| !targets.contains_key(&group.0));
        for claim in unasked.filter_map(|group| view.claims.get(group)) {
            by_leader
                .entry(claim.leader)
                .or_default()
                .push(claim.group.0);
        }
        for (leader, groups) in by_leader {
            let indexes = if leader == cluster.local_id() {
                commit(node, &groups).await
            } else {
                cluster
                    .peers
                    .call::<_, Indexes>(leader, COMMIT, &groups)
                    .await
                    .unwrap_or_default()
            };
            targets.extend(indexes);
        }
    }
}

/// The groups that this node has or is meant to have, and that have not reached their target.
fn behind(node: &Node, cluster: &Cluster, targets: &BTreeMap<u64, u64>) -> Vec<GroupId> {
    // The catalog must catch up first, because it lists the other groups.
    let applied = *cluster.catalog_applied.borrow();
    if targets
        .get(&GroupId::CATALOG.0)
        .is_none_or(|target| applied < *target)
    {
        return vec![GroupId::CATALOG];
    }
    let placements = node.catalog.read().placements();
    let me = cluster.local_id();
    let engine = cluster.engine();
    let behind = placements.into_iter().filter(|(group, placement)| {
        let target = targets.get(&group.0);
        // `locate` succeeds once a fact is applied, so fact 0 tests whether a replica exists.
        (placement.members.contains(me) || engine.locate_fact(*group, 0).is_some())
            && target.is_none_or(|fact| engine.locate_fact(*group, *fact).is_none())
    });
    behind.map(|(group, _)| group).collect()
}

/// Commits an entry in those of the groups that this node leads. Returns the fact indexes that were
/// committed within [`COMMIT_TIMEOUT`].
async fn commit(node: &Node, groups: &[u64]) -> Indexes {
    let cluster = node.cluster.as_ref();
    let begun: Vec<_> = groups
        .iter()
        .filter_map(|group| cluster?.leadership(GroupId(*group)))
        .map(|leadership| (leadership.request_entry(), leadership))
        .collect();

    let mut committed = Vec::new();
    let wait = async {
        for (index, leadership) in begun {
            let group = leadership.group;
            let marks = ShardCommitProgress::Leader(leadership);
            if node.log.wait_for_commit(&marks, index).await.is_ok() {
                committed.push((group.0, index));
            }
        }
    };
    let _ = timeout(COMMIT_TIMEOUT, wait).await;
    committed
}

/// Blocks until the entries that this node's replicas have are on its disk. A majority can commit
/// an entry before that.
pub fn sync_replicas(node: &Node, cluster: &Cluster) {
    let groups = cluster.engine().groups();
    for group in groups {
        // Locating fact 0 yields the journal shard that stores the group.
        let position = cluster.engine().locate_fact(group, 0);
        if let Some(position) = position {
            node.log.sync_journal(position.shard);
        }
    }
}

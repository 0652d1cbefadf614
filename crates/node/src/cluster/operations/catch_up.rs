//! Checks that this node's replicas are up to date, after a start and before a backup.
//!
//! For a backup, each leader commits an entry and reports its fact index, which becomes the group's
//! *target*. This node waits until its replicas have applied their targets.
//!
//! Each virtual host is replicated by a Raft *group*, and so is the *catalog*, which holds the
//! members, users and permissions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use menzil_cluster::{GroupId, NodeId};
use tokio::time::{Instant, timeout};

use super::describe_groups;
use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::storage::commit_log::ShardCommitProgress;

const SERVICE: &str = "commit-groups";
const TIMEOUT: Duration = Duration::from_secs(20);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_EVERY: Duration = Duration::from_millis(20);

/// Groups, each with a committed fact index.
type Indexes = Vec<(u64, u64)>;

/// Registers the service with which other nodes ask this leader for targets.
pub(super) fn serve(node: &Arc<Node>, cluster: &Cluster) {
    let node = Arc::clone(node);
    cluster.peers.answer(SERVICE, move |_, groups: Vec<u64>| {
        let node = Arc::clone(&node);
        async move { commit_in_led_groups(&node, &groups).await }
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
        let lagging = lagging_groups(node, cluster, &targets);
        let Some(groups) = describe_groups(&node.catalog.read(), |group| lagging.contains(&group))
        else {
            return Ok(());
        };
        if Instant::now() > deadline || !node.sleep(POLL_EVERY).await {
            return Err(format!(
                "this node has not caught up with {groups}: check `menzil ctl cluster_status`, or \
                 use another node"
            ));
        }

        request_targets(node, cluster, &lagging, &mut targets).await;
    }
}

/// Asks the leader of each lagging group that has no target yet for a committed index.
async fn request_targets(
    node: &Node,
    cluster: &Cluster,
    lagging: &[GroupId],
    targets: &mut BTreeMap<u64, u64>,
) {
    let view = cluster.view();
    let mut by_leader: BTreeMap<NodeId, Vec<u64>> = BTreeMap::new();
    let without_target = lagging
        .iter()
        .filter(|group| !targets.contains_key(&group.0));
    for claim in without_target.filter_map(|group| view.claims.get(group)) {
        by_leader
            .entry(claim.leader)
            .or_default()
            .push(claim.group.0);
    }
    for (leader, groups) in by_leader {
        let indexes = if leader == cluster.local_id() {
            commit_in_led_groups(node, &groups).await
        } else {
            cluster
                .peers
                .call::<_, Indexes>(leader, SERVICE, &groups)
                .await
                .unwrap_or_default()
        };
        targets.extend(indexes);
    }
}

/// The groups that this node has or is meant to have, and that have not reached their target.
fn lagging_groups(node: &Node, cluster: &Cluster, targets: &BTreeMap<u64, u64>) -> Vec<GroupId> {
    // The catalog must catch up first, because it lists the other groups.
    let applied = *cluster.catalog_applied.borrow();
    if targets
        .get(&GroupId::CATALOG.0)
        .is_none_or(|target| applied < *target)
    {
        return vec![GroupId::CATALOG];
    }
    let placements = node.catalog.read().placements();
    let local_id = cluster.local_id();
    let engine = cluster.engine();
    let lagging = placements.into_iter().filter(|(group, placement)| {
        let target = targets.get(&group.0);
        // `locate_fact` succeeds once a fact is applied, so fact 0 tests whether a replica exists.
        let is_local =
            placement.members.contains(local_id) || engine.locate_fact(*group, 0).is_some();
        is_local && target.is_none_or(|fact| engine.locate_fact(*group, *fact).is_none())
    });
    lagging.map(|(group, _)| group).collect()
}

/// Commits an entry in those of the groups that this node leads. Returns the fact indexes that were
/// committed within [`COMMIT_TIMEOUT`].
async fn commit_in_led_groups(node: &Node, groups: &[u64]) -> Indexes {
    let cluster = node.cluster.as_ref();
    let requested: Vec<_> = groups
        .iter()
        .filter_map(|group| cluster?.leadership(GroupId(*group)))
        .map(|leadership| (leadership.request_entry(), leadership))
        .collect();

    let mut committed = Vec::new();
    let wait = async {
        for (index, leadership) in requested {
            let group = leadership.group;
            let commit_progress = ShardCommitProgress::Leader(leadership);
            if node
                .log
                .wait_for_commit(&commit_progress, index)
                .await
                .is_ok()
            {
                committed.push((group.0, index));
            }
        }
    };
    let _ = timeout(COMMIT_TIMEOUT, wait).await;
    committed
}

/// Blocks until the entries that this node's replicas have are on its disk. The other members can
/// commit an entry before this node has synced it.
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

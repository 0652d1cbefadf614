//! Finds the virtual hosts that must not move, because the move would lose messages.
//!
//! A *move* transfers a virtual host's leadership together with a *handoff*, which holds its
//! transient messages and client state. An *obstacle* is a reason why no handoff can be made.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_cluster::{GroupId, NodeId};
use menzil_core::Shard;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::losses::{self, TransientMessages};
use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::driver::move_state::MoveFailure;
use crate::driver::shard_driver::ShardDriver;
use crate::feature_level;

const SERVICE: &str = "move-obstacles";
const TARGET_SERVICE: &str = "move-target";
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a move that has failed is not tried again, unless it is forced.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// The copy of a smaller handoff is assumed to fit in memory.
const IGNORED_BYTES: u64 = 8 << 20;

/// The groups that cannot move, each with the reason.
type Obstacles = Vec<(u64, String)>;

/// The node that an operator has chosen as the next leader of a group.
#[derive(Deserialize, Serialize)]
struct Target {
    group: u64,
    to: NodeId,
}

/// Registers the service that answers [`query_obstacles`] from other nodes, and that of [`announce_target`].
pub(super) fn serve(node: &Arc<Node>, cluster: &Cluster) {
    let leader = Arc::clone(node);
    cluster
        .peers
        .answer(TARGET_SERVICE, move |_, target: Target| {
            forget_failure_with_other_target(&leader, GroupId(target.group), target.to);
            std::future::ready(())
        });
    let node = Arc::clone(node);
    cluster.peers.answer(SERVICE, move |_, groups: Vec<u64>| {
        let node = Arc::clone(&node);
        let found = tokio::task::spawn_blocking(move || find_local_obstacles(&node, &groups));
        async move { found.await.unwrap_or_default() }
    });
}

/// Asks the leaders of these groups which of them cannot move, and why. Blocks the thread.
pub(crate) fn query_obstacles(
    node: &Node,
    cluster: &Cluster,
    groups: impl IntoIterator<Item = GroupId>,
) -> BTreeMap<GroupId, String> {
    if !node.has_feature_level(feature_level::RELEASE_0_3) {
        return BTreeMap::new();
    }

    let view = cluster.view();
    let groups: Vec<GroupId> = groups.into_iter().collect();
    let mut leaders: Vec<_> = groups
        .iter()
        .filter_map(|group| view.claims.get(group))
        .map(|claim| claim.leader)
        .collect();
    leaders.sort_unstable();
    leaders.dedup();

    let groups: Vec<u64> = groups.iter().map(|group| group.0).collect();
    let local_obstacles = find_local_obstacles(node, &groups);
    ask::<Obstacles>(node, cluster, leaders, SERVICE, groups)
        .into_iter()
        .flatten()
        .chain(local_obstacles)
        .map(|(group, reason)| (GroupId(group), reason))
        .collect()
}

/// Returns the answers that other nodes give in time. Blocks the thread.
pub(super) fn ask<A: DeserializeOwned + Send + 'static>(
    node: &Node,
    cluster: &Cluster,
    nodes: Vec<NodeId>,
    service: &'static str,
    request: impl Serialize + Send + Sync + 'static,
) -> Vec<A> {
    let shared_node = node.weak_self.upgrade();
    let query = async move {
        let node = shared_node?;
        let cluster = node.cluster.as_ref()?;
        let answers = cluster.query_nodes::<A>(&nodes, service, &request, ANSWER_TIMEOUT);
        Some(answers.await)
    };
    let answers = cluster.block_on(query).flatten().unwrap_or_default();
    answers.into_values().collect()
}

/// Tells a group's leader which node an operator has chosen. Another node's refusal is no obstacle to that move.
/// Blocks the thread.
pub(crate) fn announce_target(node: &Node, cluster: &Cluster, group: GroupId, to: NodeId) {
    forget_failure_with_other_target(node, group, to);
    if node.has_feature_level(feature_level::RELEASE_0_4)
        && let Some(claim) = cluster.view().claims.get(&group)
    {
        ask::<()>(
            node,
            cluster,
            vec![claim.leader],
            TARGET_SERVICE,
            Target { group: group.0, to },
        );
    }
}

fn forget_failure_with_other_target(node: &Node, group: GroupId, to: NodeId) {
    let mut failures = node.moves.failures.lock();
    if failures.get(&group).is_some_and(|failure| failure.to != to) {
        failures.remove(&group);
    }
}

/// Returns the obstacles of those groups that this node leads.
fn find_local_obstacles(node: &Node, groups: &[u64]) -> Obstacles {
    groups
        .iter()
        .filter_map(|&group| Some((group, find_obstacle(node, GroupId(group))?)))
        .collect()
}

fn find_obstacle(node: &Node, group: GroupId) -> Option<String> {
    let shard = node.shards.get_by_group(group)?;
    // A move that is under way makes its own estimate. Commands ask repeatedly meanwhile, and each
    // estimate would lock the shard.
    let leadership = shard.commit_progress.leadership()?;
    let is_moving = node.cluster.as_ref()?.engine().confirm_transfer(leadership);
    if is_moving && final_failure(node, group).is_none() {
        return None;
    }
    let Err(reason) = estimate_handoff_bytes(node, &shard, 0) else {
        let reason = final_failure(node, group)?;
        return Some(format!("{reason} (checked again after 10 seconds)"));
    };
    let messages = TransientMessages::count(&shard);
    (messages.is_some() || node.keeps_connections()).then(|| losses::explain(messages, &reason))
}

/// The approximate size of the shard's handoff, or why there can be none. Blocks the thread.
///
/// A handoff that exceeds the limit by at most `growth_bytes_max` counts as being at the limit.
pub(super) fn estimate_handoff_bytes(
    node: &Node,
    shard: &ShardDriver,
    growth_bytes_max: u64,
) -> Result<u64, String> {
    if !node.settings.cluster_keep_connections {
        return Err("cluster_keep_connections is off".to_owned());
    }
    if !node.keeps_connections() {
        return Err("a node runs a release before 0.3.0".to_owned());
    }
    if !shard.inspect(Shard::is_resumable) {
        // A shard is resumable once its transient objects are replicated. An empty batch of
        // commands is run, because the end of any batch starts the replication of transient objects
        // if the disk has space.
        shard.with_batch(node, |_, _| ());
    }
    // A shard also counts as deleted once its move is under way, which is no obstacle.
    if !shard.inspect(Shard::is_resumable) && !shard.is_deleted() {
        return Err("its transient queues are not replicated while disk space is low".to_owned());
    }
    let bytes_max = node.settings.cluster_move_bytes_max.0;
    let bytes = shard.inspect(|shard| shard.handoff_bytes(bytes_max + growth_bytes_max));
    if bytes > bytes_max + growth_bytes_max {
        return Err(too_large_reason(node));
    }
    Ok(bytes.min(bytes_max))
}

pub(super) fn too_large_reason(node: &Node) -> String {
    format!(
        "its transient messages and client state exceed cluster_move_bytes_max ({}) on {}",
        node.settings.cluster_move_bytes_max,
        menzil_base::host::node_name()
    )
}

/// Whether a handoff of about `bytes` is small, or leaves a tenth of the machine's memory free.
pub(super) fn fits_in_memory(node: &Node, bytes: u64) -> bool {
    let usage = node.alarms.usage();
    bytes < IGNORED_BYTES
        || usage.memory_total == 0
        || usage.memory_used + bytes + bytes / 4 <= usage.memory_total / 10 * 9
}

pub(super) fn low_memory_reason(bytes: u64) -> String {
    format!(
        "{} lacks the memory to copy {} MiB of transient messages; consume some, or add memory",
        menzil_base::host::node_name(),
        bytes >> 20
    )
}

pub(super) fn record_failure(node: &Node, group: GroupId, to: NodeId, reason: &str) {
    let failure = MoveFailure {
        failed_at: Instant::now(),
        to,
        reason: reason.to_owned(),
    };
    let mut failures = node.moves.failures.lock();
    failures.retain(|_, failure| failure.failed_at.elapsed() < RETRY_AFTER);
    failures.insert(group, failure);
}

/// Returns the reason of a recent failure after which the move is not tried again at once.
pub(super) fn final_failure(node: &Node, group: GroupId) -> Option<String> {
    let failure = node.moves.failures.lock().get(&group).cloned()?;
    (failure.failed_at.elapsed() < RETRY_AFTER).then_some(failure.reason)
}

//! Refuses to take a node out of service if a quorum depends on it.
//!
//! Each virtual host is replicated by a Raft *group*, and so is the *catalog*, which holds the
//! members, users and permissions.

use std::fmt;
use std::time::{Duration, Instant};

use menzil_cluster::{GroupId, NodeId};

use super::describe_groups;
use super::reachability::Reachability;
use crate::driver::Node;

/// How long replicas may count as behind after their leader has moved.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The refusal to stop or drain a node on which a quorum depends.
#[derive(Debug)]
pub struct QuorumAtRisk {
    action: &'static str,
    node_name: String,
    groups: String,
    remedy: &'static str,
}

impl fmt::Display for QuorumAtRisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} {} would lose the quorum of {}: {}, or use --force",
            self.action, self.node_name, self.groups, self.remedy
        )
    }
}

impl std::error::Error for QuorumAtRisk {}

/// Fails if a group would lose its quorum without this node.
pub async fn check_can_stop(node: &Node) -> Result<(), QuorumAtRisk> {
    check_quorums(node, "stopping", |_, _| false).await
}

/// Repeats [`check_can_stop`] after the leaders have moved. If that fails, the node can lead again.
pub async fn confirm_stop(node: &Node) -> Result<(), QuorumAtRisk> {
    let started_at = Instant::now();
    while let Err(reason) = check_can_stop(node).await {
        if started_at.elapsed() >= CATCH_UP_TIMEOUT {
            if let Some(cluster) = &node.cluster {
                cluster
                    .engine()
                    .set_draining(node.maintenance.closes_connections());
            }
            return Err(reason);
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
    Ok(())
}

/// As [`check_can_stop`], but counts other drained nodes as stopped, which they are about to be.
pub async fn check_can_drain(node: &Node) -> Result<(), QuorumAtRisk> {
    check_quorums(node, "draining", Reachability::is_draining).await
}

/// Fails if a group that has a quorum now would lose it without this node and the absent nodes.
/// `action` is the verb for the error message.
async fn check_quorums(
    node: &Node,
    action: &'static str,
    is_absent: fn(&Reachability, NodeId) -> bool,
) -> Result<(), QuorumAtRisk> {
    let Some(cluster) = &node.cluster else {
        return Ok(());
    };
    let reachability = Reachability::query(node, cluster).await;
    let catalog = node.catalog.read();
    if catalog.members.iter().len() <= 1 {
        return Ok(());
    }

    let view = cluster.view();
    let placements = catalog.placements();
    let local_id = cluster.local_id();
    let staying_nodes = catalog.eligible_nodes();
    let is_critical = |group: GroupId| {
        // Prefer the members that the leader has announced to those that the catalog specifies.
        let claim = view.claims.get(&group);
        let members = match (claim, placements.get(&group)) {
            (Some(claim), _) => &claim.members,
            (None, Some(placement)) => &placement.members,
            (None, None) => return false,
        };
        let is_alive = |id: NodeId| view.live_nodes.contains(&id);
        let remains_available = |id: NodeId| {
            let is_behind = claim.is_some_and(|claim| claim.lagging_members.contains(&id));
            id != local_id
                && is_alive(id)
                && staying_nodes.contains(&id)
                && !is_behind
                && !is_absent(&reachability, id)
        };
        members.voters.contains(&local_id)
            && members.has_quorum(is_alive)
            && !reachability.has_quorum(members, remains_available)
    };

    let Some(groups) = describe_groups(&catalog, is_critical) else {
        return Ok(());
    };
    let is_other_absent = |id: &NodeId| *id != local_id && is_absent(&reachability, *id);
    let is_other_stopping = |id: &NodeId| *id != local_id && reachability.is_stopping(*id);
    let remedy = if view.live_nodes.iter().any(is_other_stopping) {
        "wait until the node that is stopping has started again"
    } else if reachability.has_broken_link() {
        "repair the network between the other nodes"
    } else if staying_nodes.len() < catalog.members.iter().len() {
        "start the other nodes and wait until the removal of a node has finished"
    } else if view.live_nodes.iter().any(is_other_absent) {
        "start or revive the other nodes and drain one node at a time"
    } else {
        "start the other nodes or repair the network to them, and run `menzil ctl \
         await_online_quorum_plus_one`"
    };
    Err(QuorumAtRisk {
        action,
        node_name: cluster.peers.me().name.clone(),
        groups,
        remedy,
    })
}

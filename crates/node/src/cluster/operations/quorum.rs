//! Refuses to take a node out of service if a quorum depends on it.
//!
//! Each virtual host is replicated by a Raft *group*, and so is the *catalog*, which holds the
//! members, users and permissions.

use menzil_cluster::{GroupId, NodeId};

use super::describe_groups;
use crate::cluster::state::Cluster;
use crate::driver::Node;

/// Fails, with the reason, if a group would lose its quorum without this node.
pub fn check_can_stop(node: &Node) -> Result<(), String> {
    check_quorums(node, "stopping", &[])
}

/// As [`check_can_stop`], but counts other drained nodes as stopped, which they are about to be.
pub fn check_can_drain(node: &Node) -> Result<(), String> {
    let Some(cluster) = &node.cluster else {
        return Ok(());
    };
    let mut drained = cluster.view().live_nodes.clone();
    let engine = cluster.engine();
    drained.retain(|id| engine.is_draining(*id));
    drop(engine);
    check_quorums(node, "draining", &drained)
}

/// Fails if a group that has a quorum now would lose it without this node and the `absent` nodes.
/// `action` is the verb for the error message.
fn check_quorums(node: &Node, action: &str, absent: &[NodeId]) -> Result<(), String> {
    let catalog = node.catalog.read();
    let Some(cluster) = &node.cluster else {
        return Ok(());
    };
    if catalog.members.iter().len() <= 1 {
        return Ok(());
    }

    let view = cluster.view();
    let placements = catalog.placements();
    let local_id = cluster.local_id();
    let is_critical = |group: GroupId| {
        // Prefer the members that the leader has announced to those that the catalog specifies.
        let claim = view.claims.get(&group);
        let members = match (claim, placements.get(&group)) {
            (Some(claim), _) => &claim.members,
            (None, Some(placement)) => &placement.members,
            (None, None) => return false,
        };
        let is_alive = |id: NodeId| view.live_nodes.contains(&id);
        let cut_off = cut_off_nodes(cluster, &members.voters);
        let remains_available = |id: NodeId| {
            let is_behind = claim.is_some_and(|claim| claim.lagging_members.contains(&id));
            id != local_id
                && is_alive(id)
                && !is_behind
                && !absent.contains(&id)
                && !cut_off.contains(&id)
        };
        members.voters.contains(&local_id)
            && members.has_quorum(is_alive)
            && !members.has_quorum(remains_available)
    };

    let Some(groups) = describe_groups(&catalog, is_critical) else {
        return Ok(());
    };
    let remedy = if cut_off_nodes(cluster, &view.live_nodes).is_empty() {
        "start or revive the other nodes and run `menzil ctl await_online_quorum_plus_one`"
    } else {
        "repair the network between the other nodes"
    };
    Err(format!(
        "{action} {} would lose the quorum of {groups}: {remedy}, or use --force",
        cluster.peers.me().name
    ))
}

/// Returns those of `nodes` that cannot count towards a quorum of them, which is all but one of the
/// nodes with a broken link. The other end of such a link is not known.
pub(super) fn cut_off_nodes(cluster: &Cluster, nodes: &[NodeId]) -> Vec<NodeId> {
    let engine = cluster.engine();
    nodes
        .iter()
        .copied()
        .filter(|id| engine.has_broken_link(*id))
        .skip(1)
        .collect()
}

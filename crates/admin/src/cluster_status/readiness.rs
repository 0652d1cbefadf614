//! Whether a load balancer should send clients to this node.
//!
//! Invariant: a virtual host that is down on every node does not fail the check, as long as other
//! virtual hosts are served. Otherwise the load balancer would take those out of service too.

use std::collections::BTreeSet;

use menzil_cluster::GroupId;
use menzil_node::cluster::operations::catch_up::check_initial_catch_up;
use menzil_node::cluster::state::Cluster;
use menzil_node::driver::Node;

use super::{Report, Reports};

/// Fails if this node is still catching up after its start, if it serves no virtual host, or if
/// another node serves the same ones and more. The reason names no virtual host, because the
/// check needs no login.
pub(crate) fn check_vhosts_served(
    node: &Node,
    cluster: &Cluster,
    others: &Reports,
) -> Result<(), &'static str> {
    check_initial_catch_up(cluster)?;
    let catalog = node.catalog.read();
    let view = cluster.view();
    let local_report = Report::from_node(node);

    // Each virtual host is a Raft group, and its claim names the current leader.
    let is_down_at_leader = |group: &u64| {
        let claim = view.claims.get(&GroupId(*group));
        let leader = claim.and_then(|claim| others.get(&claim.leader));
        leader.is_some_and(|leader| leader.unserved.contains(group))
            || local_report.stalled.contains(group)
    };
    let served_by = |report: &Report| -> BTreeSet<u64> {
        let groups = catalog.groups.iter().map(|(_, group)| group.id);
        groups
            .filter(|group| !report.unserved.contains(group) && !is_down_at_leader(group))
            .collect()
    };

    let served = served_by(&local_report);
    if served.len() == catalog.groups.iter().len() {
        return Ok(());
    }
    if served.is_empty() {
        return Err("this node reaches no leader of a virtual host that can commit");
    }
    let mut served_by_others = others
        .values()
        .filter(|report| report.is_available)
        .map(|report| served_by(report));
    if served_by_others.any(|other| other.len() > served.len() && other.is_superset(&served)) {
        return Err("this node does not reach the leader of a virtual host that other nodes serve");
    }
    Ok(())
}

//! Spreads the replicas and leaders of virtual hosts evenly over the nodes that are in service.
//!
//! The caller repeats a step until the cluster is balanced. The new voters of each virtual host's
//! Raft group are first stored in the catalog. Once the groups have those voters, the leaders move.
//! A leader stays if a move would lose transient messages. The reason for that is called an
//! *obstacle*. A *claim* is a leader's announcement of its group's current members.

mod plan;
mod replicas;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use menzil_base::log;
use menzil_cluster::{Claim, GroupId, NodeId};
use menzil_model::Name;

use super::{FORCE_ADVICE, describe_groups};
use crate::cluster::moves::{Force, announce_target, force, query_obstacles};
use crate::cluster::state::{Cluster, View};
use crate::driver::Node;
use crate::metadata::catalog::Catalog;
use crate::metadata::changes::{ChangeError, change_catalog};

const TRANSFER_SERVICE: &str = "transfer-leaders";

/// The outcome of one step of a rebalance.
pub enum StepOutcome {
    /// The rebalance must be repeated. The text names the groups that are moving or have no leader.
    Waiting(String),
    Balanced(RebalanceReport),
}

#[derive(Default)]
pub struct RebalanceReport {
    /// The number of virtual hosts that each node leads.
    pub leader_counts: BTreeMap<String, usize>,
    /// The virtual hosts that would have moved, each with the reason why it has not.
    pub not_moved: BTreeMap<String, String>,
}

/// The groups that must stay with their leaders, each with the reason.
type Obstacles = BTreeMap<GroupId, String>;

/// Registers the service with which other nodes ask this one to transfer its leaderships.
pub(super) fn serve(node: &Arc<Node>, cluster: &Cluster) {
    let node = Arc::clone(node);
    cluster
        .peers
        .answer(TRANSFER_SERVICE, move |_, transfers: Vec<(u64, NodeId)>| {
            if let Some(cluster) = &node.cluster {
                transfer_local_leaderships(cluster, &transfers);
            }
            std::future::ready(())
        });
}

/// Takes the next step of a rebalance on behalf of `user`. This blocks the thread.
pub fn step(node: &Node, cluster: &Cluster, user: &Name) -> Result<StepOutcome, ChangeError> {
    cluster
        .catalog_leader()
        .map_err(|reason| ChangeError::Unavailable(reason.to_string()))?;
    let nodes = nodes_in_service(&node.catalog.read(), cluster);
    let obstacles = query_obstacles(node, cluster, all_groups(&node.catalog.read()));
    let view = cluster.view();
    // A leader that cannot move must also keep its replica.
    let pinned_replicas: Vec<_> = obstacles
        .keys()
        .filter_map(|group| view.claims.get(group))
        .map(|claim| (claim.group.0, claim.leader))
        .collect();

    if would_move_replicas(&node.catalog.read(), &nodes, &pinned_replicas) {
        change_catalog(node, user, |draft| {
            Ok(move_replicas(&mut draft.catalog, &nodes, &pinned_replicas))
        })?;
    }

    let catalog = node.catalog.read();
    let view = cluster.view();
    if let Some(groups) = describe_unsettled_groups(&catalog, &view) {
        return Ok(StepOutcome::Waiting(groups));
    }
    let mut outcome = spread_leaders(cluster, &catalog, &all_groups(&catalog), &obstacles);
    // Report the obstacles if a plan without pinned replicas would move more replicas.
    if let StepOutcome::Balanced(report) = &mut outcome
        && !pinned_replicas.is_empty()
        && would_move_replicas(&catalog, &nodes, &[])
    {
        report.not_moved = obstacles_by_vhost(&catalog, &obstacles);
    }
    log_not_moved(&outcome);
    Ok(outcome)
}

fn all_groups(catalog: &Catalog) -> BTreeSet<GroupId> {
    catalog
        .groups
        .iter()
        .map(|(_, group)| GroupId(group.id))
        .collect()
}

/// Takes the next step for the leaders of these virtual hosts alone. No replica moves. Blocks the
/// thread.
pub fn step_for_vhosts(
    node: &Node,
    cluster: &Cluster,
    vhosts: &[String],
) -> Result<StepOutcome, ChangeError> {
    cluster
        .catalog_leader()
        .map_err(|reason| ChangeError::Unavailable(reason.to_string()))?;
    let catalog = node.catalog.read();
    let groups: BTreeSet<_> = vhosts
        .iter()
        .filter_map(|name| catalog.groups.get([name]))
        .map(|group| GroupId(group.id))
        .collect();
    let obstacles = query_obstacles(node, cluster, groups.iter().copied());
    let outcome = spread_leaders(cluster, &catalog, &groups, &obstacles);
    log_not_moved(&outcome);
    Ok(outcome)
}

fn log_not_moved(outcome: &StepOutcome) {
    if let StepOutcome::Balanced(report) = outcome {
        for (name, reason) in &report.not_moved {
            log::warn(
                "the rebalance leaves a virtual host with its leader",
                &[("virtual_host", name), ("why", reason)],
            );
        }
    }
}

/// Requests the transfers that even out the leaders of `groups`, or reports the balance if none is
/// needed.
fn spread_leaders(
    cluster: &Cluster,
    catalog: &Catalog,
    groups: &BTreeSet<GroupId>,
    obstacles: &Obstacles,
) -> StepOutcome {
    let nodes = nodes_in_service(catalog, cluster);
    let view = cluster.view();
    let lacks_leader = |group| groups.contains(&group) && !view.claims.contains_key(&group);
    if let Some(groups) = describe_groups(catalog, lacks_leader) {
        return StepOutcome::Waiting(groups);
    }

    let claims: Vec<_> = groups
        .iter()
        .filter_map(|group| view.claims.get(group))
        .collect();
    let is_pinned = |group: GroupId| obstacles.contains_key(&group);
    let mut moves = plan::balance_leaders(&claims, &nodes, is_pinned);
    let movable = claims.iter().filter(|claim| !is_pinned(claim.group));
    moves.extend(movable.filter_map(|claim| replace_alarmed_leader(claim, &view, &nodes)));
    if let Some(groups) = describe_groups(catalog, |group| moves.contains_key(&group)) {
        request_transfers(cluster, &view, &moves);
        return StepOutcome::Waiting(groups);
    }

    let counts = catalog.members.iter().map(|(_, member)| {
        let led = claims.iter().filter(|claim| claim.leader == member.peer.id);
        (member.peer.name.clone(), led.count())
    });
    // Report the obstacles only if a plan that ignores them would move a leader.
    let is_uneven = !plan::balance_leaders(&claims, &nodes, |_| false).is_empty();
    StepOutcome::Balanced(RebalanceReport {
        leader_counts: counts.collect(),
        not_moved: if is_uneven {
            obstacles_by_vhost(catalog, obstacles)
        } else {
            BTreeMap::new()
        },
    })
}

fn obstacles_by_vhost(catalog: &Catalog, obstacles: &Obstacles) -> BTreeMap<String, String> {
    catalog
        .groups
        .iter()
        .filter_map(|([name], group)| {
            let reason = obstacles.get(&GroupId(group.id))?;
            Some((name.to_string(), reason.clone()))
        })
        .collect()
}

/// Asks a group's leader to transfer its leadership to `to`. Returns `Ok(false)` if that node is
/// not in service, and an error if the move would lose messages and is not forced. This blocks the
/// thread.
pub fn move_leader(
    node: &Node,
    cluster: &Cluster,
    group: GroupId,
    to: NodeId,
    is_forced: bool,
) -> Result<bool, String> {
    if !nodes_in_service(&node.catalog.read(), cluster).contains(&to) {
        return Ok(false);
    }
    announce_target(node, cluster, group, to);
    let view = cluster.view();
    let is_force_accepted = is_forced
        && view.claims.get(&group).is_some_and(|claim| {
            let request = Force::Move {
                group: group.0,
                term: claim.term,
            };
            force(node, cluster, claim.leader, request)
        });
    if !is_force_accepted
        && let Some(reason) = query_obstacles(node, cluster, [group]).remove(&group)
    {
        return Err(if is_forced {
            format!(
                "{reason}. A leader that runs a release before 0.4.0 ignores --force; drain it instead"
            )
        } else {
            format!("{reason}. {FORCE_ADVICE}")
        });
    }
    request_transfers(cluster, &view, &[(group, to)].into());
    Ok(true)
}

/// The nodes that are running without an alarm, and neither drained nor leaving.
fn nodes_in_service(catalog: &Catalog, cluster: &Cluster) -> Vec<NodeId> {
    let mut nodes = catalog.eligible_nodes();
    let engine = cluster.engine();
    nodes.retain(|id| engine.is_alive(*id) && !engine.is_draining(*id) && !engine.has_alarm(*id));
    nodes
}

/// Chooses a successor if the group's leader has an alarm, and returns it with the group.
fn replace_alarmed_leader(
    claim: &Claim,
    view: &View,
    nodes: &[NodeId],
) -> Option<(GroupId, NodeId)> {
    let is_eligible = |id: &&NodeId| nodes.contains(id) && !claim.lagging_members.contains(id);
    let to = claim.members.voters.iter().find(is_eligible)?;
    view.nodes_with_alarm
        .contains(&claim.leader)
        .then_some((claim.group, *to))
}

fn would_move_replicas(
    catalog: &Catalog,
    nodes: &[NodeId],
    pinned_replicas: &[(u64, NodeId)],
) -> bool {
    move_replicas(&mut catalog.clone(), nodes, pinned_replicas)
}

/// Plans a rebalance of voters in the catalog. Returns whether any replica moves.
fn move_replicas(
    catalog: &mut Catalog,
    nodes: &[NodeId],
    pinned_replicas: &[(u64, NodeId)],
) -> bool {
    let (keys, mut groups): (Vec<_>, Vec<_>) = catalog
        .groups
        .iter()
        .map(|(key, group)| (key.clone(), group.clone()))
        .unzip();
    let has_moved = replicas::balance(&mut groups, nodes, &catalog.zones(), pinned_replicas);
    for (key, group) in keys.into_iter().zip(groups) {
        catalog.groups.set(key, group);
    }
    has_moved
}

/// The virtual hosts that have no leader, or still lack a running voter that they are meant to
/// have.
fn describe_unsettled_groups(catalog: &Catalog, view: &View) -> Option<String> {
    let placements = catalog.placements();
    describe_groups(catalog, |group| {
        if group == GroupId::CATALOG {
            return false;
        }
        let (Some(claim), Some(intended)) = (view.claims.get(&group), placements.get(&group))
        else {
            return true;
        };
        !claim.members.has_same_nodes(&intended.members)
            && intended
                .members
                .all()
                .all(|id| view.live_nodes.contains(&id))
    })
}

/// Asks the current leaders to make these moves. A transfer that fails is planned again by the next
/// step.
fn request_transfers(cluster: &Cluster, view: &View, moves: &BTreeMap<GroupId, NodeId>) {
    let mut by_leader: BTreeMap<NodeId, Vec<(u64, NodeId)>> = BTreeMap::new();
    for (group, to) in moves {
        if let Some(claim) = view.claims.get(group) {
            by_leader
                .entry(claim.leader)
                .or_default()
                .push((group.0, *to));
        }
    }
    for (leader, transfers) in by_leader {
        if leader == cluster.local_id() {
            transfer_local_leaderships(cluster, &transfers);
        } else {
            let peers = Arc::clone(&cluster.peers);
            cluster.block_on(async move {
                peers
                    .call::<_, ()>(leader, TRANSFER_SERVICE, &transfers)
                    .await
            });
        }
    }
}

fn transfer_local_leaderships(cluster: &Cluster, transfers: &[(u64, NodeId)]) {
    for (group, to) in transfers {
        cluster.engine().transfer_leadership(GroupId(*group), *to);
    }
}

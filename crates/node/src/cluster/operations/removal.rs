//! Removes a node from the cluster in two steps. The node is first marked as leaving, which moves
//! its replicas to other nodes. Once no group includes it, it is marked as removed.
//!
//! Invariant: the other nodes refuse a node only after no quorum depends on it. The exception is a
//! forced recovery ([`super::recovery`]).
//!
//! Each virtual host is replicated by a Raft *group*, and so is the *catalog*, which holds the
//! members, users and permissions. A *claim* is a leader's announcement of itself and its group's
//! members.

use menzil_base::log;
use menzil_cluster::{GroupId, NodeId};
use menzil_model::Name;

use super::reachability::Reachability;
use super::{FORCE_ADVICE, describe_groups};
use crate::cluster::moves::{Force, find_shortage_without, force, query_obstacles};
use crate::cluster::state::{Cluster, View};
use crate::driver::Node;
use crate::metadata::catalog::Catalog;
use crate::metadata::catalog::cluster::{Member, node_key};
use crate::metadata::changes::{ChangeError, change_catalog};

/// A removal that has begun.
pub struct StartedRemoval {
    pub id: NodeId,
    /// Whether the removal cannot complete until more nodes are running, or a virtual host is
    /// recovered.
    pub lacks_quorum: bool,
}

pub enum Progress {
    /// The node is still leaving. The text lists the groups that still have it, or have no leader.
    Leaving(Option<String>),
    Removed,
}

/// Marks the named member as leaving. Unless `is_forced` is set, this fails if a group would lose
/// its quorum, or a virtual host its transient messages. It blocks the thread.
pub fn begin(
    node: &Node,
    cluster: &Cluster,
    reachability: &Reachability,
    user: &Name,
    name: &str,
    is_forced: bool,
) -> Result<StartedRemoval, ChangeError> {
    if !is_forced {
        check_leaders_can_move(node, cluster, name)?;
    }
    let removal = change_catalog(node, user, |draft| {
        let mut member = find_member(&draft.catalog, name)?.clone();
        let id = member.peer.id;
        let view = cluster.view();
        let before = draft.catalog.placements();
        if draft.catalog.eligible_nodes() == [id] {
            return Err(format!("{name} is the last node of the cluster").into());
        }

        member.is_leaving = true;
        draft.catalog.members.set(node_key(id), member);
        // This reassigns the node's replicas in the catalog. The groups' leaders then move them.
        draft.place_groups(&view);

        let after = draft.catalog.placements();
        let groups_losing_quorum = describe_groups(&draft.catalog, |group| {
            let (Some(before), Some(after)) = (before.get(&group), after.get(&group)) else {
                return false;
            };
            let is_alive = |id| view.live_nodes.contains(&id);
            before.members.contains(id) && !reachability.has_quorum(&after.members, is_alive)
        });
        // The intended members can all be running, while the actual ones have no majority.
        let lacks_leader = after.keys().any(|group| !view.claims.contains_key(group));
        let lacks_quorum = groups_losing_quorum.is_some() || lacks_leader;
        if !is_forced && let Some(groups) = groups_losing_quorum {
            let remedy = if reachability.has_broken_link() {
                "repair the network between the other nodes"
            } else {
                "start or remove the nodes that are not running, or repair the network to those \
                 that are"
            };
            return Err(format!(
                "removing {name} would lose the quorum of {groups}: first {remedy}, or use --force"
            )
            .into());
        }
        Ok(StartedRemoval { id, lacks_quorum })
    })?;
    log::warn(
        "removing a node from the cluster",
        &[("node", &name), ("user", user)],
    );
    if is_forced && cluster.view().live_nodes.contains(&removal.id) {
        force(node, cluster, removal.id, Force::Removal);
    }
    Ok(removal)
}

/// Fails if a virtual host that the named member leads cannot move without a loss.
fn check_leaders_can_move(node: &Node, cluster: &Cluster, name: &str) -> Result<(), String> {
    let catalog = node.catalog.read();
    // The change of the catalog reports an unknown name.
    let Ok(member) = find_member(&catalog, name) else {
        return Ok(());
    };
    let view = cluster.view();
    let led = view
        .claims
        .values()
        .filter(|claim| claim.leader == member.peer.id);
    let obstacles = query_obstacles(node, cluster, led.map(|claim| claim.group));
    let groups = describe_groups(&catalog, |group| obstacles.contains_key(&group));
    let first_reason = catalog
        .groups
        .iter()
        .find_map(|(_, group)| obstacles.get(&GroupId(group.id)));
    if let Some((groups, reason)) = groups.zip(first_reason) {
        return Err(format!(
            "{name} cannot hand over {groups}: {reason}. {FORCE_ADVICE}"
        ));
    }
    match find_shortage_without(node, cluster, member.peer.id) {
        Some(reason) => Err(format!(
            "{name} cannot hand over its virtual hosts: {reason}. Consume those messages, or add \
             space. With --force, they move although the other nodes may then block publishers"
        )),
        None => Ok(()),
    }
}

/// Finds a member by name. If a replaced node and its successor share the name, returns the
/// replaced one.
fn find_member<'a>(catalog: &'a Catalog, name: &str) -> Result<&'a Member, String> {
    let members = catalog.members_in_join_order();
    let found = members
        .iter()
        .filter(|member| member.peer.name == name)
        .max_by_key(|member| member.is_leaving)
        .copied();
    found.ok_or_else(|| {
        let names: Vec<&str> = members
            .iter()
            .map(|member| member.peer.name.as_str())
            .collect();
        format!(
            "{name:?} is not a node of this cluster; the nodes are {}",
            names.join(", ")
        )
    })
}

/// Returns the progress of a node's removal, or `None` if the node is neither leaving nor removed.
pub fn progress(catalog: &Catalog, view: &View, id: NodeId) -> Option<Progress> {
    if catalog.removed_members.get(node_key(id)).is_some() {
        return Some(Progress::Removed);
    }
    if !catalog.member(id)?.is_leaving {
        return None;
    }
    Some(Progress::Leaving(blocking_groups(catalog, view, id)))
}

/// Names the groups that still have the node, or have no leader. Being a learner of the catalog
/// does not count, because the node stays one until it is removed.
fn blocking_groups(catalog: &Catalog, view: &View, id: NodeId) -> Option<String> {
    describe_groups(catalog, |group| {
        view.claims.get(&group).is_none_or(|claim| {
            claim.members.voters.contains(&id)
                || group != GroupId::CATALOG && claim.members.contains(id)
        })
    })
}

/// The leaving members that no group needs any more.
pub(super) fn removable_members(catalog: &Catalog, view: &View) -> Vec<Member> {
    let members = catalog.members.iter().map(|(_, member)| member);
    members
        .filter(|member| {
            member.is_leaving && blocking_groups(catalog, view, member.peer.id).is_none()
        })
        .cloned()
        .collect()
}

/// Removes the leaving members that no group needs, and returns their names.
pub(super) fn complete(catalog: &mut Catalog, view: &View) -> Vec<String> {
    let members = removable_members(catalog, view);
    mark_removed(catalog, members)
}

/// Records the members as removed, so that the cluster refuses them. Returns their names.
pub(super) fn mark_removed(catalog: &mut Catalog, members: Vec<Member>) -> Vec<String> {
    let mut names = Vec::new();
    for Member { peer, .. } in members {
        catalog.members.remove(node_key(peer.id));
        catalog.member_disks.remove(node_key(peer.id));
        catalog
            .removed_members
            .set(node_key(peer.id), peer.name.clone());
        names.push(peer.name);
    }
    names
}

//! Recovers one virtual host that has lost most of its replicas, from the most recent one left.
//!
//! Invariant: every node that is not running is removed from the cluster first. Old replicas could
//! otherwise return, and elect a second leader.
//!
//! Each virtual host is replicated by a Raft *group*, and so is the *catalog*, which holds the
//! members, users and permissions. A *claim* is a leader's announcement of itself and its group's
//! members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use menzil_base::log;
use menzil_cluster::{GroupId, LogEnd, Members, NodeId};
use menzil_model::Name;
use serde::{Deserialize, Serialize};

use super::{describe_groups, removal};
use crate::cluster::state::{Cluster, View};
use crate::driver::Node;
use crate::metadata::catalog::Catalog;
use crate::metadata::catalog::cluster::Member;
use crate::metadata::changes::{ChangeError, change_catalog};

const INSPECT_SERVICE: &str = "inspect-replica";
const FORCE_SERVICE: &str = "force-replica";
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// What a recovery would do.
pub struct Plan {
    vhost: Name,
    group: GroupId,
    source: NodeId,
    replica: Replica,
    /// The name of the node that has the replica.
    pub node: String,
    /// When the replica received its last change, in system time.
    pub last_change_ms: u64,
    /// The nodes that the recovery removes from the cluster.
    pub lost_nodes: Vec<String>,
    /// The names of the other virtual hosts without a leader. After the removal, restarting the
    /// lost nodes can no longer restore them.
    pub other_groups: Option<String>,
}

/// A node's report of its replica: the last entry of the log, and the current voters.
#[derive(Clone, Serialize, Deserialize)]
struct Replica {
    term: u64,
    index: u64,
    time_ms: u64,
    voters: Vec<NodeId>,
}

/// Registers the services with which other nodes inspect a replica and make it the only voter.
pub(super) fn serve(node: &Arc<Node>, cluster: &Cluster) {
    let shared_node = Arc::clone(node);
    cluster.peers.answer(INSPECT_SERVICE, move |_, group: u64| {
        let cluster = shared_node.cluster.as_ref();
        std::future::ready(cluster.and_then(|cluster| inspect_replica(cluster, GroupId(group))))
    });
    let shared_node = Arc::clone(node);
    let answer = move |_, (group, replica): (u64, Replica)| {
        std::future::ready(force_single_voter(&shared_node, GroupId(group), &replica))
    };
    cluster.peers.answer(FORCE_SERVICE, answer);
}

/// Returns the last Raft index of the group's log on this node, and on those of `nodes` that answer.
pub(crate) async fn query_last_indexes(
    cluster: &Cluster,
    nodes: &[NodeId],
    group: GroupId,
    time_limit: Duration,
) -> BTreeMap<NodeId, u64> {
    let local_replica = inspect_replica(cluster, group);
    let mut replicas = cluster
        .query_nodes(nodes, INSPECT_SERVICE, &group.0, time_limit)
        .await;
    replicas.insert(cluster.local_id(), local_replica);
    replicas
        .into_iter()
        .filter_map(|(node, replica)| Some((node, replica?.index)))
        .collect()
}

/// Finds the most recent replica, and plans the recovery from it. Fails, with the reason, if a
/// recovery is unnecessary or unsafe.
pub async fn plan(node: &Node, cluster: &Cluster, vhost: &str) -> Result<Plan, ChangeError> {
    let catalog = node.catalog.read();
    let view = cluster.view();
    let group = cluster
        .group_of(vhost.as_bytes())
        .ok_or_else(|| format!("there is no vhost {vhost:?}: see `menzil ctl list_vhosts`"))?;
    let vhost = Name::truncated_from(vhost.as_bytes());
    if view.claims.contains_key(&group) {
        return Err(format!("vhost '{vhost}' has a leader, and needs no recovery").into());
    }
    cluster.catalog_leader().map_err(|reason| {
        ChangeError::Unavailable(format!(
            "{reason}; if most nodes are lost for good, see `menzil cluster recover --help`"
        ))
    })?;

    let lost = lost_members(&catalog, &view)?;
    let replicas = query_replicas(cluster, &catalog, &view, group).await?;
    let (source, replica) = replicas
        .iter()
        .max_by_key(|(_, replica)| (replica.term, replica.index))
        .ok_or_else(|| {
            format!(
                "no running node has a replica of vhost '{vhost}': delete it, and create it again"
            )
        })?;
    let has_quorum =
        Members::from_voters(replica.voters.clone()).has_quorum(|id| replicas.contains_key(&id));
    if has_quorum {
        return Err(format!(
            "most replicas of vhost '{vhost}' are running, so it needs no recovery: wait for its \
             election, and check the network between the nodes"
        )
        .into());
    }

    Ok(Plan {
        node: catalog
            .member(*source)
            .map_or_default(|member| member.peer.name.clone()),
        last_change_ms: node.clock.to_calendar_ms(replica.time_ms),
        lost_nodes: lost.into_iter().map(|member| member.peer.name).collect(),
        other_groups: describe_groups(&catalog, |other| {
            other != group && !view.claims.contains_key(&other)
        }),
        source: *source,
        replica: replica.clone(),
        vhost,
        group,
    })
}

/// Removes the lost nodes, and makes the plan's replica the only voter. The virtual host then
/// elects that replica as its leader, and copies it to the other nodes.
pub async fn execute(
    node: &Arc<Node>,
    cluster: &Cluster,
    requested_by: &Name,
    plan: &Plan,
) -> Result<(), ChangeError> {
    remove_lost_members(node, cluster, requested_by).await?;

    let is_forced = if plan.source == cluster.local_id() {
        force_single_voter(node, plan.group, &plan.replica)
    } else {
        let request = (plan.group.0, &plan.replica);
        let answer = cluster
            .peers
            .call(plan.source, FORCE_SERVICE, &request)
            .await;
        answer.unwrap_or(false)
    };
    if !is_forced {
        return Err(ChangeError::Unavailable(format!(
            "{} did not confirm the recovery: check `menzil ctl cluster_status`, and run the command again",
            plan.node
        )));
    }

    log::warn(
        "forced the recovery of a virtual host; changes that its replica had not received are lost",
        &[
            ("virtual_host", &plan.vhost),
            ("node", &plan.node),
            ("last_change", &log::format_timestamp(plan.last_change_ms)),
            ("user", requested_by),
        ],
    );
    Ok(())
}

async fn remove_lost_members(
    node: &Arc<Node>,
    cluster: &Cluster,
    requested_by: &Name,
) -> Result<(), ChangeError> {
    let shared_node = Arc::clone(node);
    let user = requested_by.clone();
    let view = cluster.view.subscribe();
    let remove = move || {
        change_catalog(&shared_node, &user, |draft| {
            let view = Arc::clone(&view.borrow());
            let lost = lost_members(&draft.catalog, &view)?;
            Ok(removal::mark_removed(&mut draft.catalog, lost))
        })
    };
    let removed = tokio::task::spawn_blocking(remove).await;
    for name in removed.map_err(|_| ChangeError::Stopping)?? {
        log::info("removed a node from the cluster", &[("node", &name)]);
    }
    Ok(())
}

/// Returns the members that are not running. Fails unless all of them are marked as leaving.
fn lost_members(catalog: &Catalog, view: &View) -> Result<Vec<Member>, String> {
    let absent: Vec<Member> = catalog
        .members_in_join_order()
        .into_iter()
        .filter(|member| !view.live_nodes.contains(&member.peer.id))
        .cloned()
        .collect();
    match absent.iter().find(|member| !member.is_leaving) {
        None => Ok(absent),
        Some(Member { peer, .. }) => Err(format!(
            "{name} is not running, and may have a more recent replica: start it, or if it is lost \
             for good, run `menzil ctl forget_cluster_node {name} --force`",
            name = peer.name
        )),
    }
}

/// Asks the running nodes for their replicas of the group. Fails unless all of them answer.
async fn query_replicas(
    cluster: &Cluster,
    catalog: &Catalog,
    view: &View,
    group: GroupId,
) -> Result<BTreeMap<NodeId, Replica>, ChangeError> {
    let mut answers = cluster
        .query_nodes::<Option<Replica>>(&view.live_nodes, INSPECT_SERVICE, &group.0, ANSWER_TIMEOUT)
        .await;
    answers.insert(cluster.local_id(), inspect_replica(cluster, group));
    let mut unanswered = view
        .live_nodes
        .iter()
        .filter(|id| !answers.contains_key(id));
    if let Some(member) = unanswered.find_map(|id| catalog.member(*id)) {
        return Err(ChangeError::Unavailable(format!(
            "{} does not report its replica: upgrade it if it runs release 0.2, and try again",
            member.peer.name
        )));
    }
    Ok(answers
        .into_iter()
        .filter_map(|(id, replica)| Some((id, replica?)))
        .collect())
}

fn inspect_replica(cluster: &Cluster, group: GroupId) -> Option<Replica> {
    let engine = cluster.engine();
    let end = engine.log_end(group)?;
    Some(Replica {
        term: end.term,
        index: end.index,
        time_ms: end.time_ms,
        voters: engine.status(group)?.members.voters,
    })
}

/// Makes this node's replica the only voter. Returns false if a lost node is still a member, or the
/// replica has changed since its inspection.
fn force_single_voter(node: &Node, group: GroupId, replica: &Replica) -> bool {
    let end = LogEnd {
        term: replica.term,
        index: replica.index,
        time_ms: replica.time_ms,
    };
    node.cluster.as_ref().is_some_and(|cluster| {
        let members = cluster.peers.members();
        let view = cluster.view();
        let are_all_live = members
            .iter()
            .all(|peer| view.live_nodes.contains(&peer.id));
        are_all_live && cluster.engine().force_single_voter(group, end)
    })
}

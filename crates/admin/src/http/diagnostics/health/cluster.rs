//! The health checks about leaders and quorums.
//!
//! A group is the set of replicas of one virtual host, or of the catalog, whose group has no name.
//! The catalog is the store of users, permissions, virtual hosts and parameters.
//!
//! These checks concern the node that receives the request, so they are never forwarded to a
//! leader. In their paths, the parameter `name` is the name of a virtual host.

use std::collections::BTreeMap;

use super::{failed, passed, service_failure};
use crate::cluster_status::{ClusterStatus, GroupStatus, Reports};
use crate::doctor::group_names;
use crate::http::prelude::*;
#[cfg(test)]
use crate::http::schemas::HealthCheck;

/// Fails if stopping this node would leave a virtual host or the catalog without a quorum.
#[cfg_attr(test, utoipa::path(get, path = "/api/health/checks/node-is-quorum-critical", tag = "health",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck))))]
pub(crate) async fn check_quorum(State(node): State<Arc<Node>>, caller: Caller) -> Reply {
    let status = cluster_status(Arc::clone(&node)).await?;
    // The status of a node outside a cluster is empty.
    if status.nodes.len() == 1 || status.node.is_empty() {
        return ok(&json!({"status": "ok", "reason": "single node cluster"}));
    }
    let cut_off = names_with_broken_link(&node);
    let critical = status
        .groups()
        .filter(|group| group.loses_quorum_without(&status.node, &cut_off));
    fail_if_any(&caller, critical.collect(), |groups| {
        let names = group_names(groups);
        let reason = format!("Stopping this node would leave {names} without a quorum");
        json!({"status": "failed", "reason": reason, "queues": as_queues(groups)})
    })
}

/// Returns the names of the nodes that reach fewer nodes than this one does.
fn names_with_broken_link(node: &Node) -> Vec<String> {
    let Some(cluster) = &node.cluster else {
        return Vec::new();
    };
    let catalog = node.catalog.read();
    cluster
        .view()
        .live_nodes
        .iter()
        .filter(|id| cluster.engine().has_broken_link(**id))
        .filter_map(|id| Some(catalog.member(*id)?.peer.name.clone()))
        .collect()
}

/// Fails if this node reaches no leader of some virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/health/checks/virtual-hosts", tag = "health",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck))))]
pub(crate) async fn check_vhosts(State(node): State<Arc<Node>>, caller: Caller) -> Reply {
    let status = cluster_status(node).await?;
    let leaderless = status.vhosts.iter().filter(|group| group.leader.is_none());
    fail_if_any(&caller, leaderless.collect(), |groups| {
        let names: Vec<_> = groups.iter().map(|group| &group.name).collect();
        json!({"status": "failed", "reason": no_leader_reason(groups), "virtual-hosts": names})
    })
}

/// Fails unless this node is in service and leads the virtual host with that name. For load
/// balancers; needs no authentication.
#[cfg_attr(test, utoipa::path(get, path = "/api/health/checks/is-leader/{name}", tag = "health",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck))))]
pub(crate) async fn check_leader(State(node): State<Arc<Node>>, Path(name): Path<String>) -> Reply {
    let leads = match &node.cluster {
        Some(cluster) => cluster.leader_of(name.as_bytes()) == Ok(cluster.local_id()),
        None => node.shards.get(name.as_bytes()).is_some(),
    };
    if leads {
        return service_failure(&node).unwrap_or_else(passed);
    }
    // The route is public, so the response must not reveal whether the virtual host exists.
    failed(&json!({"status": "failed", "reason": "this node does not lead that virtual host"}))
}

/// Fails if a selected virtual host has no leader. Its queues share one leader, so the pattern of
/// queue names is ignored.
pub(crate) async fn check_elected(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(parameters): Path<BTreeMap<String, String>>,
) -> Reply {
    let status = cluster_status(node).await?;
    let requested = parameters.get("name");
    let is_selected = |name: &String| {
        requested.is_none_or(|requested| requested == name && caller.can_see_vhost(name))
    };
    let leaderless = status
        .vhosts
        .iter()
        .filter(|group| group.leader.is_none() && group.name.as_ref().is_some_and(is_selected));
    fail_if_any(
        &caller,
        leaderless.collect(),
        |groups| json!({"status": "failed", "reason": no_leader_reason(groups), "queues": as_queues(groups)}),
    )
}

/// Fails on a node that has joined and has yet to receive the catalog.
pub(crate) async fn check_catalog(State(node): State<Arc<Node>>) -> Reply {
    let catalog = node.catalog.read();
    let has_catalog = node
        .cluster
        .as_ref()
        .is_none_or(|cluster| catalog.member(cluster.local_id()).is_some());
    if has_catalog {
        return passed();
    }
    failed(&json!({"status": "failed", "reason": "this node has not received the catalog yet"}))
}

/// Returns the status of the cluster, which is empty on a single node.
async fn cluster_status(node: Arc<Node>) -> Result<ClusterStatus, ApiError> {
    if node.cluster.is_none() {
        return Ok(ClusterStatus::default());
    }
    run_blocking(move || {
        let cluster = node.cluster.as_ref();
        // These checks use only this node's view, without reports from the other nodes.
        let status = cluster.map(|cluster| ClusterStatus::build(&node, cluster, &Reports::new()));
        Ok(status.unwrap_or_default())
    })
    .await
}

/// Passes if `groups` is empty. Otherwise it fails, and `body` describes those of the groups that
/// the caller may see.
fn fail_if_any(
    caller: &Caller,
    mut groups: Vec<&GroupStatus>,
    body: fn(&[&GroupStatus]) -> Value,
) -> Reply {
    if groups.is_empty() {
        return passed();
    }
    groups.retain(|group| {
        group
            .name
            .as_ref()
            .is_none_or(|name| caller.can_see_vhost(name))
    });
    failed(&body(&groups))
}

fn no_leader_reason(groups: &[&GroupStatus]) -> String {
    format!("This node reaches no leader of {}", group_names(groups))
}

/// Formats groups as RabbitMQ's list of queues. One item stands for all queues of a virtual host.
fn as_queues(groups: &[&GroupStatus]) -> Value {
    let item = |group: &&GroupStatus| match &group.name {
        Some(vhost) => json!({
            "name": "*",
            "readable_name": format!("all queues in vhost '{vhost}'"),
            "virtual_host": vhost,
            "type": "quorum",
        }),
        None => json!({
            "name": "catalog",
            "readable_name": "the catalog",
            "virtual_host": "(not applicable)",
            "type": "process",
        }),
    };
    groups.iter().map(item).collect()
}

//! The Raft state of a virtual host's replicas, in the columns of `rabbitmq-queues quorum_status`.

use menzil_cluster::GroupId;
use menzil_node::cluster::state::Cluster;

use crate::cluster_status::{query_nodes, vhost_status};
use crate::http::node::nodes;
use crate::http::objects::queues;
use crate::http::prelude::*;
use crate::http::request::fields::Short;
use crate::http::request::read_request::{extend_object, or_not_found};

const SERVICE: &str = "status-replica";

/// Registers the service with which other nodes request the state of this node's replicas.
pub(crate) fn register_service(admin: &Admin, cluster: &Cluster) {
    nodes::register_query_handler(admin, cluster, SERVICE, |admin, group| {
        local_replica_state(admin.node.cluster.as_ref()?, GroupId(group.as_u64()?))
    });
}

/// Lists the replicas of the virtual host with that name. Needs no quorum.
#[cfg_attr(test, utoipa::path(get, path = "/api/cluster/replicas/{name}", tag = "service",
    responses((status = 200, body = Vec<schemas::Replica>))))]
pub(crate) async fn of_vhost(State(node): State<Arc<Node>>, Path(name): Path<String>) -> Reply {
    list_replicas(&node, &name).await
}

/// Lists the replicas of a queue, which are those of its virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/queues/quorum/{vhost}/{name}/status", tag = "queues",
    responses((status = 200, body = Vec<schemas::Replica>))))]
pub(crate) async fn of_queue(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((vhost, name)): Path<(String, Short)>,
) -> Reply {
    cluster_of(&node)?;
    queues::find(&*caller.visible_shard(&node, &vhost)?, &name)?;
    list_replicas(&node, &vhost).await
}

fn cluster_of(node: &Node) -> Result<&Cluster, ApiError> {
    node.cluster.as_ref().ok_or_else(|| {
        let reason = "queue replicas are not supported on a single node";
        ApiError::new(StatusCode::NOT_FOUND, "not_supported", reason)
    })
}

async fn list_replicas(node: &Arc<Node>, vhost: &str) -> Reply {
    let cluster = cluster_of(node)?;
    let (group, status) = or_not_found(vhost_status(node, vhost.as_bytes()))?;
    let mut peers = cluster.peers.members();
    peers.retain(|peer| status.has_replica_on(&peer.name));
    let ids: Vec<_> = peers.iter().map(|peer| peer.id).collect();
    let mut answers = query_nodes(node, &ids, SERVICE, &group.0.into()).await;
    if let Some(local) = local_replica_state(cluster, group) {
        answers.insert(cluster.local_id(), local);
    }

    let rows = peers.iter().map(|peer| {
        let is_voter = status.members.contains(&peer.name);
        let mut row = json!({
            "Node Name": peer.name,
            // This is RabbitMQ's state for an unreachable replica. A node's answer replaces it.
            "Raft State": "noproc",
            "Membership": if is_voter { "voter" } else { "non_voter" },
        });
        extend_object(&mut row, answers.remove(&peer.id).unwrap_or_default());
        row
    });
    ok(&rows.collect::<Value>())
}

/// Returns the state of this node's replica in a Raft group, or `None` if it has none.
fn local_replica_state(cluster: &Cluster, group: GroupId) -> Option<Value> {
    let status = cluster.engine().status(group)?;
    let is_leader = status.leader == Some(cluster.local_id());
    Some(json!({
        "Raft State": if is_leader { "leader" } else { "follower" },
        "Last Log Index": status.last_index,
        "Last Applied": status.applied_index,
        "Commit Index": status.committed_index,
        "Term": status.term,
    }))
}

//! The cluster's nodes and groups, and join tokens.

use menzil_cluster::{GroupId, Members, NodeId};
use menzil_model::text_of;
use menzil_node::catalog::Catalog;
use menzil_node::cluster::View;

use super::prelude::*;

pub(super) fn routes() -> Routes {
    Routes::default()
        .routes(routes!(show))
        .routes(routes!(token))
}

/// Returns the cluster's nodes, and the leader and members of the catalog and each virtual host.
#[utoipa::path(get, path = "/api/cluster", tag = "service")]
async fn show(State(node): State<Arc<Node>>, _: Monitor) -> Reply {
    let Some(cluster) = &node.cluster else {
        return ok(&json!({"enabled": false}));
    };
    let (catalog, view) = (node.catalog.read(), cluster.view());
    let placements = catalog.placements();
    let group = |id: GroupId| {
        let intended = placements.get(&id).map(|one| one.members.clone());
        group(&catalog, &view, id, &intended.unwrap_or_default())
    };
    let nodes = catalog.members_by_rank().into_iter().map(|member| {
        json!({
            "name": member.peer.name,
            "id": member.peer.id,
            "address": member.peer.address,
            "running": view.alive.contains(&member.peer.id),
            "state": if member.is_leaving { "leaving" } else { "member" },
        })
    });
    let vhosts = catalog.groups.iter().map(|([name], one)| {
        let mut vhost = group(GroupId(one.id));
        vhost["name"] = text_of(name.as_bytes()).into();
        vhost
    });
    ok(&json!({
        "enabled": true,
        "cluster_id": cluster.peers.credentials().cluster_id(),
        "node": cluster.peers.me().name,
        "nodes": nodes.collect::<Vec<_>>(),
        "catalog": group(GroupId::CATALOG),
        "vhosts": vhosts.collect::<Vec<_>>(),
    }))
}

fn group(catalog: &Catalog, view: &View, id: GroupId, intended: &Members) -> Value {
    let name = |node: &NodeId| catalog.member(*node).map(|member| &member.peer.name);
    let claim = view.claims.get(&id);
    let members = claim.map_or(intended, |claim| &claim.members);
    let is_online = |node: &&NodeId| {
        claim.map_or_else(
            || view.alive.contains(node),
            |one| !one.behind.contains(node),
        )
    };
    json!({
        "leader": claim.and_then(|claim| name(&claim.leader)),
        "term": claim.map(|claim| claim.term),
        "members": members.voters.iter().filter_map(name).collect::<Vec<_>>(),
        "online": members.voters.iter().filter(is_online).filter_map(name).collect::<Vec<_>>(),
        "learners": members.learners.iter().filter_map(name).collect::<Vec<_>>(),
        "settled": claim.is_some() && members.is_same(intended),
    })
}

/// Creates a token with which one node can join through this one, within a day.
#[utoipa::path(post, path = "/api/cluster/tokens", tag = "service")]
async fn token(State(node): State<Arc<Node>>, Administrator(caller): Administrator) -> Reply {
    blocking(move || {
        let cluster = node.cluster.as_ref().ok_or_else(|| {
            ApiError::bad_request(
                "this node is not in a cluster: stop it and run `menzil cluster init`",
            )
        })?;
        let token = menzil_node::replication::new_token(&node, cluster, &caller.identity.name)?;
        ok(&json!({"token": token.to_string()}))
    })
    .await
}

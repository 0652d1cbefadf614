//! The cluster's nodes and groups, and join tokens.

use super::prelude::*;
use crate::cluster_status::{ClusterStatus, Report};

pub(super) fn routes() -> Routes {
    Routes::default()
        .routes(routes!(show))
        .routes(routes!(token))
}

/// Returns the cluster's nodes, the leader and members of the catalog and each virtual host, and
/// what is wrong. Needs no quorum.
#[utoipa::path(get, path = "/api/cluster", tag = "service",
    responses((status = 200, body = ClusterStatus)))]
async fn show(State(admin): State<Admin>, _: Monitor) -> Reply {
    let mut reports = admin.survey.recent(&admin.node).await;
    blocking(move || {
        let node = &admin.node;
        let Some(cluster) = &node.cluster else {
            return ok(&json!({"enabled": false}));
        };
        reports.insert(cluster.me(), Arc::new(Report::with_lags(node, cluster)));
        let mut status = ClusterStatus::of(node, cluster, &reports);
        status.findings = crate::doctor::cluster_findings(&status);
        ok(&status)
    })
    .await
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

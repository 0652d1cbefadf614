//! The cluster: its status, operations on it, and the forwarding of requests between its nodes.

pub(crate) mod cluster_operations;
pub(crate) mod delegate;
pub(crate) mod dispatch;
pub(crate) mod join_tokens;
pub(crate) mod quorum_status;
mod transfer_polls;

use super::prelude::*;
use crate::cluster_status::{ClusterStatus, Report};

/// Returns the cluster's nodes, the leader and members of the catalog and each virtual host, and
/// what is wrong. Needs no quorum.
#[cfg_attr(test, utoipa::path(get, path = "/api/cluster", tag = "service",
    responses((status = 200, body = ClusterStatus))))]
pub(crate) async fn show(State(admin): State<Admin>) -> Reply {
    // These are the status reports of the other nodes. This node's report is added below.
    let mut reports = admin.peer_reports.recent(&admin.node).await;
    run_blocking(move || {
        let node = &admin.node;
        let Some(cluster) = &node.cluster else {
            return ok(&json!({"enabled": false}));
        };
        reports.insert(
            cluster.local_id(),
            Arc::new(Report::with_lags(node, cluster)),
        );
        let mut status = ClusterStatus::build(node, cluster, &reports);
        status.findings = crate::doctor::cluster_findings(&status);
        ok(&status)
    })
    .await
}

//! `/api/cluster/tokens`: creates join tokens (a Menzil extension).

use std::time::Duration;

use crate::http::prelude::*;

/// How long a request waits for the leader of the catalog, which a node that has just started may
/// not know yet.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);

const NOT_IN_CLUSTER: &str =
    "this node is not in a cluster: stop it, run `menzil cluster init`, and start it again";

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct JoinToken {
    /// The value for `menzil server --join`.
    token: String,
}

/// Creates a token with which one node can join the cluster through this node, within a day.
#[cfg_attr(test, utoipa::path(post, path = "/api/cluster/tokens", tag = "service",
    responses((status = 200, body = JoinToken))))]
pub(crate) async fn create_join_token(State(node): State<Arc<Node>>, caller: Caller) -> Reply {
    if menzil_base::trial::is_active() {
        return Err(ApiError::bad_request(
            "no node can join a trial restore, because that node would start the links",
        ));
    }
    if let Some(cluster) = &node.cluster {
        // Without a leader, the change below fails with the reason.
        let _ = cluster
            .wait_for(LEADER_TIMEOUT, || cluster.catalog_leader())
            .await;
    }
    run_blocking(move || {
        let cluster = node
            .cluster
            .as_ref()
            .ok_or_else(|| ApiError::bad_request(NOT_IN_CLUSTER))?;
        let token =
            menzil_node::cluster::replication::new_token(&node, cluster, &caller.identity.name)?;
        ok(&JoinToken {
            token: token.to_string(),
        })
    })
    .await
}

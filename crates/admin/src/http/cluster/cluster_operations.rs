//! Removes nodes from a cluster, rebalances it, and recovers virtual hosts.

use std::time::Duration;

use menzil_base::log;
use menzil_node::cluster::moves::status::MoveStatus;
use menzil_node::cluster::operations::FORCE_ADVICE;
use menzil_node::cluster::operations::quorum::QuorumAtRisk;
use menzil_node::cluster::operations::reachability::Reachability;
use menzil_node::cluster::operations::rebalance::{self, RebalanceReport, StepOutcome};
use menzil_node::cluster::operations::recovery;
use menzil_node::cluster::operations::removal::{self, Progress};
use menzil_node::cluster::state::Cluster;

use super::transfer_polls::TransferRequest;
use crate::cluster_status::vhost_status;
use crate::http::prelude::*;
use crate::http::response::error::NoEffect;

/// The pause between the steps of a rebalance that runs in the background.
const STEP_PAUSE: Duration = Duration::from_secs(1);
/// The number of steps after which a rebalance in the background gives up.
const STEPS_MAX: usize = 3600;
/// How long a recovery waits for the virtual host's election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Removal {
    /// The node's name.
    node: String,
    /// Whether to proceed although the remaining nodes lack a quorum, or transient messages would
    /// be lost. Default: false.
    force: Option<bool>,
}

/// Begins to remove a node, and returns its `id`. The removal continues in the background.
#[cfg_attr(test, utoipa::path(post, path = "/api/cluster/removals", tag = "service", request_body = Removal))]
pub(crate) async fn begin_removal(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Body(body): Body<Removal>,
) -> Reply {
    let is_forced = body.force.unwrap_or_default();
    let cluster = cluster_of(&node)?;
    let reachability = if is_forced {
        Reachability::from_pings(cluster)
    } else {
        Reachability::query(&node, cluster).await
    };
    run_blocking(move || {
        let cluster = cluster_of(&node)?;
        let user = &caller.identity.name;
        let begun = removal::begin(&node, cluster, &reachability, user, &body.node, is_forced)?;
        ok(&json!({
            "id": begun.id,
            "is_this_node": begun.id == cluster.local_id(),
            "is_running": cluster.view().live_nodes.contains(&begun.id),
            "lacks_quorum": begun.lacks_quorum,
        }))
    })
    .await
}

/// Returns whether a node is `removed`, and otherwise what the removal is `waiting_for`.
/// `not_moved` lists the virtual hosts that stay with the node because a move would lose messages.
#[cfg_attr(
    test,
    utoipa::path(get, path = "/api/cluster/removals/{id}", tag = "service")
)]
pub(crate) async fn show_removal(State(node): State<Arc<Node>>, Path(id): Path<String>) -> Reply {
    let cluster = node.cluster.as_ref().ok_or_else(ApiError::not_found)?;
    let id = id.parse().map_err(|_| ApiError::not_found())?;
    let progress = removal::progress(&node.catalog.read(), &cluster.view(), id);
    let progress = progress.ok_or_else(ApiError::not_found)?;
    let moves = MoveStatus::query(&node, cluster).await;
    let response = match progress {
        Progress::Leaving(groups) => {
            json!({"removed": false, "waiting_for": groups, "not_moved": moves.failures(id)})
        }
        Progress::Removed => json!({"removed": true}),
    };
    ok(&with_move_status(response, &node, &moves))
}

/// Adds the fields by which a client that repeats a request follows the moves. `progress` changes
/// while messages are copied, and a virtual host's entry in `loss_terms` rises with each change of
/// leader that had no handoff. `counted_losses` has the last loss that an old leader has counted.
fn with_move_status(mut response: Value, node: &Node, moves: &MoveStatus) -> Value {
    if let Value::Object(fields) = &mut response {
        let loss_terms = moves.loss_terms(&node.catalog.read());
        fields.insert("progress".to_owned(), json!(moves.progress()));
        fields.insert("loss_terms".to_owned(), json!(loss_terms));
        fields.insert("counted_losses".to_owned(), json!(moves.counted_losses()));
    }
    response
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct VhostRecovery {
    /// A virtual host without a leader.
    vhost: String,
    /// Whether to proceed. Default: false, which only reports what would be lost.
    accept_data_loss: Option<bool>,
}

/// Forces a virtual host that has lost most of its replicas to continue from the most recent one.
/// Returns whether it was `recovered`, the replica's `node` and `last_change`, the `lost_nodes`
/// that are removed from the cluster, and `warnings` that name the possible loss.
#[cfg_attr(test, utoipa::path(post, path = "/api/cluster/recoveries", tag = "service", request_body = VhostRecovery))]
pub(crate) async fn recover_vhost(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Body(body): Body<VhostRecovery>,
) -> Reply {
    let cluster = cluster_of(&node)?;
    let vhost = &body.vhost;
    let plan = recovery::plan(&node, cluster, vhost).await?;
    let is_accepted = body.accept_data_loss.unwrap_or_default();
    if is_accepted {
        recovery::execute(&node, cluster, &caller.identity.name, &plan).await?;
        // A timeout is ignored, because the recovery is done and the election continues.
        let _ = cluster
            .wait_for(ELECTION_TIMEOUT, || cluster.leader_of(vhost.as_bytes()))
            .await;
    }
    ok(&json!({
        "recovered": is_accepted,
        "node": plan.node,
        "last_change": log::format_timestamp(plan.last_change_ms),
        "lost_nodes": plan.lost_nodes,
        "warnings": loss_warnings(vhost, &plan),
    }))
}

fn loss_warnings(vhost: &str, plan: &recovery::Plan) -> Vec<String> {
    let mut warnings = vec![format!(
        "vhost '{vhost}' continues from its replica on {}, whose last change is from {}. Messages, \
         documents and declarations that were confirmed and had not reached it are lost, and \
         acknowledged messages can be delivered again",
        plan.node,
        log::format_timestamp(plan.last_change_ms)
    )];
    if !plan.lost_nodes.is_empty() {
        warnings.push(format!(
            "these nodes are removed from the cluster, and their data can no longer be used: {}",
            plan.lost_nodes.join(", ")
        ));
    }
    warnings.extend(plan.other_groups.iter().map(|groups| {
        format!("these have no leader either, and need a recovery of their own: {groups}")
    }));
    warnings
}

/// Takes one step towards evenly spread replicas and leaders. Repeat it until `balanced` is true.
#[cfg_attr(
    test,
    utoipa::path(post, path = "/api/cluster/rebalance", tag = "service")
)]
pub(crate) async fn rebalance_step(State(node): State<Arc<Node>>, caller: Caller) -> Reply {
    let step = run_rebalance_step(Arc::clone(&node), caller.identity.name.clone()).await?;
    step_response(&node, step).await
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct LeaderSelection {
    /// The virtual hosts whose leaders may move. Unknown names are ignored.
    vhosts: Vec<String>,
}

/// Takes one step towards evenly spread leaders of some virtual hosts. No replica moves.
#[cfg_attr(test, utoipa::path(post, path = "/api/cluster/rebalance/leaders", tag = "service", request_body = LeaderSelection))]
pub(crate) async fn rebalance_leaders(
    State(node): State<Arc<Node>>,
    Body(body): Body<LeaderSelection>,
) -> Reply {
    let shared_node = Arc::clone(&node);
    let step = run_blocking(move || match &shared_node.cluster {
        Some(cluster) => Ok(rebalance::step_for_vhosts(
            &shared_node,
            cluster,
            &body.vhosts,
        )?),
        None => Ok(StepOutcome::Balanced(RebalanceReport::default())),
    });
    step_response(&node, step.await?).await
}

async fn step_response(node: &Node, step: StepOutcome) -> Reply {
    let response = match step {
        StepOutcome::Waiting(groups) => json!({"balanced": false, "waiting_for": groups}),
        StepOutcome::Balanced(report) if report.not_moved.is_empty() => {
            json!({"balanced": true, "leaders": report.leader_counts})
        }
        StepOutcome::Balanced(report) => {
            json!({"balanced": true, "leaders": report.leader_counts, "not_moved": report.not_moved})
        }
    };
    let Some(cluster) = &node.cluster else {
        return ok(&response);
    };
    let moves = MoveStatus::query(node, cluster).await;
    ok(&with_move_status(response, node, &moves))
}

/// Rebalances a cluster in the background. Has no effect on a single node.
#[cfg_attr(test, utoipa::path(post, path = "/api/rebalance/queues", tag = "node"))]
pub(crate) async fn rebalance_queues(State(node): State<Arc<Node>>, caller: Caller) -> Reply {
    // This lock allows only one background task. A further request takes just one step.
    static RUNNING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let user = caller.identity.name.clone();
    if let StepOutcome::Waiting(_) = run_rebalance_step(Arc::clone(&node), user.clone()).await?
        && let Ok(running) = RUNNING.try_lock()
    {
        tokio::spawn(async move {
            let _running = running;
            for _ in 0..STEPS_MAX {
                // The sleep returns false if the node is shutting down.
                if !node.sleep(STEP_PAUSE).await {
                    break;
                }
                if let Ok(StepOutcome::Balanced(_)) =
                    run_rebalance_step(Arc::clone(&node), user.clone()).await
                {
                    break;
                }
            }
        });
    }
    no_content()
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct LeaderTransfer {
    vhost: String,
    /// The name of a node that has a replica of it.
    node: String,
    /// Whether to proceed although transient messages would be lost. Default: false.
    force: Option<bool>,
}

/// Moves the leader of a virtual host. Repeat it until `moved` is true. If its entry in
/// `loss_terms` has risen meanwhile, the leader has changed without its transient messages.
#[cfg_attr(test, utoipa::path(post, path = "/api/cluster/transfers", tag = "service", request_body = LeaderTransfer))]
pub(crate) async fn transfer_leader(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Body(body): Body<LeaderTransfer>,
) -> Reply {
    let moves = MoveStatus::query(&node, cluster_of(&node)?).await;
    run_blocking(move || {
        let cluster = cluster_of(&node)?;
        let name = &body.node;
        let status = vhost_status(&node, body.vhost.as_bytes());
        let (group, status) = status.ok_or_else(ApiError::not_found)?;
        let is_moved = status.leader.as_ref() == Some(name);
        let target = cluster
            .peers
            .members()
            .into_iter()
            .find(|peer| peer.name == *name && status.members.contains(name));
        let respond = |moved: bool| ok(&with_move_status(json!({ "moved": moved }), &node, &moves));
        let respond_to_poll = || -> Reply {
            let mut response = respond(false)?;
            response.extensions_mut().insert(NoEffect);
            Ok(response)
        };
        if is_moved {
            let is_starting = target.is_some_and(|peer| moves.is_starting(peer.id, group));
            return if is_starting {
                respond_to_poll()
            } else {
                respond(true)
            };
        }

        if let Some(target) = target {
            let is_forced = body.force.unwrap_or_default();
            let current_term = || cluster.view().claims.get(&group).map(|claim| claim.term);
            let term = current_term();
            let is_moving = rebalance::move_leader(&node, cluster, group, target.id, is_forced)
                .map_err(|error| {
                    let reason =
                        format!("the leader of vhost {:?} cannot move: {error}", body.vhost);
                    ApiError::new(StatusCode::CONFLICT, "not_movable", reason)
                })?;
            if is_moving {
                let request = TransferRequest {
                    user: caller.identity.name.clone(),
                    group,
                    to: target.id,
                    is_forced,
                };
                let is_poll = request.note(term.or_else(current_term));
                return if is_poll {
                    respond_to_poll()
                } else {
                    respond(false)
                };
            }
            return Err(ApiError::bad_request(format_args!(
                "the leader of vhost {:?} does not move to {name}, because that node is \
                 unreachable, drained or being removed, or has an alarm; a move that has already \
                 begun may still complete",
                body.vhost
            )));
        }
        Err(ApiError::bad_request(format_args!(
            "node: it must be one of {}",
            status.members.join(", ")
        )))
    })
    .await
}

/// Takes one step of a rebalance on behalf of `user`. A single node is always balanced.
async fn run_rebalance_step(
    node: Arc<Node>,
    user: menzil_model::Name,
) -> Result<StepOutcome, ApiError> {
    run_blocking(move || match &node.cluster {
        Some(cluster) => Ok(rebalance::step(&node, cluster, &user)?),
        None => Ok(StepOutcome::Balanced(RebalanceReport::default())),
    })
    .await
}

fn cluster_of(node: &Node) -> Result<&Cluster, ApiError> {
    node.cluster
        .as_ref()
        .ok_or_else(|| ApiError::bad_request("this node is not in a cluster"))
}

/// Returns the 409 for an unforced drain or stop that would lose messages.
pub(crate) fn not_movable_error(reason: &str) -> ApiError {
    ApiError::new(StatusCode::CONFLICT, "not_movable", refusal_text(reason))
}

pub(crate) fn refusal_text(reason: &str) -> String {
    format!("the node keeps its virtual hosts: {reason}. {FORCE_ADVICE}")
}

/// Returns the 409 for an unforced drain or stop that would break a quorum.
pub(crate) fn quorum_critical_error(reason: QuorumAtRisk) -> ApiError {
    ApiError::new(StatusCode::CONFLICT, "quorum_critical", reason)
}

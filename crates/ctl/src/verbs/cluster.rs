//! Commands that inspect a cluster or move leaders. Init scripts and Kubernetes probes also run the
//! status and wait commands on a single node.
//!
//! Each virtual host is replicated by one Raft group. So is the *catalog*, which holds the users,
//! permissions and other metadata of the cluster.

use clap::Subcommand;
use serde_json::{Value, json};

use super::eval::Expression;
use super::moves::{LossWatch, poll_while_moving, report_loss};
use super::{Context, cluster_status, poll_until};
use crate::error::{Error, Exit, NotFoundExt as _};
use crate::output::field;

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// Show the cluster's nodes, leaders and problems
    ClusterStatus,
    /// Wait until COUNT nodes are running
    AwaitOnlineNodes { count: usize },
    /// Show the replicas of a queue or virtual host
    QuorumStatus { queue: Option<String> },
    /// Show the replicas of the catalog
    #[command(alias = "coordinator_status")]
    MetadataStoreStatus,
    /// Move the leader of a queue's virtual host
    ///
    /// All its queues move. Only AMQP 0-9-1 and MQTT connections stay open.
    TransferLeadership {
        queue: String,
        /// Name of the new leader, as shown by `cluster_status`
        #[arg(value_name = "NODE")]
        to: String,
        /// Proceed even if transient messages would be lost
        #[arg(long)]
        force: bool,
    },
    /// Move the leader of a virtual host
    ///
    /// Only AMQP 0-9-1 and MQTT connections stay open.
    MoveLeader {
        /// Name of the new leader, as shown by `cluster_status`
        #[arg(value_name = "NODE")]
        to: String,
        /// Proceed even if transient messages would be lost
        #[arg(long)]
        force: bool,
    },
    /// Wait until every queue has a quorum without this node
    #[command(hide = true, alias = "await_online_synchronized_mirror")]
    AwaitOnlineQuorumPlusOne,
    /// Answer one of the Erlang expressions that probes use
    #[command(hide = true)]
    Eval { expression: String },
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        match self {
            Self::ClusterStatus => cluster_status::show(context),
            Self::AwaitOnlineNodes { count } => cluster_status::await_nodes(context, count),
            Self::QuorumStatus { queue } => {
                cluster_status::print_replicas(context, queue.as_deref())
            }
            Self::MetadataStoreStatus => cluster_status::print_catalog_replicas(context),
            Self::TransferLeadership { queue, to, force } => {
                move_leader_of_queue(context, &queue, &to, force)
            }
            Self::MoveLeader { to, force } => move_leader(context, &to, force)
                .or_not_found(Exit::Data, &format!("vhost {:?}", context.vhost())),
            Self::AwaitOnlineQuorumPlusOne => await_spare_quorum(context),
            Self::Eval { expression } => Expression::parse(&expression)?.answer(context),
        }
    }
}

/// Waits until every quorum would survive the loss of this node.
fn await_spare_quorum(context: &Context) -> Result<(), Error> {
    context
        .output
        .print_banner("Waiting until the node is not critical for any quorum");
    // Despite its name, this check passes when the node is not critical.
    let can_stop = || passes_health_check(context, "node-is-quorum-critical");
    if !poll_until(context.timeout, can_stop)? {
        return Err(Exit::Timeout.with_message("the node is still critical for a quorum"));
    }
    Ok(())
}

/// Checks that the queue exists, and moves the leader of its virtual host. All queues of a virtual
/// host share one leader.
fn move_leader_of_queue(
    context: &Context,
    queue: &str,
    node: &str,
    force: bool,
) -> Result<(), Error> {
    let client = &context.client;
    let vhost = context.vhost();
    let found = client.get(&["queues", vhost, queue]);
    found.or_not_found(Exit::Data, &context.describe_object("queue", queue))?;
    move_leader(context, node, force)
}

fn move_leader(context: &Context, node: &str, force: bool) -> Result<(), Error> {
    let client = &context.client;
    let vhost = context.vhost();
    let banner = format!("Moving the leader of vhost {vhost:?}, with all its queues, to {node}");
    context.output.print_banner(&banner);
    // Send the field `force` only if it is set, because releases before 0.4.0 refuse it.
    let request = if force {
        json!({"vhost": vhost, "node": node, "force": true})
    } else {
        json!({"vhost": vhost, "node": node})
    };
    // Repeat the request until the server reports the move. A 503 is treated as temporary.
    let mut losses = LossWatch::default();
    let step = || match client.post(&["cluster", "transfers"], &request) {
        Err(error) if error.status == Some(503) => Ok(Value::Null),
        other => other.inspect(|response| losses.observe(response)),
    };
    let moved = poll_while_moving(context.timeout, step, |response| {
        field(response, "moved") == true
    });
    report_loss(losses.describe(|name| name == vhost).as_deref(), force)?;
    if moved?.is_none() {
        return Err(Exit::Timeout.with_message("the leader has not moved yet"));
    }
    Ok(())
}

/// Runs a health check, and returns whether it passed. The server reports a failure with 503.
pub(super) fn passes_health_check(context: &Context, check: &str) -> Result<bool, Error> {
    let path: Vec<_> = ["health", "checks"]
        .into_iter()
        .chain(check.split('/'))
        .collect();
    match context.client.get(&path) {
        Err(error) if error.status == Some(503) => Ok(false),
        other => other.map(|_| true),
    }
}

//! The cluster commands that init scripts, probes and `preStop` hooks also run on a single node.

use clap::Subcommand;
use serde_json::json;

use super::{Context, absent, cluster_status, poll};
use crate::error::{Error, Exit};

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// Show the cluster's nodes, leaders and problems
    ClusterStatus,
    /// Wait until that many nodes are running
    AwaitOnlineNodes { count: usize },
    /// Show the replicas of a queue or virtual host
    QuorumStatus { queue: Option<String> },
    /// Wait until stopping the node costs no queue its quorum
    #[command(hide = true, alias = "await_online_synchronized_mirror")]
    AwaitOnlineQuorumPlusOne,
    /// Answer one of the Erlang expressions that probes use
    #[command(hide = true)]
    Eval { expression: String },
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        let Context { output, .. } = context;
        match self {
            Self::ClusterStatus => cluster_status::show(context),
            Self::AwaitOnlineNodes { count } => cluster_status::await_nodes(context, count),
            Self::QuorumStatus { queue } => cluster_status::replicas(context, queue.as_deref()),
            Self::AwaitOnlineQuorumPlusOne => {
                output.banner("Waiting until the node is not critical for any quorum");
                poll(context.timeout, || {
                    passes(context, "node-is-quorum-critical")
                })?
                .then_some(())
                .ok_or_else(|| Exit::Timeout.because("the node is still critical for a quorum"))
            }
            Self::Eval { expression } => {
                let passed = passes(context, health_check(&expression).ok_or_else(absent)?)?;
                output.result(
                    &json!({"result": "ok", "value": passed}),
                    &[passed.to_string()],
                );
                Ok(())
            }
        }
    }
}

/// The health check that answers an Erlang expression.
pub(super) fn health_check(expression: &str) -> Option<&'static str> {
    match expression.trim().trim_end_matches('.') {
        "rabbit_nodes:reached_target_cluster_size()" => Some("reached-target-cluster-size"),
        "rabbit:is_running()" | "rabbit:is_booted()" => Some("metadata-store/initialized"),
        "rabbit:is_serving()" => Some("is-in-service"),
        _ => None,
    }
}

fn passes(context: &Context, check: &str) -> Result<bool, Error> {
    let path: Vec<_> = ["health", "checks"]
        .into_iter()
        .chain(check.split('/'))
        .collect();
    match context.client.get(&path) {
        Err(error) if error.status == Some(503) => Ok(false),
        other => other.map(|_| true),
    }
}

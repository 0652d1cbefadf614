//! The cluster commands that init scripts, probes and `preStop` hooks also run on a single node.

use clap::Subcommand;
use serde_json::{Value, json};

use super::{Context, absent, node, poll};
use crate::error::{Error, Exit};
use crate::output::{field, items, text};

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// Show the cluster's nodes and the status
    ClusterStatus,
    /// Wait for the server, and count running nodes
    AwaitOnlineNodes { count: usize },
    /// Wait until stopping the node costs no queue its quorum
    #[command(hide = true, alias = "await_online_synchronized_mirror")]
    AwaitOnlineQuorumPlusOne,
    /// Rebalance queue leaders; no effect on a single node
    #[command(hide = true, alias = "post_upgrade")]
    Rebalance {
        #[arg(value_name = "TYPE", value_parser = ["all", "classic", "quorum", "stream"])]
        kind: Option<String>,
    },
    /// Answer one of the Erlang expressions that probes use
    #[command(hide = true)]
    Eval { expression: String },
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        let Context { client, output, .. } = context;
        match self {
            Self::ClusterStatus => status(context),
            Self::AwaitOnlineNodes { count } => {
                output.banner(&format!("Waiting for {count} running nodes"));
                let running = names(&client.get(&["nodes"])?, is_running).len();
                if running < count {
                    return Err(Exit::SOFTWARE.because(format!(
                        "{running} of {count} nodes are running; Menzil does not form clusters"
                    )));
                }
                Ok(())
            }
            Self::AwaitOnlineQuorumPlusOne => {
                output.banner("Waiting until the node is not critical for any quorum");
                poll(context.timeout, || {
                    passes(context, "node-is-quorum-critical")
                })?
                .then_some(())
                .ok_or_else(|| Exit::Timeout.because("the node is still critical for a quorum"))
            }
            Self::Rebalance { .. } => {
                output.banner("Rebalancing queue leaders");
                client.post(&["rebalance", "queues"], &json!({})).map(drop)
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
        "rabbit:is_running()" | "rabbit:is_booted()" => Some("virtual-hosts"),
        "rabbit:is_serving()" => Some("is-in-service"),
        _ => None,
    }
}

fn passes(context: &Context, check: &str) -> Result<bool, Error> {
    match context.client.get(&["health", "checks", check]) {
        Err(error) if error.status == Some(503) => Ok(false),
        other => other.map(|_| true),
    }
}

fn status(context: &Context) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    let (mut status, details) = node::status(context)?;
    let cluster = text(field(&client.get(&["cluster-name"])?, "name"));
    let nodes = client.get(&["nodes"])?;
    let (all, running) = (names(&nodes, |_| true), names(&nodes, is_running));
    output.banner(&format!(
        "Cluster status of node {}",
        text(field(&status, "node"))
    ));
    let mut lines = Vec::new();
    for (heading, section) in [
        ("Basics", &vec![format!("Cluster name: {cluster}")]),
        ("Disk Nodes", &all),
        ("Running Nodes", &running),
        ("Status", &details),
    ] {
        lines.extend([heading.to_owned(), String::new()]);
        lines.extend(section.iter().cloned());
        lines.push(String::new());
    }
    lines.pop();
    let partitioned = |node: &Value| !items(field(node, "partitions")).is_empty();
    let partitions = items(&nodes).iter().filter(|node| partitioned(node));
    let partitions: Value = partitions
        .map(|node| (text(field(node, "name")), field(node, "partitions").clone()))
        .collect();
    if let Some(status) = status.as_object_mut() {
        status.extend([
            ("cluster_name".to_owned(), json!(cluster)),
            ("disk_nodes".to_owned(), json!(all)),
            ("ram_nodes".to_owned(), json!([])),
            ("running_nodes".to_owned(), json!(running)),
            ("partitions".to_owned(), partitions),
        ]);
    }
    output.result(&status, &lines);
    Ok(())
}

fn is_running(node: &Value) -> bool {
    field(node, "running") == true
}

fn names(nodes: &Value, is_wanted: impl Fn(&Value) -> bool) -> Vec<String> {
    let wanted = items(nodes).iter().filter(|node| is_wanted(node));
    wanted.map(|node| text(field(node, "name"))).collect()
}

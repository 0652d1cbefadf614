//! The commands that change a cluster: removing a node, rebalancing, and recovering a virtual host.

use std::time::{Duration, Instant};

use clap::Subcommand;
use serde_json::{Value, json};

use super::{Context, poll};
use crate::error::{Error, Exit, Found as _};
use crate::output::{field, items, text, warning};

/// Lets the transfers of one step finish before the next is planned.
const STEP_PAUSE: Duration = Duration::from_millis(200);
/// How long a command waits before it says for what.
const SILENCE_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// Remove a node from the cluster
    ///
    /// Exits when its replicas have moved. The node may be running or not.
    ForgetClusterNode {
        /// As `cluster_status` shows it
        #[arg(value_name = "NODE")]
        name: String,
        /// Proceed even if the other nodes lack a quorum, and do not wait
        #[arg(long)]
        force: bool,
    },
    /// Recover a virtual host from its last replica
    ///
    /// Use it only if most of its replicas are lost for good: confirmed messages that the last
    /// one had not received are lost. Without --accept-data-loss, it only reports what would be
    /// lost. Other virtual hosts keep running.
    RecoverVhost {
        /// A virtual host without a leader
        #[arg(value_name = "VHOST")]
        name: String,
        /// Proceed, although confirmed messages can be lost
        #[arg(long = "accept-data-loss")]
        accept_data_loss: bool,
    },
    /// Spread leaders and replicas over the nodes
    ///
    /// Closes the connections of each virtual host whose leader moves.
    #[command(alias = "post_upgrade")]
    Rebalance {
        /// Accepted for rabbitmq-queues compatibility; ignored.
        #[arg(hide = true, value_parser = ["all", "classic", "quorum", "stream"])]
        kind: Option<String>,
        /// Accepted for rabbitmq-queues compatibility, if it selects everything.
        #[arg(long = "vhost-pattern", alias = "queue-pattern", hide = true, value_parser = everything)]
        patterns: Vec<String>,
    },
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        match self {
            Self::ForgetClusterNode { name, force } => forget(context, &name, force),
            Self::RecoverVhost {
                name,
                accept_data_loss,
            } => recover(context, &name, accept_data_loss),
            Self::Rebalance { .. } => rebalance(context),
        }
    }
}

/// A narrower pattern is refused, because connections outside it could be closed.
fn everything(pattern: &str) -> Result<String, &'static str> {
    let is_all = matches!(pattern.trim_matches(['^', '$']), ".*" | ".+" | ".");
    (is_all.then(|| pattern.to_owned()))
        .ok_or("all virtual hosts are rebalanced together; use `transfer_leadership` to move one")
}

fn forget(context: &Context, name: &str, force: bool) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    output.banner(&format!("Removing node {name} from the cluster"));
    let request = json!({"node": name, "force": force});
    let begun = client.post(&["cluster", "removals"], &request)?;
    if force {
        output.remark(if field(&begun, "lacks_quorum") == true {
            "The node is leaving. It is removed once the other nodes have a quorum."
        } else {
            "The node is leaving. `cluster_status` lists it until its replicas have moved."
        });
        return Ok(());
    }
    let (id, is_own) = (text(field(&begun, "id")), field(&begun, "is_this_node"));
    let (mut progress, mut has_stopped) = (Value::Null, false);
    let mut waiting = Waiting::new();
    let is_done = poll(context.timeout, || {
        waiting.report(context, &progress);
        match client.get(&["cluster", "removals", &id]) {
            Ok(answer) => progress = answer,
            // A node exits when it is removed.
            Err(error) if is_own == true && error.is_unanswered => has_stopped = true,
            Err(error) if error.status == Some(503) => {}
            Err(error) => return Err(error),
        }
        Ok(has_stopped || field(&progress, "removed") == true)
    })?;
    if !is_done {
        return Err(timed_out(&progress, "the removal continues"));
    }
    output.remark(if has_stopped {
        "The node has stopped. Confirm its removal with `cluster_status` on another node."
    } else {
        "The node is removed."
    });
    Ok(())
}

fn recover(context: &Context, vhost: &str, is_accepted: bool) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    let request = json!({"vhost": vhost, "accept_data_loss": is_accepted});
    let answer = client.post(&["cluster", "recoveries"], &request)?;
    for loss in items(field(&answer, "warnings")) {
        warning(&format!("warning: {}", text(loss)));
    }
    if !is_accepted {
        return Err(Exit::Unavailable.because(
            "nothing was changed; if the lost nodes cannot be started again, repeat the command \
             with --accept-data-loss",
        ));
    }
    let done = "The virtual host is recovered. It has one copy until `cluster_status` shows more \
                replicas online.";
    output.result(&answer, &[done.to_owned()]);
    Ok(())
}

fn rebalance(context: &Context) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    output.banner("Rebalancing leaders and replicas");
    let mut step = Value::Null;
    let mut waiting = Waiting::new();
    let is_done = poll(context.timeout, || {
        waiting.report(context, &step);
        if !step.is_null() {
            std::thread::sleep(STEP_PAUSE);
        }
        // RabbitMQ and release 0.1.0 have only the second route.
        step = match client.post(&["cluster", "rebalance"], &json!({})).found() {
            Ok(Some(step)) => step,
            Ok(None) => client.post(&["rebalance", "queues"], &json!({}))?,
            Err(error) if error.status == Some(503) => {
                json!({"balanced": false, "waiting_for": format!("a leader ({error})")})
            }
            Err(error) => return Err(error),
        };
        Ok(field(&step, "balanced") != false)
    })?;
    if !is_done {
        return Err(timed_out(&step, "run the command again to continue"));
    }
    let leaders = field(&step, "leaders").as_object().into_iter().flatten();
    let rows: Vec<_> = (leaders.map(|(node, count)| vec![json!(node), count.clone()])).collect();
    if !rows.is_empty() {
        output.table(&["node", "vhosts_led"], &rows);
    }
    Ok(())
}

/// Tells the user what a slow command waits for, whenever that changes.
struct Waiting {
    since: Instant,
    reported: String,
}

impl Waiting {
    fn new() -> Self {
        Self {
            since: Instant::now(),
            reported: String::new(),
        }
    }

    fn report(&mut self, context: &Context, progress: &Value) {
        let cause = cause(progress);
        if self.since.elapsed() >= SILENCE_MAX && cause != self.reported {
            context.output.remark(&format!("Waiting for {cause}"));
            (self.since, self.reported) = (Instant::now(), cause.to_owned());
        }
    }
}

fn cause(progress: &Value) -> &str {
    let groups = field(progress, "waiting_for").as_str();
    groups.unwrap_or("the catalog's leader")
}

fn timed_out(progress: &Value, outcome: &str) -> Error {
    Exit::Timeout.because(format!(
        "timed out waiting for {}; {outcome}",
        cause(progress)
    ))
}

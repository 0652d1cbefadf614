//! The commands that change a cluster: removing a node, rebalancing, and recovering a virtual host.

use std::time::{Duration, Instant};

use clap::Subcommand;
use regex_lite::Regex;
use serde_json::{Value, json};

use super::lists::fetch;
use super::moves::{LossWatch, report_loss};
use super::{Context, parse_pattern, poll_until};
use crate::error::{Error, Exit, NotFoundExt as _};
use crate::output::{array_items, field, print_warning, value_text};

/// The pause between rebalancing requests, in which the leader transfers of one step can finish.
const STEP_PAUSE: Duration = Duration::from_millis(200);
/// How long a command waits before it reports what it is waiting for.
const NOTICE_DELAY: Duration = Duration::from_secs(3);

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// Remove a node from the cluster
    ///
    /// Exits when its replicas have moved. The node may be running or not.
    ForgetClusterNode {
        /// Node name, as shown by `cluster_status`
        #[arg(value_name = "NODE")]
        name: String,
        /// Accept the loss of a quorum or transient messages, and do not wait
        #[arg(long)]
        force: bool,
        /// Refused: a removal needs a running member
        #[arg(long, hide = true)]
        offline: bool,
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
    /// When a leader moves, only AMQP 0-9-1 and MQTT connections stay open.
    #[command(alias = "post_upgrade")]
    Rebalance {
        /// The type of the queues that --queue-pattern matches
        #[arg(value_name = "TYPE", default_value = "all", value_parser = ["all", "classic", "quorum", "stream"])]
        kind: String,
        /// Move only the leaders of matching virtual hosts
        #[arg(long = "vhost-pattern", value_name = "REGEX", default_value = ".*", value_parser = parse_pattern)]
        vhost_pattern: Regex,
        /// Move only the leaders of virtual hosts with a matching queue
        #[arg(long = "queue-pattern", value_name = "REGEX", default_value = ".*", value_parser = parse_pattern)]
        queue_pattern: Regex,
    },
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        match self {
            Self::ForgetClusterNode { name, force, .. } => forget(context, &name, force),
            Self::RecoverVhost {
                name,
                accept_data_loss,
            } => recover(context, &name, accept_data_loss),
            Self::Rebalance {
                kind,
                vhost_pattern,
                queue_pattern,
            } => {
                let vhosts = select_vhosts(context, &kind, &vhost_pattern, &queue_pattern)?;
                rebalance(context, vhosts.as_deref())
            }
        }
    }
}

/// The error text for `forget_cluster_node --offline`.
pub(super) fn offline_forget_message(node: &str) -> String {
    format!(
        "--offline is not supported, and nothing was changed. If most nodes can run, start them \
         and run `menzil ctl forget_cluster_node {node}` on one of them. If most are lost for \
         good, stop the others and run `menzil cluster recover --data-dir DIR` on one, which first \
         reports what would be lost"
    )
}

/// Returns the virtual hosts that match `vhost_pattern` and have a matching queue. Returns `None`
/// if both patterns match everything, which selects the whole cluster.
fn select_vhosts(
    context: &Context,
    kind: &str,
    vhost_pattern: &Regex,
    queue_pattern: &Regex,
) -> Result<Option<Vec<String>>, Error> {
    let matches_all =
        |pattern: &Regex| matches!(pattern.as_str().trim_matches(['^', '$']), ".*" | ".+");
    if matches_all(vhost_pattern) && matches_all(queue_pattern) {
        return Ok(None);
    }
    let is_selected = |queue: &Value| {
        queue_pattern.is_match(&value_text(field(queue, "name")))
            && (kind == "all" || field(queue, "type") == kind)
    };
    let mut selected = Vec::new();
    for vhost in fetch(context, &["vhosts"], &[], &["name"])? {
        let name = value_text(field(&vhost, "name"));
        let queues = || fetch(context, &["queues", &name], &[], &["name", "type"]);
        if !vhost_pattern.is_match(&name) {
            continue;
        }
        if matches_all(queue_pattern) || queues()?.iter().any(is_selected) {
            selected.push(name);
        }
    }
    Ok(Some(selected))
}

/// Starts the removal of a node. Unless `force` is true, it waits until the removal is complete.
fn forget(context: &Context, name: &str, force: bool) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    output.print_banner(&format!("Removing node {name} from the cluster"));
    let request = json!({"node": name, "force": force});
    let removal = client.post(&["cluster", "removals"], &request)?;
    if force {
        output.print_info(if field(&removal, "lacks_quorum") == true {
            "The node is leaving. It is removed once the other nodes have a quorum."
        } else {
            "The node is leaving. `cluster_status` lists it until its replicas have moved."
        });
        return Ok(());
    }

    wait_for_removal(context, &removal)
}

fn wait_for_removal(context: &Context, removal: &Value) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    let id = value_text(field(removal, "id"));
    let is_this_node = field(removal, "is_this_node") == true;
    let mut progress = Value::Null;
    let mut has_stopped = false;
    let mut losses = LossWatch::default();
    let mut reporter = WaitReporter::new();
    let is_done = poll_until(context.timeout, || {
        reporter.report(context, &progress);
        match client.get(&["cluster", "removals", &id]) {
            Ok(response) => progress = response,
            // A removed node exits, so it stops responding if it is the node being polled.
            Err(error) if is_this_node && error.is_unanswered => has_stopped = true,
            // The cluster is temporarily unavailable, so keep polling.
            Err(error) if error.status == Some(503) => {}
            Err(error) => return Err(error),
        }
        losses.observe(&progress);
        check_leaders_move(&progress)?;
        Ok(has_stopped || field(&progress, "removed") == true)
    })?;
    if !is_done {
        return Err(timeout_error(&progress, "the removal continues"));
    }
    output.print_info(if has_stopped {
        "The node has stopped. Confirm its removal with `cluster_status` on another node."
    } else {
        "The node is removed."
    });
    // A node that was not running had lost its transient messages before this command.
    let was_running = field(removal, "is_running") == true;
    let is_forced = false;
    report_loss(losses.describe(|_| was_running).as_deref(), is_forced)
}

/// Fails if a removal waits for a virtual host that cannot move without a loss.
fn check_leaders_move(progress: &Value) -> Result<(), Error> {
    let not_moved = field(progress, "not_moved").as_object();
    let Some((vhost, reason)) = not_moved.into_iter().flatten().next() else {
        return Ok(());
    };
    Err(Exit::Unavailable.with_message(format!(
        "vhost '{vhost}' cannot move: {}. The removal continues once it can; use --force to accept \
         that outcome",
        value_text(reason)
    )))
}

fn recover(context: &Context, vhost: &str, accept_data_loss: bool) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    let request = json!({"vhost": vhost, "accept_data_loss": accept_data_loss});
    let response = client.post(&["cluster", "recoveries"], &request)?;
    for loss in array_items(field(&response, "warnings")) {
        print_warning(&format!("warning: {}", value_text(loss)));
    }
    if !accept_data_loss {
        return Err(Exit::Unavailable.with_message(
            "nothing was changed; if the lost nodes cannot be started again, repeat the command \
             with --accept-data-loss",
        ));
    }
    let done = "The virtual host is recovered. It has one copy until `cluster_status` shows more \
                replicas online.";
    output.print_result(&response, &[done.to_owned()]);
    Ok(())
}

/// Repeats the rebalancing request until the server reports a balanced cluster. Each request
/// performs one step.
fn rebalance(context: &Context, vhosts: Option<&[String]>) -> Result<(), Error> {
    context.output.print_banner(&match vhosts {
        Some(names) => format!("Rebalancing the leaders of the vhosts {names:?}"),
        None => "Rebalancing leaders and replicas".to_owned(),
    });

    let mut progress = Value::Null;
    let mut losses = LossWatch::default();
    let mut reporter = WaitReporter::new();
    let is_done = poll_until(context.timeout, || {
        reporter.report(context, &progress);
        let is_first_request = progress.is_null();
        if !is_first_request {
            std::thread::sleep(STEP_PAUSE);
        }
        progress = match request_rebalance_step(context, vhosts) {
            Ok(progress) => progress,
            Err(error) if error.status == Some(503) => {
                json!({"balanced": false, "waiting_for": format!("a leader ({error})")})
            }
            Err(error) => return Err(error),
        };
        losses.observe(&progress);
        // A response without the field `balanced`, such as RabbitMQ's, counts as finished.
        Ok(field(&progress, "balanced") != false)
    })?;
    if !is_done {
        return Err(timeout_error(
            &progress,
            "run the command again to continue",
        ));
    }

    print_rebalance_result(context, &progress);
    let is_forced = false;
    report_loss(losses.describe(|_| true).as_deref(), is_forced)
}

fn request_rebalance_step(context: &Context, vhosts: Option<&[String]>) -> Result<Value, Error> {
    let client = &context.client;
    if let Some(names) = vhosts {
        let request = json!({ "vhosts": names });
        return client.post(&["cluster", "rebalance", "leaders"], &request);
    }
    match client
        .post(&["cluster", "rebalance"], &json!({}))
        .optional()?
    {
        Some(progress) => Ok(progress),
        // RabbitMQ and Menzil 0.1.0 have only this route.
        None => client.post(&["rebalance", "queues"], &json!({})),
    }
}

fn print_rebalance_result(context: &Context, progress: &Value) {
    let output = &context.output;
    let rows: Vec<_> = field(progress, "leaders")
        .as_object()
        .into_iter()
        .flatten()
        .map(|(node, count)| vec![json!(node), count.clone()])
        .collect();
    if !rows.is_empty() {
        output.print_table(&["node", "vhosts_led"], &rows);
    }
    for (vhost, reason) in field(progress, "not_moved")
        .as_object()
        .into_iter()
        .flatten()
    {
        let reason = reason.as_str().unwrap_or_default();
        print_warning(&format!(
            "menzil: warning: vhost {vhost:?} was not moved: {reason}"
        ));
    }
}

/// Tells the user what a slow command waits for, whenever that changes.
struct WaitReporter {
    silent_since: Instant,
    reported_cause: String,
}

impl WaitReporter {
    fn new() -> Self {
        Self {
            silent_since: Instant::now(),
            reported_cause: String::new(),
        }
    }

    fn report(&mut self, context: &Context, progress: &Value) {
        let cause = wait_cause(progress);
        if self.silent_since.elapsed() >= NOTICE_DELAY && cause != self.reported_cause {
            context.output.print_info(&format!("Waiting for {cause}"));
            self.silent_since = Instant::now();
            cause.clone_into(&mut self.reported_cause);
        }
    }
}

/// Returns what the operation is waiting for. If the server has not said, it names the leader of
/// the catalog, the Raft group that holds the cluster's metadata.
fn wait_cause(progress: &Value) -> &str {
    let cause = field(progress, "waiting_for").as_str();
    cause.unwrap_or("the catalog's leader")
}

fn timeout_error(progress: &Value, outcome: &str) -> Error {
    Exit::Timeout.with_message(format!(
        "timed out waiting for {}; {outcome}",
        wait_cause(progress)
    ))
}

//! Commands for the whole server: status, watermarks and maintenance.

use std::fs::File;
use std::sync::mpsc;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::moves::{poll_while_moving, report_loss};
use super::units::{Unit, parse_unit};
use super::{Context, parse_json, poll_until};
use crate::error::{Error, Exit};
use crate::output::{array_items, field, join, value_text};

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// Show the server's status
    Status {
        /// Unit of sizes: bytes, kb, mb or gb
        #[arg(long, value_parser = parse_unit)]
        unit: Option<Unit>,
    },
    /// List listeners
    Listeners,
    /// List active alarms
    Alarms,
    /// Show the server's version
    ServerVersion,
    /// Show the version
    #[command(hide = true)]
    Version,
    /// Wait until the server responds
    AwaitStartup {
        /// Ignored.
        #[arg(hide = true)]
        pid_file: Option<String>,
    },
    /// Wait for the server, unless a process exits
    Wait {
        /// Accepted for rabbitmqctl compatibility; not read
        pid_file: Option<String>,
        /// Fail if this process is not running
        #[arg(long, value_parser = clap::value_parser!(i32).range(1..))]
        pid: Option<i32>,
    },
    /// Refuse new connections and close existing ones
    ///
    /// Exits when no client is left, and other cluster nodes have taken over.
    ///
    /// Lasts until `revive` or a restart.
    ///
    /// Exclusive queues, non-persistent MQTT sessions, and transient auto-delete
    /// queues that lose their last consumer are deleted with their messages. An
    /// auto-delete exchange that loses its last binding is deleted too, with its
    /// delayed and retained messages.
    #[command(verbatim_doc_comment)]
    Drain(Drain),
    /// Drain the server, and permit a reset
    ///
    /// Exclusive queues, non-persistent MQTT sessions, and transient auto-delete
    /// queues that lose their last consumer are deleted with their messages. An
    /// auto-delete exchange that loses its last binding is deleted too, with its
    /// delayed and retained messages.
    #[command(verbatim_doc_comment)]
    StopApp(Drain),
    /// Delete all data of a single node, after `stop_app`
    ///
    /// Deletes all virtual hosts with their messages and documents, and all users and parameters.
    /// Then creates the defaults and imports the definitions of the settings. Does not work with
    /// --url.
    Reset,
    /// Reset, and delete protected virtual hosts too
    ForceReset,
    /// Accept connections again after `drain`
    #[command(aliases = ["start_app", "resume_listeners"])]
    Revive,
    /// Reload the local server's settings, as SIGHUP does
    ///
    /// Fails with the reason if the server keeps its previous settings. Does not work with --url.
    Reload,
    /// Stop the local server cleanly
    ///
    /// Exits when the server has released its data directory. Does not work with --url.
    #[command(visible_alias = "shutdown")]
    Stop(Stop),
    /// Refuse new connections and keep open ones
    ///
    /// Lasts until `resume_listeners` or a restart.
    SuspendListeners {
        /// Proceed even if a cluster would lose a quorum
        #[arg(long)]
        force: bool,
    },
    /// Set the log level until the next restart
    SetLogLevel {
        #[arg(value_parser = [
            "debug", "info", "notice", "warn", "warning", "error", "critical", "alert", "emergency",
            "none",
        ])]
        level: String,
    },
    /// Enable a feature flag, or `all`
    EnableFeatureFlag {
        name: String,
        /// Accepted for rabbitmqctl compatibility; ignored.
        #[arg(long = "opt-in", alias = "experimental", hide = true)]
        opt_in: bool,
    },
    /// Set the memory use that blocks publishers
    SetVmMemoryHighWatermark {
        /// A fraction such as 0.6, or `absolute 2GiB`; lasts until a restart
        #[arg(required = true, num_args = 1..=2)]
        limit: Vec<String>,
    },
    /// Set the free disk space that blocks publishers
    SetDiskFreeLimit {
        /// A size such as 2GB, or `mem_relative 1.5`; lasts until a restart
        #[arg(required = true, num_args = 1..=2)]
        limit: Vec<String>,
    },
    /// Ignore free disk space until a restart
    #[command(hide = true)]
    DeactivateFreeDiskSpaceMonitoring,
    /// Apply the disk free limit again
    #[command(hide = true)]
    ActivateFreeDiskSpaceMonitoring,
}

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Drain {
    /// Time for clients to disconnect first
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    grace: u64,
    /// Proceed even if a cluster would lose a quorum or transient messages
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "they are flags")]
pub(crate) struct Stop {
    /// Do not wait for the server to stop
    #[arg(long, alias = "no_wait")]
    no_wait: bool,
    /// Proceed even if a cluster would lose a quorum or transient messages
    #[arg(long)]
    force: bool,
    /// Succeed if no server is running
    #[arg(long)]
    pub(super) idempotent: bool,
    /// Accepted for `rabbitmqctl shutdown` compatibility; this is the default.
    #[arg(long, hide = true, conflicts_with = "no_wait")]
    wait: bool,
    /// Accepted for `rabbitmqctl stop` compatibility; ignored.
    #[arg(hide = true)]
    pid_file: Option<String>,
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        let Context { client, output, .. } = context;
        match self {
            Self::EnableFeatureFlag { name, .. } => enable_feature_flag(context, &name)?,
            Self::Status { unit } => {
                let (status, lines) = status(context, unit)?;
                output.print_banner(&format!(
                    "Status of node {}",
                    value_text(field(&status, "node"))
                ));
                output.print_result(&status, &lines);
            }
            Self::Listeners => {
                let listeners = listeners(&context.fetch_full_overview()?);
                let lines: Vec<_> = listeners.iter().map(format_listener).collect();
                output.print_result(&json!({"result": "ok", "listeners": listeners}), &lines);
            }
            Self::Alarms => {
                let (_, node) = overview_and_node(context)?;
                let alarms = active_alarms(&node);
                output.print_result(
                    &json!({"result": "ok", "alarms": alarms}),
                    &[alarms_line(&alarms)],
                );
            }
            Self::ServerVersion | Self::Version => {
                let key = if context.is_rabbitmq_tool {
                    "rabbitmq_version"
                } else {
                    "product_version"
                };
                output.print_version(&value_text(field(&client.get(&["overview"])?, key)));
            }
            // `Verb::connect` in the parent module has already waited for the server.
            Self::AwaitStartup { .. } | Self::Wait { .. } => {}
            Self::Drain(options) => drain(context, options)?,
            Self::StopApp(options) => stop_app(context, options)?,
            Self::Reset => reset(context, "maintenance/reset")?,
            Self::ForceReset => reset(context, "maintenance/reset?force=true")?,
            Self::Reload => reload(context)?,
            Self::Stop(options) => stop(context, &options)?,
            Self::SuspendListeners { force } => refuse_connections(context, force)?,
            Self::DeactivateFreeDiskSpaceMonitoring => set_disk_monitoring(context, false)?,
            Self::ActivateFreeDiskSpaceMonitoring => set_disk_monitoring(context, true)?,
            Self::SetLogLevel { level } => set_log_level(context, &level)?,
            Self::Revive => {
                output.print_banner(&format!(
                    "Accepting connections again{}",
                    context.node_suffix()
                ));
                client.delete(&["maintenance"])?;
            }
            Self::SetVmMemoryHighWatermark { limit } => set_memory_watermark(context, &limit)?,
            Self::SetDiskFreeLimit { limit } => set_disk_free_limit(context, &limit)?,
        }
        Ok(())
    }
}

fn set_log_level(context: &Context, level: &str) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    // Map RabbitMQ's levels to the nearest ones that Menzil has.
    let level = match level {
        "warning" => "warn",
        "notice" => "info",
        "critical" | "alert" | "emergency" | "none" => "error",
        other => other,
    };
    output.print_banner(&format!("Setting log level to {level}"));
    client.put(&["log-level"], &json!({"level": level}))
}

fn set_memory_watermark(context: &Context, arguments: &[String]) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    let is_fraction = |word: &str| word.parse().is_ok_and(|fraction: f64| fraction <= 1.0);
    let limit = match arguments {
        [fraction] if is_fraction(fraction) => number_or_string(fraction),
        [word, size] if word == "absolute" => number_or_string(size),
        _ => {
            return Err(Exit::Usage.with_message("expected a fraction up to 1, or `absolute SIZE`"));
        }
    };
    output.print_banner(&format!("Setting memory threshold to {limit}"));
    client.put(&["watermarks"], &json!({"memory_high_watermark": limit}))
}

fn set_disk_free_limit(context: &Context, arguments: &[String]) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    let limit = match arguments {
        [size] => number_or_string(size),
        [word, factor] if word == "mem_relative" => {
            json!({word: number_or_string(factor)})
        }
        _ => {
            return Err(Exit::Usage.with_message("expected a size, or `mem_relative FACTOR`"));
        }
    };
    output.print_banner(&format!("Setting disk free limit to {limit}"));
    client.put(&["watermarks"], &json!({"disk_free_limit": limit}))
}

/// Converts text to a JSON number if it is one. Other text, such as `2GiB`, becomes a string.
fn number_or_string(word: &str) -> Value {
    parse_json(word).unwrap_or_else(|_| json!(word))
}

fn enable_feature_flag(context: &Context, name: &str) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    output.print_banner(&format!("Enabling feature flag {name:?}"));
    let flags = client.get(&["feature-flags"])?;
    let is_selected = |flag: &&Value| match name {
        "all" => field(flag, "stability") != "experimental",
        _ => field(flag, "name") == name,
    };
    let selected: Vec<_> = array_items(&flags).iter().filter(is_selected).collect();
    if selected.is_empty() && name != "all" {
        return Err(Exit::Usage.with_message(format!(
            "the server does not support the feature flag {name:?}; see `list_feature_flags`"
        )));
    }
    for flag in selected {
        if field(flag, "state") != "enabled" {
            let name = value_text(field(flag, "name"));
            client.put(&["feature-flags", &name, "enable"], &json!({}))?;
        }
    }
    Ok(())
}

fn set_disk_monitoring(context: &Context, is_on: bool) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    let action = if is_on { "Activating" } else { "Deactivating" };
    output.print_banner(&format!("{action} free disk space monitoring"));
    client.put(&["watermarks"], &json!({"disk_monitoring": is_on}))
}

fn refuse_connections(context: &Context, force: bool) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    output.print_banner(&format!(
        "Refusing new connections{}",
        context.node_suffix()
    ));
    // Send the field `force` only if it is set, because release 0.1.0 refuses it.
    let request = if force {
        json!({"close_connections": false, "force": true})
    } else {
        json!({"close_connections": false})
    };
    client.put(&["maintenance"], &request)
}

/// Refuses new connections, gives clients the grace period to disconnect, and closes the remaining
/// connections. It then waits until other cluster nodes have taken over.
fn drain(context: &Context, Drain { grace, force }: Drain) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    let has_no_connections = || Ok(field(&client.get(&["maintenance"])?, "connections") == 0);
    let was_serving = field(&client.get(&["maintenance"])?, "being_drained") != true;
    refuse_connections(context, force)?;
    poll_until(Duration::from_secs(grace), has_no_connections)?;
    check_not_revived(&client.get(&["maintenance"])?)?;
    output.print_banner("Closing connections");
    let request = if force {
        json!({"close_connections": true, "force": true})
    } else {
        json!({"close_connections": true})
    };
    if let Err(error) = client.put(&["maintenance"], &request) {
        if was_serving && error.status == Some(409) {
            client.delete(&["maintenance"])?;
        }
        return Err(error);
    }

    wait_for_hand_over(context, force)?;
    if !poll_until(context.timeout, has_no_connections)? {
        return Err(Exit::Timeout.with_message(
            "timed out waiting for connections to close; the server is still draining",
        ));
    }
    output.print_info("Drained. Run `revive` or restart the server to accept connections again.");
    Ok(())
}

/// Waits until other nodes lead the virtual hosts of a draining node.
fn wait_for_hand_over(context: &Context, force: bool) -> Result<(), Error> {
    let request = || context.client.get(&["maintenance"]);
    let has_ended = |state: &Value| field(state, "handing_over") != true;
    let Some(state) = poll_while_moving(context.timeout, request, has_ended)? else {
        return Err(Exit::Timeout.with_message(
            "timed out waiting for other nodes to take over; the server is still draining",
        ));
    };
    report_loss(field(&state, "loss").as_str(), force)?;
    if let Some(refusal) = field(&state, "refusal").as_str() {
        return Err(Exit::Unavailable.with_message(refusal));
    }
    check_not_revived(&state)
}

fn check_not_revived(state: &Value) -> Result<(), Error> {
    if field(state, "being_drained") == false {
        return Err(Exit::Unavailable.with_message("the node was revived during the drain"));
    }
    Ok(())
}

/// Drains the server, and marks it as stopped so that it accepts a later `reset`.
fn reload(context: &Context) -> Result<(), Error> {
    let response = context.client.post(&["reload"], &json!({}))?;
    let waiting = field(&response, "after_restart").as_array();
    let names: Vec<_> = waiting
        .into_iter()
        .flatten()
        .filter_map(|name| name.as_str())
        .collect();
    let mut text = "The settings were reloaded".to_owned();
    if !names.is_empty() {
        text = format!(
            "{text}, except those that need a restart: {}",
            names.join(", ")
        );
    }
    context.output.print_info(&text);
    Ok(())
}

fn stop_app(context: &Context, options: Drain) -> Result<(), Error> {
    drain(context, options)?;
    let request = json!({"stop_app": true});
    match context.client.put(&["maintenance"], &request) {
        // Releases before 0.3.0 refuse the field, and have no reset.
        Err(error) if error.status == Some(400) => Ok(()),
        other => other,
    }
}

fn reset(context: &Context, target: &str) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    output.print_banner(&format!("Resetting node {}", context.node_name()?));
    match client.send(client.request("POST", target), b"{}") {
        Err(error) if error.status == Some(400) => Err(Exit::Usage.with_message(error)),
        other => other.map(drop),
    }
}

fn stop(context: &Context, options: &Stop) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    output.print_banner(&format!("Stopping the server{}", context.node_suffix()));
    let target = if options.force {
        "stop?force=true"
    } else {
        "stop"
    };
    let response = client.send(client.request("POST", target), b"{}")?;
    report_loss(field(&response, "loss").as_str(), options.force)?;
    if options.no_wait {
        return Ok(());
    }
    wait_for_data_dir_lock(context)
}

/// Waits for the lock of the data directory, which the server holds until it has saved its final
/// state.
fn wait_for_data_dir_lock(context: &Context) -> Result<(), Error> {
    let Some(data_dir) = &context.client.folder else {
        return Ok(());
    };
    let lock = data_dir.join("lock");
    // Taking a file lock has no timeout, so it runs on a thread.
    let (sender, lock_result) = mpsc::channel();
    std::thread::spawn(move || sender.send(File::open(lock).and_then(|file| file.lock_shared())));
    lock_result
        .recv_timeout(context.timeout)
        .map_err(|_| Exit::Timeout.with_message("timed out waiting for the server to stop"))?
        .map_err(|error| {
            Exit::Unavailable.with_message(format!(
                "the server is stopping, but waiting for it failed: {error}"
            ))
        })
}

fn overview_and_node(context: &Context) -> Result<(Value, Value), Error> {
    let overview = context.fetch_full_overview()?;
    let node = context
        .client
        .get(&["nodes", &value_text(field(&overview, "node"))])?;
    Ok((overview, node))
}

/// Returns the status as JSON and as lines of text.
pub(super) fn status(context: &Context, unit: Option<Unit>) -> Result<(Value, Vec<String>), Error> {
    let (overview, node) = overview_and_node(context)?;
    let alarms = active_alarms(&node);
    let listeners = listeners(&overview);
    let status = json!({
        "node": field(&node, "name"),
        "product_name": field(&overview, "product_name"),
        "product_version": field(&overview, "product_version"),
        "rabbitmq_version": field(&overview, "rabbitmq_version"),
        "pid": number_or_string(&value_text(field(&node, "os_pid"))),
        "uptime": field(&node, "uptime").as_u64().map(|ms| ms / 1000),
        "is_under_maintenance": field(&node, "being_drained"),
        "memory": {"total": {"rss": field(&node, "mem_used")}},
        "vm_memory_high_watermark_limit": field(&node, "mem_limit"),
        "disk_free": field(&node, "disk_free"),
        "disk_free_limit": field(&node, "disk_free_limit"),
        "totals": {
            "connection_count": field(&overview, "object_totals.connections"),
            "queue_count": field(&overview, "object_totals.queues"),
            "message_count": field(&overview, "queue_totals.messages"),
        },
        "alarms": alarms,
        "listeners": listeners,
    });

    let lines = status_lines(&status, unit);
    Ok((status, lines))
}

fn status_lines(status: &Value, unit: Option<Unit>) -> Vec<String> {
    let alarms = array_items(field(status, "alarms"));
    let listeners = array_items(field(status, "listeners"));
    let text = |path| value_text(field(status, path));
    let size = |path| match (field(status, path).as_u64(), unit) {
        (None, _) => "?".to_owned(),
        (Some(bytes), None) => format!("{} MiB", bytes >> 20),
        (Some(bytes), Some(unit)) => unit.format(bytes),
    };
    let mut lines = vec![
        format!(
            "{} version: {}",
            text("product_name"),
            text("product_version")
        ),
        format!("RabbitMQ version: {}", text("rabbitmq_version")),
        format!("Node name: {}", text("node")),
        format!("OS PID: {}", text("pid")),
        format!("Uptime (seconds): {}", text("uptime")),
        format!("Is under maintenance?: {}", text("is_under_maintenance")),
        alarms_line(alarms),
        format!(
            "Memory used: {}, watermark {}",
            size("memory.total.rss"),
            size("vm_memory_high_watermark_limit")
        ),
        format!(
            "Free disk space: {}, watermark {}",
            size("disk_free"),
            size("disk_free_limit")
        ),
        format!("Connection count: {}", text("totals.connection_count")),
        format!("Queue count: {}", text("totals.queue_count")),
        format!("Message count: {}", text("totals.message_count")),
    ];
    lines.extend(listeners.iter().map(format_listener));
    lines
}

/// Returns the listeners of the node that answered, with rabbitmqctl's field names.
pub(super) fn listeners(overview: &Value) -> Vec<Value> {
    let listener = |listener| {
        let [interface, port, protocol] =
            ["ip_address", "port", "protocol"].map(|key| field(listener, key));
        json!({"interface": interface, "port": port, "protocol": protocol})
    };
    array_items(field(overview, "listeners"))
        .iter()
        .filter(|listener| field(listener, "node") == field(overview, "node"))
        .map(listener)
        .collect()
}

pub(super) fn format_listener(listener: &Value) -> String {
    let [interface, port, protocol] =
        ["interface", "port", "protocol"].map(|key| value_text(field(listener, key)));
    format!("Interface: {interface}, port: {port}, protocol: {protocol}")
}

pub(super) fn active_alarms(node: &Value) -> Vec<Value> {
    [("mem_alarm", "memory"), ("disk_free_alarm", "disk")]
        .into_iter()
        .filter(|(key, _)| field(node, key) == true)
        .map(|(_, resource)| json!({"type": "resource_limit", "resource": resource}))
        .collect()
}

fn alarms_line(alarms: &[Value]) -> String {
    let names = join(
        alarms
            .iter()
            .map(|alarm| value_text(field(alarm, "resource"))),
        ", ",
    );
    format!(
        "Alarms: {}",
        if alarms.is_empty() { "(none)" } else { &names }
    )
}

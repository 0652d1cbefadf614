//! The subcommands of `menzil ctl`, called *verbs*, with one module for each family of them.

mod absent;
mod admin;
mod backup;
mod bulk;
mod checks;
mod cluster;
mod cluster_status;
mod columns;
mod connections;
mod diagnostics;
mod eval;
mod groups;
mod links;
mod lists;
mod logins;
mod logs;
mod losses;
mod moves;
mod mqtt;
mod mqtt_topics;
mod node;
mod objects;
mod offline;
mod operations;
mod queues;
mod settings;
mod standby;
mod streams;
mod units;
mod users;
mod wait;

use std::io::Read as _;
use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

use clap::Subcommand;
use serde_json::Value;

use crate::AskPassword;
use crate::client::{Client, Target};
use crate::error::{Error, Exit, NotFoundExt as _};
use crate::output::{Output, array_items, field, value_text};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    #[command(flatten)]
    Lists(lists::Verb),
    #[command(flatten)]
    Queues(queues::Verb),
    #[command(flatten)]
    Connections(connections::Verb),
    #[command(flatten)]
    Users(users::Verb),
    #[command(flatten)]
    Logins(logins::Verb),
    #[command(flatten)]
    Settings(settings::Verb),
    #[command(flatten)]
    Objects(objects::Verb),
    #[command(flatten)]
    Mqtt(mqtt::Verb),
    #[command(flatten)]
    MqttTopics(mqtt_topics::Verb),
    #[command(flatten)]
    Streams(streams::Verb),
    #[command(flatten)]
    Groups(groups::Verb),
    #[command(flatten)]
    Links(links::Verb),
    #[command(flatten)]
    Node(node::Verb),
    #[command(flatten)]
    Backup(backup::Verb),
    #[command(flatten)]
    Standby(standby::Verb),
    #[command(flatten)]
    Diagnostics(diagnostics::Verb),
    #[command(flatten)]
    Logs(logs::Verb),
    #[command(flatten)]
    Checks(checks::Verb),
    #[command(flatten)]
    Admin(admin::Verb),
    #[command(flatten)]
    Cluster(cluster::Verb),
    #[command(flatten)]
    Operations(operations::Verb),
    #[command(flatten)]
    Offline(offline::Verb),
    #[command(flatten)]
    Absent(absent::Verb),
}

impl Verb {
    pub(crate) fn is_version(&self) -> bool {
        matches!(self, Self::Node(node::Verb::Version))
    }

    /// Fails if Menzil does not support the command. It does not contact a server.
    pub(crate) fn refuse_if_unsupported(&self) -> Result<(), Error> {
        if let Self::Absent(verb) = self {
            return verb.refuse();
        }
        if let Self::Cluster(cluster::Verb::Eval { expression }) = self {
            eval::Expression::parse(expression)?;
        }
        if let Self::Operations(operations::Verb::ForgetClusterNode {
            name,
            offline: true,
            ..
        }) = self
        {
            return Err(Exit::Usage.with_message(operations::offline_forget_message(name)));
        }
        Ok(())
    }

    /// Fails for a destructive command that affects all virtual hosts. It is called if the user has
    /// selected one virtual host, and so expects the others to be left alone.
    pub(crate) fn refuse_if_beyond_vhost(&self) -> Result<(), Error> {
        if matches!(
            self,
            Self::Node(
                node::Verb::Reset
                    | node::Verb::ForceReset
                    | node::Verb::Drain(_)
                    | node::Verb::StopApp(_)
                    | node::Verb::SuspendListeners { .. }
            ) | Self::Objects(objects::Verb::CloseAllUserConnections { .. })
        ) {
            return Err(Exit::Usage.with_message(
                "this command acts on all virtual hosts, so nothing was done; omit --vhost and -p, \
                 or use `delete_vhost` or `close_all_connections` for one virtual host",
            ));
        }
        Ok(())
    }

    pub(crate) fn is_idempotent_stop(&self) -> bool {
        matches!(self, Self::Node(node::Verb::Stop(stop)) if stop.idempotent)
    }

    /// The parser of all commands, without the global flags.
    fn parser() -> clap::Command {
        Self::augment_subcommands(clap::Command::new("ctl"))
    }

    /// Returns the client for this command. Some commands first wait for the server to start.
    pub(crate) fn connect(&self, target: &Target, timeout: Duration) -> Result<Client, Error> {
        if let Self::Node(node::Verb::Wait { pid, .. }) = self {
            wait::wait_for_server(target, *pid, timeout)?;
        }
        if matches!(
            self,
            Self::Node(node::Verb::AwaitStartup { .. })
                | Self::Cluster(cluster::Verb::AwaitOnlineNodes { .. })
        ) {
            return target.await_server(timeout);
        }
        target.client(timeout)
    }

    /// Returns the timeout that applies without `--timeout`.
    pub(crate) fn default_timeout_seconds(&self) -> u32 {
        if matches!(
            self,
            Self::Objects(objects::Verb::ReplayQueue { .. })
                | Self::Mqtt(mqtt::Verb::DeleteRetained { .. })
        ) {
            // The server responds only after it has processed all messages, of which there may be
            // millions.
            24 * 3600
        } else if matches!(self, Self::Operations(_) | Self::Node(node::Verb::Stop(_))) {
            // These commands wait for replicas or transient messages to be copied.
            3600
        } else {
            60
        }
    }

    pub(crate) fn run(self, context: &Context) -> Result<(), Error> {
        match self {
            Self::Lists(verb) => verb.run(context),
            Self::Users(verb) => verb.run(context),
            Self::Settings(verb) => verb.run(context),
            Self::Objects(verb) => verb.run(context),
            Self::Mqtt(verb) => verb.run(context),
            Self::MqttTopics(verb) => verb.run(context),
            Self::Streams(verb) => verb.run(context),
            Self::Links(verb) => verb.run(context),
            Self::Node(verb) => verb.run(context),
            Self::Backup(verb) => verb.run(context),
            Self::Standby(verb) => verb.run(context),
            Self::Checks(verb) => verb.run(context),
            Self::Admin(verb) => verb.run(context),
            Self::Cluster(verb) => verb.run(context),
            Self::Operations(verb) => verb.run(context),
            Self::Offline(verb) => verb.run(&context.output, context.ask_password),
            Self::Queues(verb) => verb.run(context),
            Self::Connections(verb) => verb.run(context),
            Self::Logins(verb) => verb.run(context),
            Self::Groups(verb) => verb.run(context),
            Self::Diagnostics(verb) => verb.run(context),
            Self::Logs(verb) => verb.run(context),
            Self::Absent(verb) => verb.run(&context.output),
        }
    }
}

/// The client and the global flags with which a verb runs.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) client: Client,
    pub(crate) output: Output,
    pub(crate) vhost: Option<String>,
    pub(crate) timeout: Duration,
    pub(crate) ask_password: AskPassword,
    /// Whether the program was called by the name of a RabbitMQ tool.
    pub(crate) is_rabbitmq_tool: bool,
    /// Whether a flag or a variable gives the address of the server.
    pub(crate) has_address: bool,
}

impl Context {
    /// Fails unless the server is the node `wanted`, so that a script for another machine cannot
    /// change this one.
    pub(crate) fn require_node(&self, wanted: &str) -> Result<(), Error> {
        let status = match cluster_status::fetch_cluster_status(self) {
            Ok(Some(cluster)) => cluster,
            Ok(None) | Err(_) => self.client.get(&["overview"])?,
        };
        let connected = value_text(field(&status, "node"));
        let fix = if names_other_member(&status, &connected, wanted) {
            "select that member with --url or --data-dir"
        } else if self.names_other_local_node(&connected, wanted) {
            "start that node, or set the variables with which it was started"
        } else if self.names_connected_host(&connected, wanted) {
            return Ok(());
        } else {
            "use --url to reach another host"
        };
        Err(Exit::Unavailable.with_message(format!(
            "connected to node {connected:?}, not {wanted:?}; {fix}"
        )))
    }

    /// Whether `wanted` is another node of this host than the connected one.
    fn names_other_local_node(&self, connected: &str, wanted: &str) -> bool {
        let name = |node: &str| node.split('@').next().unwrap_or_default().to_owned();
        let wanted = name(wanted);
        let connected = name(connected);
        // The image, which sets `MENZIL_DEFAULTS`, has one broker.
        let is_any_name_valid =
            !self.is_rabbitmq_tool || std::env::var_os("MENZIL_DEFAULTS").is_some();
        let is_known = if let Some(folder) = self.client.folder() {
            let claim = std::fs::read_to_string(folder.join(crate::CLAIM_FILE)).unwrap_or_default();
            let owner = claim
                .lines()
                .next()
                .and_then(|line| line.strip_prefix("node "));
            // Scripts call any node `rabbit`.
            owner.map_or(is_any_name_valid || wanted == "rabbit", |owner| {
                wanted == owner
            })
        } else {
            // A search finds the node that has the default HTTP port, whatever its name is.
            let is_unnamed = connected == "menzil";
            self.has_address || is_any_name_valid || (wanted == "rabbit" && is_unnamed)
        };
        !is_known && wanted != connected
    }

    /// Whether the node name `wanted` refers to the host of the node `connected`.
    fn names_connected_host(&self, connected: &str, wanted: &str) -> bool {
        let wanted_host = node_host(wanted);
        if matches!(wanted_host, None | Some("localhost")) || wanted_host == node_host(connected) {
            return true;
        }
        let is_server_local = self.client.folder().is_some();
        is_server_local && has_local_address(wanted)
    }

    /// Returns a suffix for messages, such as ` on node menzil@host1`. It is empty outside a
    /// cluster.
    fn node_suffix(&self) -> String {
        match cluster_status::fetch_cluster_status(self) {
            Ok(Some(cluster)) => format!(" on node {}", value_text(field(&cluster, "node"))),
            Ok(None) | Err(_) => String::new(),
        }
    }

    /// Returns the overview with the node and its listeners, which requires the monitoring tag.
    fn fetch_full_overview(&self) -> Result<Value, Error> {
        let overview = self.client.get(&["overview"])?;
        if field(&overview, "node").is_null() {
            return Err(
                Exit::Denied.with_message("this command requires a user with the monitoring tag")
            );
        }
        Ok(overview)
    }

    /// The name of the node that answers.
    fn node_name(&self) -> Result<String, Error> {
        Ok(value_text(field(&self.fetch_full_overview()?, "node")))
    }

    fn vhost(&self) -> &str {
        self.vhost.as_deref().unwrap_or("/")
    }

    /// Describes an object for messages, as in `queue "orders" in vhost "/"`.
    fn describe_object(&self, kind: &str, name: &str) -> String {
        format!("{kind} {name:?} in vhost {:?}", self.vhost())
    }

    fn user(&self, name: &str) -> Result<Value, Error> {
        self.client
            .get(&["users", name])
            .or_not_found(Exit::NoUser, &format!("user {name:?}"))
    }

    fn virtual_host(&self, name: &str) -> Result<Value, Error> {
        self.client
            .get(&["vhosts", name])
            .or_not_found(Exit::Unavailable, &format!("vhost {name:?}"))
    }
}

/// Whether the node name `wanted` refers to a cluster member other than `connected`.
fn names_other_member(status: &Value, connected: &str, wanted: &str) -> bool {
    let is_listed = array_items(field(status, "nodes"))
        .iter()
        .any(|node| field(node, "name") == wanted);
    if is_listed && wanted != connected {
        return true;
    }

    // Cluster members can share a host, so the part before `@` must match too. The name
    // `rabbit` is always accepted, because scripts for RabbitMQ use it for every node.
    let is_clustered = field(status, "enabled") == true;
    let accepted_prefixes = [connected.split('@').next(), Some("rabbit")];
    is_clustered && !accepted_prefixes.contains(&wanted.split('@').next())
}

/// Returns the host of `NAME@HOST`: an IP address, or a host name without its domain.
fn node_host(node: &str) -> Option<&str> {
    let (_, host) = node.split_once('@')?;
    if host.parse::<IpAddr>().is_ok() {
        return Some(host);
    }
    host.split('.').next()
}

/// Whether a node name such as `rabbit@10.0.0.5` has an address of this machine.
fn has_local_address(node: &str) -> bool {
    let address = node.split_once('@').and_then(|(_, host)| host.parse().ok());
    // Binding a socket succeeds only for a local address. Port 0 selects any free port.
    address.is_some_and(|address: IpAddr| UdpSocket::bind((address, 0)).is_ok())
}

/// Calls `is_done` until it returns true. Returns false if the timeout passes first.
pub(crate) fn poll_until(
    timeout: Duration,
    is_done: impl FnMut() -> Result<bool, Error>,
) -> Result<bool, Error> {
    poll_every(Duration::from_millis(100), timeout, is_done)
}

fn poll_every(
    interval: Duration,
    timeout: Duration,
    mut is_done: impl FnMut() -> Result<bool, Error>,
) -> Result<bool, Error> {
    let began = Instant::now();
    while !is_done()? {
        if began.elapsed() >= timeout {
            return Ok(false);
        }
        std::thread::sleep(interval);
    }
    Ok(true)
}

/// Reads a file, or standard input if its name is `-`.
pub fn read_file(file: &Path) -> Result<Vec<u8>, Error> {
    let read = if file == "-" {
        let mut bytes = Vec::new();
        std::io::stdin().read_to_end(&mut bytes).map(|_| bytes)
    } else {
        std::fs::read(file)
    };
    read.map_err(|error| Exit::Data.with_message(format!("{}: {error}", file.display())))
}

fn parse_pattern(text: &str) -> Result<regex_lite::Regex, String> {
    regex_lite::Regex::new(text).map_err(|error| format!("invalid pattern {text:?}: {error}"))
}

pub(crate) fn parse_json(text: &str) -> Result<Value, String> {
    serde_json::from_str(text).map_err(|error| format!("invalid JSON: {error}"))
}

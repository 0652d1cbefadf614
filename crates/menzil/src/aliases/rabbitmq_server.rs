//! `rabbitmq-server`, and the data directory in which the commands find it.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use clap::Parser;
use menzil_base::config::{self, Protocol, RabbitMqVariables, Settings, Sources};

use super::claim::{Access, DATA_DIR_VARIABLE, Owner};
use super::{Launcher, daemon, local_nodes};
use crate::cli::ServerArguments;
use crate::{Failure, server};

const DEFAULT_NAME: &str = "rabbit";

/// Is set in RabbitMQ's commands, to the value of their option `-n`.
static SELECTED_NODE: OnceLock<Option<String>> = OnceLock::new();

/// Run the Menzil broker with RabbitMQ's configuration files
#[derive(Parser)]
struct RabbitmqServer {
    /// Run in the background; also written -detached
    #[arg(long)]
    detached: bool,
    #[command(flatten)]
    server: ServerArguments,
}

pub(super) fn run(name: &str, words: Vec<OsString>) -> Result<(), Failure> {
    let normalize_flag = |word: OsString| {
        if word == "-detached" {
            "--detached".into()
        } else {
            word
        }
    };
    let words = [name.into()]
        .into_iter()
        .chain(words.into_iter().map(normalize_flag));
    let arguments = RabbitmqServer::parse_from(words);
    let mut launcher = Launcher::rabbitmq_server();
    let sources = launcher.with_defaults(server::setting_sources(&arguments.server)?);
    if arguments.server.print_config {
        return server::run(&arguments.server, &launcher);
    }
    let variables = RabbitMqVariables::read(&sources.environment).map_err(Failure::usage)?;
    if arguments.detached && !daemon::is_child() {
        let log_directory = variables.get("RABBITMQ_LOG_BASE");
        return daemon::start(Path::new(log_directory.unwrap_or("/var/log/rabbitmq")));
    }
    launcher.pid_file = variables.get("RABBITMQ_PID_FILE").map(PathBuf::from);
    server::run(&arguments.server, &launcher)
}

/// Returns the variables that keep a server with RabbitMQ's settings apart from other nodes.
pub(super) fn node_variables(sources: &Sources, access: Access) -> Vec<(&'static str, String)> {
    let Some(variables) = server_variables(sources) else {
        return Vec::new();
    };
    let Ok(settings) = config::load(sources) else {
        return Vec::new();
    };
    let name = short_name(variables.get("RABBITMQ_NODENAME"));
    let usual = &settings.data_dir;
    let directory = owner(&variables, name)
        .filter(|_| variables.data_dir().as_ref() == Some(usual))
        .and_then(|owner| match access {
            Access::Claim => owner.claim_or_move_aside(usual, |_| false),
            Access::Inspect => Some(owner.directory(usual)).filter(|directory| directory != usual),
        });

    let mut node_variables = Vec::new();
    let is_rabbitmq_server = variables.get(RabbitMqVariables::PACKAGE_VARIABLE).is_some();
    let has_neighbour = || local_nodes::running().iter().any(|node| node.name != name);
    let is_crowded_out =
        || is_rabbitmq_server && has_neighbour() && has_occupied_plugin_port(&settings);
    if directory.is_some() || (access == Access::Claim && is_crowded_out()) {
        node_variables.push((RabbitMqVariables::FURTHER_NODE_VARIABLE, "1".to_owned()));
    }
    if let Some(directory) = directory {
        node_variables.push((DATA_DIR_VARIABLE, directory.display().to_string()));
    }
    if is_rabbitmq_server
        && access == Access::Claim
        && settings.socket_link.as_os_str().is_empty()
        && let Some(link) = local_nodes::link_path(name)
    {
        node_variables.push(("MENZIL_SOCKET_LINK", link.display().to_string()));
    }
    node_variables
}

fn has_occupied_plugin_port(settings: &Settings) -> bool {
    let is_occupied = |address| {
        TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
    };
    let listeners = settings.listeners().unwrap_or_default();
    listeners
        .iter()
        .filter(|listener| listener.protocol != Protocol::Amqp)
        .flat_map(|listener| listener.address.each())
        .any(is_occupied)
}

/// Returns RabbitMQ's variables, unless the server has neither those nor its file.
fn server_variables(sources: &Sources) -> Option<RabbitMqVariables> {
    const FILE_VARIABLE: &str = "RABBITMQ_CONFIG_FILE";
    let mut environment = sources.environment.clone();
    if let Some(file) = sources
        .explicit_file()
        .filter(|file| file.ends_with("rabbitmq.conf"))
    {
        environment.retain(|(name, _)| name != FILE_VARIABLE);
        environment.push((FILE_VARIABLE.to_owned(), file.display().to_string()));
    }
    let is_selector = |variable: &(String, String)| {
        [FILE_VARIABLE, "RABBITMQ_MNESIA_BASE"].contains(&variable.0.as_str())
    };
    environment
        .iter()
        .any(is_selector)
        .then(|| RabbitMqVariables::read(&environment).ok())?
}

/// Returns a node's name without its host.
fn short_name(node: Option<&str>) -> &str {
    node.and_then(|node| node.split('@').next())
        .unwrap_or(DEFAULT_NAME)
}

/// Returns `None` if the directory does not depend on the node's name.
fn owner(variables: &RabbitMqVariables, name: &str) -> Option<Owner> {
    // The image, which sets `MENZIL_DEFAULTS`, has one broker.
    let is_fixed = ["RABBITMQ_MNESIA_DIR", "MENZIL_DATA_DIR", "MENZIL_DEFAULTS"]
        .into_iter()
        .any(|variable| variables.get(variable).is_some());
    (!is_fixed).then(|| Owner::new("node", name, ""))
}

/// Makes [`data_dir`] return the directory of this node.
pub(super) fn select_node(node: Option<&str>) {
    SELECTED_NODE.get_or_init(|| node.map(str::to_owned));
}

/// Returns the name that a command has in place of `-n`, unless Menzil's own variables select the server.
pub(super) fn default_node() -> Option<String> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let own_variables = [
        "MENZIL_NODE_NAME",
        "MENZIL_DATA_DIR",
        "MENZIL_CONFIG",
        "MENZIL_URL",
    ];
    if own_variables
        .into_iter()
        .any(|name| variable(name).is_some())
    {
        return None;
    }
    // The default `rabbitmq-env.conf` may be left over from RabbitMQ, so only a chosen one counts.
    let from_chosen_file = || {
        variable("RABBITMQ_CONF_ENV_FILE")?;
        command_variables()?
            .get("RABBITMQ_NODENAME")
            .map(str::to_owned)
    };
    let node = variable("RABBITMQ_NODENAME").or_else(from_chosen_file)?;
    Some(short_name(Some(&node)).to_owned())
}

fn command_variables() -> Option<RabbitMqVariables> {
    RabbitMqVariables::read(&sources().ok()?.environment).ok()
}

/// Returns the data directory of the node that a command is for.
pub(crate) fn data_dir() -> Option<PathBuf> {
    let variables = command_variables()?;
    let own_name = short_name(variables.get("RABBITMQ_NODENAME"));
    let Some(selected) = SELECTED_NODE.get() else {
        return data_dir_by_variables(&variables, own_name);
    };
    let name = short_name(selected.as_deref().or(Some(own_name)));
    // Two nodes can have the same name, and then only the variables tell them apart.
    let is_located = name == own_name
        && ["RABBITMQ_MNESIA_BASE", "RABBITMQ_MNESIA_DIR"]
            .into_iter()
            .any(|variable| variables.get(variable).is_some());
    let by_name = || {
        local_nodes::running()
            .into_iter()
            .find(|node| node.name == name)
    };
    if !is_located && let Some(node) = by_name() {
        return Some(node.data_dir);
    }
    data_dir_by_variables(&variables, name)
}

/// Returns the data directory that RabbitMQ's variables select for `rabbitmq-server`.
fn data_dir_by_variables(variables: &RabbitMqVariables, name: &str) -> Option<PathBuf> {
    let usual = variables.data_dir()?;
    let directory_of = |name| owner(variables, name).map(|owner| owner.directory(&usual));
    // The name that Menzil gives itself by default belongs to no directory.
    directory_of(name)
        .filter(|directory| directory.exists() || name != "menzil")
        .or_else(|| directory_of(short_name(variables.get("RABBITMQ_NODENAME"))))
        .or(Some(usual))
}

/// Whether a command is for a node that has no plugins without `enabled_plugins`.
pub(super) fn is_further_node_selected() -> bool {
    let Some(variables) = command_variables() else {
        return false;
    };
    let selected = SELECTED_NODE.get().and_then(Option::as_deref);
    let name = short_name(selected.or_else(|| variables.get("RABBITMQ_NODENAME")));
    match local_nodes::running().iter().find(|node| node.name == name) {
        Some(node) => node.has_only_amqp(),
        None => data_dir_by_variables(&variables, name) != variables.data_dir(),
    }
}

/// Returns the sources of the settings of `rabbitmq-server`, for a command that looks for it.
pub(super) fn sources() -> Result<Sources, Failure> {
    let sources = server::setting_sources(&ServerArguments::default())?;
    let mut launcher = Launcher::rabbitmq_server();
    let marker = (RabbitMqVariables::COMMAND_VARIABLE, "1".to_owned());
    launcher.default_variables.push(marker);
    Ok(launcher.with_defaults(sources))
}

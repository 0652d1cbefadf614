//! `rabbitmq-server`, and the data directory in which the commands find it.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use clap::Parser;
use menzil_base::config::{self, RabbitMqVariables, Sources};

use super::claim::Owner;
use super::{Launcher, daemon};
use crate::cli::ServerArguments;
use crate::{Failure, server};

/// The node that the option `-n` of a command names.
static SELECTED_NODE: OnceLock<String> = OnceLock::new();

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
    if let Some(usual) = variables.data_dir()
        && let Some(owner) = owner(&variables, variables.get("RABBITMQ_NODENAME"))
        && config::load(&sources).is_ok_and(|settings| settings.data_dir == usual)
        && let Some(directory) = owner.claim_or_move_aside(&usual, |_| false)
    {
        let variable = ("MENZIL_DATA_DIR", directory.display().to_string());
        let marker = (RabbitMqVariables::FURTHER_NODE_VARIABLE, "1".to_owned());
        launcher.default_variables.extend([variable, marker]);
    }
    server::run(&arguments.server, &launcher)
}

/// Returns `None` if the directory does not depend on the node's name.
fn owner(variables: &RabbitMqVariables, node: Option<&str>) -> Option<Owner> {
    // The image, which sets `MENZIL_DEFAULTS`, has one broker.
    let is_fixed = ["RABBITMQ_MNESIA_DIR", "MENZIL_DATA_DIR", "MENZIL_DEFAULTS"]
        .into_iter()
        .any(|name| variables.get(name).is_some());
    let name = node.unwrap_or("rabbit").split('@').next()?;
    (!is_fixed).then(|| Owner::new("node", name, ""))
}

/// Makes [`data_dir`] return the directory of this node.
pub(super) fn select_node(node: Option<&str>) {
    if let Some(node) = node {
        SELECTED_NODE.get_or_init(|| node.to_owned());
    }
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
    let node = variable("RABBITMQ_NODENAME")?;
    node.split('@').next().map(str::to_owned)
}

/// Returns the data directory that RabbitMQ's variables select for `rabbitmq-server`.
pub(crate) fn data_dir() -> Option<PathBuf> {
    let variables = RabbitMqVariables::read(&sources().ok()?.environment).ok()?;
    let usual = variables.data_dir()?;
    let directory_of = |node| owner(&variables, node).map(|owner| owner.directory(&usual));
    let selected = SELECTED_NODE
        .get()
        .and_then(|node| directory_of(Some(node)));
    // The name that Menzil gives itself by default belongs to no directory.
    let is_default_name = SELECTED_NODE
        .get()
        .is_some_and(|node| node.split('@').next() == Some("menzil"));
    selected
        .filter(|directory| directory.exists() || !is_default_name)
        .or_else(|| directory_of(variables.get("RABBITMQ_NODENAME")))
        .or(Some(usual))
}

/// Returns the sources of the settings of `rabbitmq-server`, for a command that looks for it.
pub(super) fn sources() -> Result<Sources, Failure> {
    let sources = server::setting_sources(&ServerArguments::default())?;
    let mut launcher = Launcher::rabbitmq_server();
    let marker = (RabbitMqVariables::COMMAND_VARIABLE, "1".to_owned());
    launcher.default_variables.push(marker);
    Ok(launcher.with_defaults(sources))
}

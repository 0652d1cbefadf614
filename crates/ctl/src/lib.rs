//! The commands that manage a running server through the management API.
//!
//! `menzil ctl` offers the subcommands of rabbitmqctl, rabbitmq-diagnostics and rabbitmqadmin.
//! Other commands, such as `menzil stats`, are Menzil's own. A *verb* is a subcommand of `menzil
//! ctl`.
//!
//! This crate shares no code with the broker, and `menzil ctl` works against RabbitMQ too.
//! Invariant: names are escaped before they reach a path or a terminal.

mod audit;
mod client;
mod commands;
mod error;
mod importer;
mod interrupt;
mod output;
mod output_file;
mod prompt;
mod spreadsheet;
mod top;
mod verbs;

use std::time::Duration;

use clap::Args;

pub use client::{Client, Target, client_for_data_dir, set_env_file_reader, usual_folder};
pub use commands::Command;
pub use commands::definitions::import as import_definitions;
pub use commands::trace::Trace;
pub use error::{Error, Exit};
use output::Output;
pub use top::Top;
pub use verbs::read_file;
use verbs::{Context, Verb};

// This alias keeps the name that earlier releases exported.
#[doc(hidden)]
pub use client_for_data_dir as of_folder;

// These items are for Menzil's own crates, and are not part of the stable interface.
#[doc(hidden)]
pub use self::{
    audit::Audit,
    client::{AmqpTarget, Endpoint, ProbeError, set_settings_reader},
    commands::messages::Messages,
    error::NotFoundExt,
    importer::{ImportBatch, ImportOutcome, Importer},
};

/// Reads a password from the terminal or from standard input.
pub type AskPassword = fn() -> Result<String, String>;

/// The arguments of `menzil ctl`.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub struct Arguments {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    target: Target,
    /// Virtual host [default: /]
    #[arg(
        long,
        short = 'V',
        global = true,
        value_name = "NAME",
        help_heading = "Server"
    )]
    vhost: Option<String>,
    /// Same as --vhost; --password for rabbitmqadmin verbs
    #[arg(short, global = true, value_name = "NAME", help_heading = "Server")]
    p: Option<String>,
    /// Fail unless the server is this node
    #[arg(
        long,
        short,
        global = true,
        value_name = "X@HOST",
        help_heading = "Server"
    )]
    node: Option<String>,
    /// How long to wait for a response [default: 60]
    #[arg(
        long,
        short,
        global = true,
        value_name = "SECONDS",
        help_heading = "Server"
    )]
    timeout: Option<u32>,
    /// Accepted for rabbitmqctl compatibility; ignored.
    #[arg(long, short, global = true, hide = true)]
    longnames: bool,
    /// Accepted for rabbitmqctl compatibility; ignored.
    #[arg(long, global = true, hide = true, allow_hyphen_values = true)]
    erlang_cookie: Option<String>,
    /// Check the arguments and do nothing
    #[arg(long = "dry-run", global = true, hide = true)]
    dry_run: bool,
    #[command(flatten)]
    output: Output,
    #[arg(skip)]
    rabbitmq_version: Option<&'static str>,
}

/// The file in a data directory whose first line names its owner, such as `node rabbit`.
#[doc(hidden)]
pub const CLAIM_FILE: &str = ".owner";

impl Arguments {
    /// Supplies `--node` if it is missing.
    #[doc(hidden)]
    #[must_use]
    pub fn with_default_node(mut self, node: Option<String>) -> Self {
        self.node = self.node.or(node);
        self
    }

    /// Returns the value of `--node`.
    #[doc(hidden)]
    pub fn node(&self) -> Option<&str> {
        self.node.as_deref()
    }

    /// Makes the commands imitate a RabbitMQ tool, for a program that is invoked under such a
    /// tool's name. The `version` command then prints `version` without contacting a server, and
    /// `server_version` prints the RabbitMQ release with which the server is compatible.
    #[must_use]
    pub fn with_rabbitmq_version(mut self, version: &'static str) -> Self {
        self.rabbitmq_version = Some(version);
        self
    }
}

/// Runs a command of `menzil ctl`, and prints its result.
pub fn run(arguments: Arguments, ask_password: AskPassword) -> Result<(), Error> {
    let Arguments {
        verb,
        mut target,
        mut vhost,
        p,
        node,
        timeout,
        dry_run,
        output,
        rabbitmq_version,
        ..
    } = arguments;
    if let Some(version) = rabbitmq_version
        && verb.is_version()
    {
        output.print_version(version);
        return Ok(());
    }
    verb.refuse_if_unsupported()?;
    if vhost.is_some() || p.is_some() {
        verb.refuse_if_beyond_vhost()?;
    }
    if dry_run {
        output.print_notice("Dry run: nothing was done");
        return Ok(());
    }

    // The flag `-p` is the password in rabbitmqadmin, but the virtual host in rabbitmqctl.
    match verb {
        // These verbs need no server. `Absent` verbs are the RabbitMQ commands that Menzil does not
        // implement.
        Verb::Absent(verb) => return verb.run(&output),
        Verb::Offline(verb) => return verb.run(&output, ask_password),
        Verb::Admin(_) if p.is_some() && target.password.is_some() => {
            return Err(unused_password_error("--password is also given"));
        }
        Verb::Admin(_) => target.password = target.password.or(p),
        Verb::Cluster(_)
        | Verb::Connections(_)
        | Verb::Diagnostics(_)
        | Verb::Logs(_)
        | Verb::Queues(_)
        | Verb::Groups(_)
        | Verb::Logins(_)
        | Verb::Lists(_)
        | Verb::Operations(_)
        | Verb::Users(_)
        | Verb::Settings(_)
        | Verb::Objects(_)
        | Verb::Node(_)
        | Verb::Backup(_)
        | Verb::Standby(_)
        | Verb::Mqtt(_)
        | Verb::MqttTopics(_)
        | Verb::Streams(_)
        | Verb::Links(_)
        | Verb::Checks(_) => vhost = vhost.or(p),
    }

    let timeout_seconds = timeout.unwrap_or_else(|| verb.default_timeout_seconds());
    let timeout = Duration::from_secs(timeout_seconds.into());
    if verb.is_idempotent_stop() && is_server_stopped(&target, timeout) {
        output.print_info("The server is not running");
        return Ok(());
    }

    let client = connect(&verb, &target, timeout)?;
    let context = Context {
        client,
        output,
        vhost,
        timeout,
        ask_password,
        is_rabbitmq_tool: rabbitmq_version.is_some(),
        has_address: target.has_address(),
    };
    if let Some(node) = node {
        context.require_node(&node)?;
    }
    verb.run(&context)
}

fn is_server_stopped(target: &Target, timeout: Duration) -> bool {
    target
        .client(timeout)
        .and_then(|client| client.get(&["whoami"]))
        .is_err_and(|error| error.is_server_not_running())
}

/// Connects to the server. Fails if a rabbitmqadmin verb has a password that would not be used.
fn connect(verb: &Verb, target: &Target, timeout: Duration) -> Result<Client, Error> {
    let client = verb.connect(target, timeout)?;
    let has_admin_password = matches!(verb, Verb::Admin(_)) && target.password.is_some();
    let uses_local_socket = client.folder().is_some();
    if has_admin_password && uses_local_socket {
        return Err(unused_password_error("the local socket needs no password"));
    }
    Ok(client)
}

/// The error for a `-p` that cannot be a password. The user probably means a virtual host, so the
/// command must not act on `/`.
fn unused_password_error(reason: &str) -> Error {
    Exit::Usage.with_message(format!(
        "for this command -p sets the password, but {reason}; use -V to select a virtual host"
    ))
}

const AFTER_HELP: &str = "\
Without a flag that selects a server, MENZIL_URL, MENZIL_DATA_DIR,
MENZIL_SOCKET_LINK or MENZIL_CONFIG is used. Otherwise ./data, the Debian
package's server, guest at 127.0.0.1:15672 and a demo are tried in that order.

Examples:
  menzil ctl list_queues -p shop name messages consumers
  menzil ctl set_policy --apply-to queues short '^tmp' '{\"max-length\":1000}'
  menzil ctl help list_queues";

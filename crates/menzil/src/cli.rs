//! The command line.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

use crate::backup::{BackupArguments, RestoreArguments};

/// A durable message broker that speaks AMQP 0-9-1 and MQTT.
#[derive(Debug, Parser)]
#[command(name = "menzil", version)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run the broker
    Server(ServerArguments),
    /// Manage a running server, with the verbs of rabbitmqctl
    Ctl(Box<menzil_ctl::Arguments>),
    /// Copy all that a running server has on disk
    Backup(BackupArguments),
    /// Make a data folder of a backup, up to a time or a position
    Restore(RestoreArguments),
    /// Generate load on an AMQP or MQTT broker and measure it
    #[command(disable_help_flag = true, override_help = menzil_bench::USAGE)]
    Bench(BenchArguments),
    #[command(flatten)]
    Remote(menzil_ctl::Command),
    /// Tell where messages would go, and why
    #[command(subcommand)]
    Explain(ExplainCommand),
    /// Look at a data folder that no server runs on, and mend it
    #[command(subcommand)]
    Journal(JournalCommand),
    /// Make an entry for the users table of the settings file
    ///
    /// The password is asked for, or read from standard input.
    HashPassword(HashPasswordArguments),
    /// Print a script that lets a shell complete these words
    Completions { shell: clap_complete::Shell },
    /// Print the manual page: menzil man | man -l -
    Man,
    /// Make certificates
    #[command(subcommand)]
    Tls(crate::tls::TlsCommand),
}

/// Settings come from the file, then MENZIL_* variables, then flags; the last one wins.
#[derive(Debug, Args)]
pub(crate) struct ServerArguments {
    /// Settings file (TOML)
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Folder that holds everything the server keeps
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<String>,
    /// AMQP 0-9-1 at HOST:PORT (port 0 picks one), or off
    #[arg(long, value_name = "ADDR")]
    pub(crate) amqp: Option<String>,
    /// MQTT 3.1, 3.1.1 and 5.0 at HOST:PORT, or off
    #[arg(long, value_name = "ADDR")]
    pub(crate) mqtt: Option<String>,
    /// The same over WebSocket; off by default
    #[arg(long, value_name = "ADDR")]
    pub(crate) mqtt_ws: Option<String>,
    /// HTTP at HOST:PORT, or off: WebSocket at /mqtt
    #[arg(long, value_name = "ADDR")]
    pub(crate) http: Option<String>,
    /// Prometheus at HOST:PORT, or off
    #[arg(long, value_name = "ADDR")]
    pub(crate) metrics: Option<String>,
    /// RabbitMQ's JSON, imported at every start: it
    /// replaces its users' passwords and permissions
    #[arg(verbatim_doc_comment, long, value_name = "FILE")]
    pub(crate) definitions: Option<String>,
    /// error, warn, info or debug
    #[arg(long, value_name = "LEVEL")]
    pub(crate) log_level: Option<String>,
    /// text or json
    #[arg(long, value_name = "FORMAT")]
    pub(crate) log_format: Option<String>,
    /// Any other setting; may be given again
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// Print the settings that would be used, and stop
    #[arg(long)]
    pub(crate) print_config: bool,
}

#[derive(Debug, Args)]
pub(crate) struct HashPasswordArguments {
    /// The user's name
    pub(crate) user: String,
    /// A tag, such as administrator; may be given again
    #[arg(long = "tag", value_name = "TAG")]
    pub(crate) tags: Vec<String>,
    /// Also for SCRAM-SHA-256 over MQTT 5.0
    #[arg(long)]
    pub(crate) scram: bool,
    /// The user may not log in over AMQP
    #[arg(long)]
    pub(crate) mqtt_only: bool,
}

#[derive(Debug, Args)]
pub(crate) struct BenchArguments {
    /// Words for the load generator
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) words: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ExplainCommand {
    /// Which queues a message would reach, and which bindings nearly take it
    ///
    /// Nothing is published. A running server is asked for its exchanges, queues and
    /// bindings over the socket in its data folder; --definitions answers for a file,
    /// as exported by RabbitMQ, as a server would that has imported it. Ends with 1 if
    /// the message, or one of the keys of --keys, would reach no queue.
    /// MQTT subscribers are not counted.
    #[command(verbatim_doc_comment)]
    Route(RouteArguments),
}

#[derive(Debug, Args)]
pub(crate) struct RouteArguments {
    /// Virtual host
    #[arg(long, value_name = "NAME", default_value = "/")]
    pub(crate) vhost: String,
    /// Exchange to publish to; the default has no name
    #[arg(
        long,
        value_name = "NAME",
        default_value = "",
        hide_default_value = true
    )]
    pub(crate) exchange: String,
    /// Routing key
    #[arg(long, value_name = "KEY", default_value = "", conflicts_with = "keys")]
    pub(crate) key: String,
    /// A routing key in each line, - for standard input:
    /// tells of each whether it reaches a queue. Before
    /// the key may stand another exchange and a tab.
    /// Empty lines, and # alone or before a space, are
    /// passed over; such a key needs its exchange
    #[arg(long, value_name = "FILE", verbatim_doc_comment)]
    pub(crate) keys: Option<PathBuf>,
    /// A header with a text, or NAME:=JSON with another
    /// value: retries:=5, seen:=null; again for more
    #[arg(long = "header", value_name = "NAME=VALUE", verbatim_doc_comment)]
    pub(crate) headers: Vec<String>,
    #[arg(
        long = "property",
        value_name = "NAME=VALUE",
        help = "message_id, correlation_id or timestamp"
    )]
    pub(crate) properties: Vec<String>,
    /// A further routing key, as CC has it
    #[arg(long, value_name = "KEY")]
    pub(crate) cc: Vec<String>,
    /// Use a definitions file instead of a server
    #[arg(long, value_name = "FILE", conflicts_with_all = ["url", "host", "port"])]
    pub(crate) definitions: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) server: menzil_ctl::Target,
}

#[derive(Debug, Subcommand)]
pub(crate) enum JournalCommand {
    /// Read everything and say what is damaged or missing; changes nothing
    Verify {
        /// The data folder
        dir: PathBuf,
    },
    /// Count its files and records, and what of them is still needed
    Stats {
        /// The data folder
        dir: PathBuf,
    },
    /// Print what is in it, a line for each record; bodies are left out
    Dump {
        /// The data folder
        dir: PathBuf,
    },
    /// Set damaged parts aside, so that a server starts, and name the losses
    ///
    /// Run it when a server refuses to start and says so. It gives up missing files
    /// for good, so put back any that you still have, and copy the directory first.
    /// Damaged bytes are kept in quarantine files in the directory. If a virtual host
    /// has lost its checkpoint, its messages are exported to such a file.
    #[command(verbatim_doc_comment)]
    Repair {
        /// The data folder
        dir: PathBuf,
    },
}

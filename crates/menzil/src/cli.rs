//! The command line.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

use crate::backup::{BackupArguments, RestoreArguments};

/// A durable message broker that speaks AMQP, MQTT and the stream protocol.
#[derive(Debug, Parser)]
#[command(name = "menzil", version = env!("BUILD_VERSION"))]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run the broker
    Server(ServerArguments),
    /// Run a temporary broker with example traffic
    ///
    /// It listens on loopback only, and ignores configuration files and MENZIL_*
    /// variables. Ctrl-C stops it and deletes its data.
    #[command(verbatim_doc_comment)]
    Demo(crate::demo::DemoArguments),
    /// Manage a running server with rabbitmqctl's commands
    Ctl(Box<menzil_ctl::Arguments>),
    /// Watch the queues, connections and rates of a server
    ///
    /// It also works with RabbitMQ's management API. Without a terminal it prints one
    /// snapshot.
    #[command(verbatim_doc_comment)]
    Top(menzil_ctl::Top),
    /// Publish each line of a file or of standard input
    ///
    /// Messages are persistent, and are sent again after a broker restart. The exit
    /// code is 0 only if every line was confirmed and routed to a queue; other lines
    /// are named. It also works with RabbitMQ.
    #[command(verbatim_doc_comment)]
    Publish(crate::lines::publish::Arguments),
    /// Print the messages of a queue, one per line
    ///
    /// Each message is acknowledged after it has been written, which removes it from
    /// a queue but not from a stream. It also works with RabbitMQ.
    #[command(verbatim_doc_comment)]
    Consume(crate::lines::consume::Arguments),
    /// List, move, copy, export and delete queued messages
    Messages(Box<menzil_ctl::Messages>),
    /// Back up a running server
    Backup(BackupArguments),
    /// Restore a backup, optionally to a point in time
    Restore(RestoreArguments),
    /// Generate load on a message broker and measure it
    #[command(disable_help_flag = true, override_help = menzil_bench::USAGE)]
    Bench(BenchArguments),
    #[command(flatten)]
    Remote(menzil_ctl::Command),
    /// Show who changed, purged or deleted what, newest first
    Audit(Box<menzil_ctl::Audit>),
    /// Follow messages from their publish to their acknowledgement
    Trace(menzil_ctl::Trace),
    /// Show how a message would be routed
    #[command(subcommand)]
    Explain(ExplainCommand),
    /// Check and import from RabbitMQ, or mosquitto's data
    ///
    /// It reports what would behave differently on Menzil: blockers first, then
    /// differences. Without --messages, RabbitMQ is only read. The exit code is 3 if
    /// there are blockers, and 1 if the check, the import or a move failed.
    #[command(verbatim_doc_comment)]
    Migrate(crate::migrate::Arguments),
    /// Inspect and repair the data directory of a stopped server
    #[command(subcommand)]
    Journal(JournalCommand),
    /// Print a user entry for the configuration file
    ///
    /// The password is prompted for, or read from standard input.
    HashPassword(HashPasswordArguments),
    /// Print a shell completion script
    Completions { shell: clap_complete::Shell },
    /// Print the manual page: menzil man | man -l -
    Man,
    /// Create TLS certificates for development
    #[command(subcommand)]
    Tls(crate::tls::TlsCommand),
    /// Form a cluster
    #[command(subcommand)]
    Cluster(crate::cluster::ClusterCommand),
}

#[derive(Debug, Default, Args)]
#[command(after_help = "ADDR is HOST:PORT (port 0 picks a free port) or off.\n\
                        Flags override MENZIL_* variables, which override the configuration file.")]
pub(crate) struct ServerArguments {
    /// TOML file, rabbitmq.conf or mosquitto.conf
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Data directory
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<String>,
    /// AMQP 0-9-1 and 1.0 listener
    #[arg(long, value_name = "ADDR")]
    pub(crate) amqp: Option<String>,
    /// MQTT 3.1, 3.1.1 and 5.0 listener
    #[arg(long, value_name = "ADDR")]
    pub(crate) mqtt: Option<String>,
    /// MQTT over WebSocket listener; off by default
    #[arg(long, value_name = "ADDR")]
    pub(crate) mqtt_ws: Option<String>,
    /// STOMP listener; off by default
    #[arg(long, value_name = "ADDR")]
    pub(crate) stomp: Option<String>,
    /// STOMP over WebSocket listener; off by default
    #[arg(long, value_name = "ADDR")]
    pub(crate) stomp_ws: Option<String>,
    /// Redis publish/subscribe listener; off by default
    #[arg(long, value_name = "ADDR")]
    pub(crate) resp: Option<String>,
    /// RabbitMQ stream protocol listener
    #[arg(long, value_name = "ADDR")]
    pub(crate) stream: Option<String>,
    /// Management API, and MQTT over WebSocket at /mqtt
    #[arg(long, value_name = "ADDR")]
    pub(crate) http: Option<String>,
    /// Prometheus metrics listener
    #[arg(long, value_name = "ADDR")]
    pub(crate) metrics: Option<String>,
    /// Definitions (a JSON file, or a directory of them)
    /// to import at every start; resets the passwords and
    /// permissions of the users in them
    #[arg(verbatim_doc_comment, long, value_name = "FILE")]
    pub(crate) definitions: Option<String>,
    /// Address for other cluster nodes, when joining
    #[arg(long, value_name = "ADDR")]
    pub(crate) cluster: Option<String>,
    /// Join with a token of `menzil cluster token`
    #[arg(long, value_name = "TOKEN")]
    pub(crate) join: Option<String>,
    /// Follow a backup until `menzil ctl promote`
    #[arg(long, value_name = "URL")]
    pub(crate) standby: Option<String>,
    /// Log level: error, warn, info or debug
    #[arg(long, value_name = "LEVEL")]
    pub(crate) log_level: Option<String>,
    /// Log format: text or json
    #[arg(long, value_name = "FORMAT")]
    pub(crate) log_format: Option<String>,
    /// Any other setting; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// Print the effective configuration and exit
    #[arg(long)]
    pub(crate) print_config: bool,
}

#[derive(Debug, Args)]
pub(crate) struct HashPasswordArguments {
    /// User name
    pub(crate) user: String,
    /// User tag, such as administrator; can be repeated
    #[arg(long = "tag", value_name = "TAG")]
    pub(crate) tags: Vec<String>,
    /// Add keys for SCRAM-SHA-256 logins over MQTT 5.0
    #[arg(long)]
    pub(crate) scram: bool,
    /// Do not allow the user to log in over AMQP
    #[arg(long)]
    pub(crate) mqtt_only: bool,
}

#[derive(Debug, Args)]
pub(crate) struct BenchArguments {
    /// Arguments for the load generator
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) words: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ExplainCommand {
    /// Show which queues a message would reach, and near matches
    ///
    /// Nothing is published. The command uses the exchanges, queues and bindings of a
    /// running server, or with --definitions those of a file exported by RabbitMQ or
    /// Menzil. MQTT subscribers are not counted. The exit code is 1 if the message, or
    /// any key in --keys, would reach no queue.
    #[command(verbatim_doc_comment)]
    Route(RouteArguments),
}

#[derive(Debug, Args)]
pub(crate) struct RouteArguments {
    /// Virtual host
    #[arg(long, value_name = "NAME", default_value = "/")]
    pub(crate) vhost: String,
    /// Exchange to publish to [default: amq.default]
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
    /// Check the routing keys in a file, one per line
    /// (- for standard input). A line may start with an
    /// exchange name and a tab. Trailing spaces, empty
    /// lines and comments (# alone, or # and a space)
    /// are ignored
    #[arg(long, value_name = "FILE", verbatim_doc_comment)]
    pub(crate) keys: Option<PathBuf>,
    /// String header, or NAME:=JSON for other types, as
    /// in retries:=5; can be repeated
    #[arg(long = "header", value_name = "NAME=VALUE", verbatim_doc_comment)]
    pub(crate) headers: Vec<String>,
    #[arg(
        long = "property",
        value_name = "NAME=VALUE",
        help = "message_id, correlation_id or timestamp"
    )]
    pub(crate) properties: Vec<String>,
    /// Additional routing key, as in the CC header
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
    /// Report corrupt or missing data; changes nothing
    Verify {
        /// Data directory, or a backup's directory or URL
        dir: PathBuf,
        #[command(flatten)]
        access: crate::backup::Access,
        /// In a continuous backup, read the part up to this time
        #[arg(long, value_name = "TIME", value_parser = crate::backup::parse_time)]
        to_time: Option<u32>,
    },
    /// Count files and records, and how many are still needed
    Stats {
        /// Data directory
        dir: PathBuf,
    },
    /// Print one line per record, without message bodies
    Dump {
        /// Data directory, or a backup's directory or URL
        dir: PathBuf,
        #[command(flatten)]
        access: crate::backup::Access,
        /// In a continuous backup, read the part up to this time
        #[arg(long, value_name = "TIME", value_parser = crate::backup::parse_time)]
        to_time: Option<u32>,
    },
    /// Quarantine corrupt records and report lost data
    ///
    /// Run it when the server refuses to start and recommends it. Missing files are
    /// given up permanently, so put back any that you still have, and copy the
    /// directory first. Corrupt data is kept in quarantine files in the directory. If
    /// a virtual host has lost its checkpoint, its messages are exported there too.
    #[command(verbatim_doc_comment)]
    Repair {
        /// Data directory
        dir: PathBuf,
    },
}

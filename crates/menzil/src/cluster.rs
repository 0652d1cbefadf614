//! `menzil cluster`: creates a cluster, issues join tokens, and recovers from a lost majority.

use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use menzil_ctl::Target;

use crate::{Failure, print};

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Make an empty or stopped node the first member of a new cluster
    Init {
        /// Data directory
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// HOST:PORT at which other nodes reach this one
        #[arg(long, value_name = "ADDR")]
        cluster: String,
    },
    /// Print a token with which one node can join
    Token(Target),
    /// Make a stopped member a new cluster, after the loss of a majority
    ///
    /// Use it only if most nodes cannot be started again: confirmed messages that
    /// this node had not received are lost. Stop all remaining nodes, and keep a
    /// copy of the directory. Without --accept-data-loss, it only reports what
    /// would be lost. The other nodes must then join with empty data directories.
    /// If most nodes are running, use `menzil ctl recover_vhost` instead.
    #[command(verbatim_doc_comment)]
    Recover(crate::recover::Arguments),
}

pub(crate) fn run(command: &ClusterCommand) -> Result<(), Failure> {
    match command {
        ClusterCommand::Init { data_dir, cluster } => {
            // Every initialized data directory contains a file named `format`.
            let content = if data_dir.join("format").exists() {
                "It keeps its data."
            } else {
                "It is empty."
            };
            menzil_server::member::init(data_dir, cluster).map_err(Failure::new)?;
            let dir = data_dir.display();
            print(&format!(
                "{dir} is the first member of a new cluster; start it with `menzil server \
                 --data-dir {dir} --cluster {cluster}`\n{content}\n"
            ));
        }
        ClusterCommand::Recover(arguments) => crate::recover::run(arguments)?,
        ClusterCommand::Token(server) => {
            let client = server
                .client(Duration::from_mins(1))
                .map_err(Failure::new)?;
            let answer = client
                .post(&["cluster", "tokens"], &serde_json::json!({}))
                .map_err(Failure::new)?;
            let token = answer.get("token").and_then(|token| token.as_str());
            let token = token.ok_or_else(|| Failure::new("the server's answer has no token"))?;
            print(&format!("{token}\n"));
        }
    }
    Ok(())
}

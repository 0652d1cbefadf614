//! `menzil stats`, `doctor`, `alerts`, `policy`, `delays`, `definitions` and `documents`.
//!
//! These commands take the connection flags of `menzil ctl`, and share code with its subcommands.
//! Unlike `menzil ctl`, they do not imitate rabbitmqctl's output, and they exit with 1 on failure.

mod alerts;
pub(crate) mod definitions;
mod delays;
mod doctor;
mod documents;
mod effective;
pub(crate) mod messages;
pub(crate) mod policy;
mod stats;
pub(crate) mod trace;

use clap::{Args, Subcommand};

use crate::client::{Client, Target};
use crate::error::Error;

/// The commands of `menzil`, other than `ctl`, that only need a running server.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show the counters of a running server
    Stats(stats::Arguments),
    /// Show the problems of a running server, and their fixes
    ///
    /// The exit code is 1 if a finding is serious, or if the server is unreachable.
    Doctor(doctor::Arguments),
    /// List and silence alerts, or send a test
    ///
    /// Without a command, this lists the alerts that are firing, and the silences.
    Alerts(alerts::Arguments),
    /// Set, clear and list policies
    Policy(Remote<policy::Action>),
    /// List and cancel delayed messages
    Delays(Remote<delays::Action>),
    /// Import users, permissions, queues and other definitions
    Definitions(Remote<definitions::Action>),
    /// Query and export collections of documents
    Documents(documents::Arguments),
}

/// A subcommand and the server to run it on.
#[derive(Debug, Args)]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub struct Remote<A: Subcommand> {
    #[command(subcommand)]
    action: A,
    #[command(flatten)]
    server: Target,
}

impl Command {
    /// Runs the command and prints its result.
    pub fn run(self) -> Result<(), Error> {
        match self {
            Self::Stats(arguments) => arguments.run(),
            Self::Doctor(arguments) => arguments.run(),
            Self::Alerts(arguments) => arguments.run(),
            Self::Policy(command) => command.run(policy::Action::run),
            Self::Delays(command) => command.run(delays::Action::run),
            Self::Definitions(command) => command.run(definitions::Action::run),
            Self::Documents(arguments) => arguments.run(),
        }
    }
}

impl<A: Subcommand> Remote<A> {
    fn run(self, run: fn(A, &Client) -> Result<(), Error>) -> Result<(), Error> {
        run(self.action, &self.server.named_or_local()?)
    }
}

//! `menzil messages`: lists, moves, copies, exports, imports and deletes queued messages.

pub(crate) mod conditions;
mod export;
mod import;
mod list;
mod transfer;

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde_json::Value;

use self::transfer::{Destination, Job, Selection};
use crate::client::Target;
use crate::error::Error;
use crate::output::field;

/// The read timeout. It is long because an export may search a long time for its next message.
const TIMEOUT: Duration = Duration::from_hours(1);

/// The arguments of `menzil messages`.
#[derive(Debug, Args)]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub struct Messages {
    #[command(subcommand)]
    action: Action,
    /// Virtual host
    #[arg(long, global = true, value_name = "NAME", default_value = "/")]
    vhost: String,
    #[command(flatten)]
    server: Target,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show messages without consuming them
    List(list::Arguments),
    /// Move messages to another queue
    ///
    /// It moves the messages that are ready when it starts, in order and unchanged. A
    /// crash neither loses nor duplicates one. It stops, with exit code 1, if the
    /// destination is full or deleted, or would discard a message at once.
    #[command(verbatim_doc_comment)]
    Move {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        destination: Destination,
        /// Move messages that are on disk even if the
        /// destination is not durable
        #[arg(long, verbatim_doc_comment)]
        allow_transient: bool,
    },
    /// Copy the messages of a queue or stream to a queue
    Copy {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        destination: Destination,
    },
    /// Write messages as JSON lines without consuming them
    ///
    /// Restore them with: menzil messages import QUEUE FILE
    Export(export::Arguments),
    /// Restore exported messages into a queue
    ///
    /// Each message enters only this queue, with its exchange, routing key, metadata
    /// and durability. Lines that were not stored are named, and the exit code is 1.
    #[command(verbatim_doc_comment)]
    Import(import::Arguments),
    /// Delete messages without dead-lettering them
    Delete {
        #[command(flatten)]
        selection: Selection,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

impl Messages {
    /// Runs the command and prints its result.
    pub fn run(self) -> Result<(), Error> {
        let client = &self.server.client(TIMEOUT)?;
        let vhost = &self.vhost;
        let job = |selection| Job::new(client, vhost, selection);
        match &self.action {
            Action::List(arguments) => arguments.run(client, vhost),
            Action::Move {
                selection,
                destination,
                allow_transient,
            } => job(selection).move_to(destination, *allow_transient),
            Action::Copy {
                selection,
                destination,
            } => job(selection).copy_to(destination),
            Action::Export(arguments) => arguments.run(client, vhost),
            Action::Import(arguments) => arguments.run(client, vhost),
            Action::Delete { selection, yes } => job(selection).delete(*yes),
        }
    }
}

/// Warns that the destination `target` may discard `count` messages.
fn warn_of_discards(target: &str, count: u64) {
    crate::output::print_warning(&format!(
        "menzil: {target} may discard {}, or drop others to make room",
        format_message_count(count)
    ));
}

/// A bar on standard error if that is a terminal, or a spinner if the total is unknown.
fn progress_bar(total: Option<u64>) -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let (bar, template) = match total {
        Some(total) => (
            ProgressBar::new(total),
            "{wide_bar} {human_pos}/{human_len} messages, {eta} left",
        ),
        None => (ProgressBar::new_spinner(), "{spinner} {human_pos} messages"),
    };
    let style =
        ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    bar.with_style(style).with_finish(ProgressFinish::AndClear)
}

fn u64_field(object: &Value, name: &str) -> u64 {
    field(object, name).as_u64().unwrap_or_default()
}

/// Formats a number of messages, such as `1 message` or `2 messages`.
fn format_message_count(count: u64) -> String {
    format!("{count} message{}", if count == 1 { "" } else { "s" })
}

/// Returns a note that `count` messages were left out because they were not ready for delivery.
/// Returns `None` if `count` is zero.
fn unacknowledged_note(count: u64) -> Option<String> {
    (count > 0).then(|| {
        let count = format_message_count(count);
        format!(
            "Not included: {count} waiting for an acknowledgement, a retry or a dead-letter target"
        )
    })
}

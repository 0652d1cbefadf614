//! `menzil publish`, which turns lines of text into messages, and `menzil consume`, which prints
//! messages as lines.

pub(crate) mod broker;
pub(crate) mod consume;
mod decoder;
mod input;
mod local_import;
mod notices;
mod outbox;
mod output;
pub(crate) mod publish;
mod report;
mod restore;
mod rows;
mod window;

use clap::ValueEnum;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::Failure;

const AFTER_HELP: &str = "\
Without --url or --data-dir, MENZIL_AMQP_URL or else MENZIL_URL is used, which
keeps the password out of ps. Otherwise the local server is used.

Warning: piping `menzil consume` into `menzil publish` can lose messages if the
publisher fails, because they are acknowledged once they are in the pipe.
Consume into a file, then publish the file.";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    Text,
    Json,
}

/// Listens for SIGINT and SIGTERM.
pub(crate) struct Signals([Signal; 2]);

impl Signals {
    pub(crate) fn new() -> Result<Self, Failure> {
        let listen = |kind| signal(kind).map_err(Failure::new);
        Ok(Self([
            listen(SignalKind::interrupt())?,
            listen(SignalKind::terminate())?,
        ]))
    }

    pub(crate) async fn next(&mut self) {
        let [interrupt, terminate] = &mut self.0;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    }
}

/// Returns an argument in a form that an error may quote. If it looks like a URL or a login, the
/// text after the first colon is hidden.
pub(crate) fn without_password(word: &str) -> String {
    let is_login = word.contains('@') && word.contains(':');
    match word.split_once(':') {
        Some((start, rest)) if is_login || rest.starts_with("//") => format!("{start}:..."),
        _ => word.to_owned(),
    }
}

/// Parses an exchange name, a routing key or a queue name.
fn short_string(text: &str) -> Result<String, &'static str> {
    if text.len() > 255 {
        return Err("the limit is 255 bytes");
    }
    Ok(text.to_owned())
}

/// Parses the name of a queue.
fn queue_name(text: &str) -> Result<String, &'static str> {
    if text.is_empty() {
        return Err("name a queue");
    }
    short_string(text)
}

/// Formats a count with its noun, such as `1 line` or `2 lines`.
fn format_count(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Runs a command on a new runtime. The shutdown does not wait for blocking tasks, because a write
/// to a full pipe might never finish.
fn block_on(command: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build().map_err(Failure::new)?;
    let result = runtime.block_on(command);
    runtime.shutdown_background();
    result
}

//! `menzil migrate --mosquitto-db`: checks mosquitto's persistence file, and imports it.
//!
//! Invariant: the whole file is read and found valid before anything is sent.

mod findings;
mod owners;
mod progress;
mod upload;

use std::fmt::Write as _;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use clap::Args;
use menzil_ctl::Client;
use menzil_mqtt::mosquitto_db::{Database, digest};
use serde::Serialize;

use super::report::{Finding, format_count};
use super::{EXIT_BLOCKERS, output, target_client};
use crate::{Failure, print};
use owners::SessionPort;
use progress::Progress;
use upload::Upload;

const FILE_BYTES_MAX: u64 = 16 << 30;

#[derive(Debug, Args)]
#[group(id = "mosquitto")]
#[command(next_help_heading = "Mosquitto")]
pub(super) struct Arguments {
    /// Database of a stopped mosquitto 1.4 to 2.0
    #[arg(long, value_name = "FILE", conflicts_with_all = ["from", "from_ca_file", "messages", "skip_blockers"])]
    pub(super) mosquitto_db: Option<PathBuf>,
    /// Virtual host of the MQTT clients [default: /]
    #[arg(long, value_name = "NAME", requires = "mosquitto_db")]
    vhost: Option<String>,
    /// User of the sessions that have none, or of
    /// one of them; %c is the client identifier
    #[arg(
        long,
        value_name = "[ID=]USER",
        requires = "mosquitto_db",
        verbatim_doc_comment
    )]
    session_user: Vec<String>,
    /// Listener of the sessions that fit several,
    /// or of one session
    #[arg(
        long,
        value_name = "[ID=]PORT",
        requires = "mosquitto_db",
        verbatim_doc_comment
    )]
    session_port: Vec<SessionPort>,
    /// Import this session as a bridge's own
    #[arg(long, value_name = "ID", requires = "mosquitto_db")]
    bridge: Vec<String>,
    /// Also restore what was deleted after an import
    #[arg(long, requires = "mosquitto_db", requires = "apply")]
    again: bool,
}

/// The result of checking or importing a file. It is serialized for `--json`.
#[derive(Serialize)]
struct Report {
    /// The version of the persistence file's format.
    format: u32,
    /// The numbers of objects in the file.
    file: Counts,
    /// The numbers of imported objects, or `None` if this invocation did not import the file.
    import: Option<Counts>,
    imported_before: bool,
    /// The number of queued and retained messages that this run has left out.
    messages_left_out: u64,
    /// The findings about items that were left out for a cause that the user can fix.
    blockers: Vec<Finding>,
    /// The findings that are only reported.
    differences: Vec<Finding>,
}

#[derive(Default, Serialize)]
struct Counts {
    retained: u64,
    sessions: u64,
    subscriptions: u64,
    messages: u64,
}

pub(super) fn run(arguments: &super::Arguments, path: &Path) -> Result<(), Failure> {
    let read_failure = |reason: &dyn std::fmt::Display| {
        Failure::new(format!(
            "{}: {reason}; nothing was imported",
            path.display()
        ))
    };
    let file = read(path).map_err(|error| read_failure(&error))?;
    let database = Database::parse(&file).map_err(|error| read_failure(&error))?;
    let mut report = Report {
        format: database.format,
        file: Counts::from_database(&database),
        import: None,
        imported_before: false,
        messages_left_out: 0,
        blockers: Vec::new(),
        differences: findings::check_file(&database, path),
    };
    if arguments.apply {
        let target = target_client(&arguments.target, "--apply")?;
        import(
            &target,
            &arguments.mosquitto,
            &database,
            digest(&file),
            &mut report,
        )?;
    }
    if arguments.json {
        print(&output::format_json(&report));
    } else {
        print(&report.format_text());
    }
    require_complete_import(&report)
}

/// Fails if the import has left out messages or has blockers.
fn require_complete_import(report: &Report) -> Result<(), Failure> {
    let messages = format_count(report.messages_left_out, "message");
    let text = match (report.messages_left_out, report.blockers.is_empty()) {
        (0, true) => return Ok(()),
        (_, true) => format!("the import left out {messages}; see the differences"),
        (0, false) => "the import has blockers; fix them and repeat the command".to_owned(),
        (_, false) => {
            format!("the import left out {messages}; fix the blockers and repeat the command")
        }
    };
    Err(Failure {
        text,
        code: EXIT_BLOCKERS,
    })
}

fn read(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path)?;
    if file.metadata()?.len() > FILE_BYTES_MAX {
        return Err(std::io::Error::other("the file is larger than 16 GiB"));
    }
    file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Imports the items that earlier invocations have not imported or, with `--again`, all items.
/// `digest` identifies the file in the progress record that the server keeps.
fn import(
    target: &Client,
    arguments: &Arguments,
    database: &Database<'_>,
    digest: u128,
    report: &mut Report,
) -> Result<(), Failure> {
    let failed = |error: menzil_ctl::Error| {
        Failure::new(format!(
            "the import is incomplete: {error}; the same command continues it"
        ))
    };
    let vhost = arguments.vhost.as_deref().unwrap_or("/");
    let mut progress = Progress::load(target, vhost, database, digest).map_err(Failure::new)?;
    report.imported_before = progress.has_finished_a_run();
    if progress.is_complete() && !arguments.again {
        return Ok(());
    }
    progress.begin().map_err(failed)?;
    let (counts, left_out) = Upload::new(target, vhost, database, arguments)
        .run(|position| arguments.again || progress.is_missing(position))
        .map_err(failed)?;
    let left_out = progress.finish(&left_out).map_err(failed)?;
    report.messages_left_out = left_out.values().sum();
    report.import = Some(counts);
    findings::add_skipped(report, &left_out);
    Ok(())
}

impl Report {
    fn format_text(&self) -> String {
        let mut out = format!("The file (format {}) has {}.\n", self.format, self.file);
        output::write_section(&mut out, "Blockers", &self.blockers);
        output::write_section(&mut out, "Differences", &self.differences);
        let _ = match &self.import {
            Some(counts) if self.messages_left_out > 0 => {
                let messages = format_count(self.messages_left_out, "message");
                writeln!(out, "\nImported {counts}.\nLeft out {messages}.")
            }
            Some(counts) => writeln!(out, "\nImported {counts}."),
            None if self.imported_before => {
                writeln!(out, "\nThis file was imported before; nothing was changed.")
            }
            None => writeln!(out, "\nAdd --apply to import it."),
        };
        out
    }
}

impl Counts {
    fn from_database(database: &Database<'_>) -> Self {
        let sessions = || database.sessions.values();
        Self {
            retained: database.retained.len() as u64,
            sessions: database.sessions.len() as u64,
            subscriptions: sessions()
                .map(|session| session.subscriptions.len() as u64)
                .sum(),
            messages: sessions().map(|session| session.queue.len() as u64).sum(),
        }
    }
}

impl std::fmt::Display for Counts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{}, {}, {} and {}",
            format_count(self.retained, "retained message"),
            format_count(self.sessions, "session"),
            format_count(self.subscriptions, "subscription"),
            format_count(self.messages, "queued message"),
        )
    }
}

//! `menzil migrate --mosquitto-db`: checks mosquitto's persistence file, and imports it.
//!
//! Invariant: the whole file is read and found valid before anything is sent.

mod findings;
mod upload;

use std::fmt::Write as _;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use clap::Args;
use menzil_ctl::Client;
use menzil_mqtt::mosquitto_db::{Database, digest};
use serde::Serialize;
use serde_json::{Value, json};

use super::report::{Finding, counted};
use super::{EXIT_BLOCKERS, output, target_client};
use crate::{Failure, print};
use upload::Upload;

const FILE_BYTES_MAX: u64 = 16 << 30;

#[derive(Debug, Args)]
#[group(id = "mosquitto")]
#[command(next_help_heading = "Mosquitto")]
pub(super) struct Arguments {
    /// Persistence file of a stopped mosquitto 1.4 to 2.0
    #[arg(long, value_name = "FILE", conflicts_with_all = ["from", "from_ca_file", "messages", "skip_blockers"])]
    pub(super) mosquitto_db: Option<PathBuf>,
    /// Virtual host of the MQTT clients [default: /]
    #[arg(long, value_name = "NAME", requires = "mosquitto_db")]
    vhost: Option<String>,
    /// User of the sessions that have none in the file, or
    /// of one of them; %c is the client identifier
    #[arg(
        long,
        value_name = "[ID=]USER",
        requires = "mosquitto_db",
        verbatim_doc_comment
    )]
    session_user: Vec<String>,
    /// Local client identifier of a bridge, if not local.*
    #[arg(long, value_name = "ID", requires = "mosquitto_db")]
    bridge: Vec<String>,
    /// Import what is missing from a file imported before
    #[arg(long, requires = "mosquitto_db", requires = "apply")]
    again: bool,
}

/// Also the JSON output.
#[derive(Serialize)]
struct Report {
    format: u32,
    file: Counts,
    /// `None` unless this run has imported the file.
    import: Option<Counts>,
    imported_before: bool,
    /// What was left out and can be imported after a change.
    blockers: Vec<Finding>,
    differences: Vec<Finding>,
}

#[derive(Default, Serialize)]
struct Counts {
    retained: u64,
    sessions: u64,
    subscriptions: u64,
    messages: u64,
}

pub(super) fn run(all: &super::Arguments, path: &Path) -> Result<(), Failure> {
    let unread = |why: &dyn std::fmt::Display| {
        Failure::new(format!("{}: {why}; nothing was imported", path.display()))
    };
    let file = read(path).map_err(|error| unread(&error))?;
    let database = Database::parse(&file).map_err(|error| unread(&error))?;
    let mut report = Report {
        format: database.format,
        file: Counts::of(&database),
        import: None,
        imported_before: false,
        blockers: Vec::new(),
        differences: findings::of_file(&database, path),
    };
    if all.apply {
        let target = target_client(&all.target, "--apply")?;
        import(
            &target,
            &all.mosquitto,
            (&database, digest(&file)),
            &mut report,
        )?;
    }
    if all.json {
        print(&output::json(&report));
    } else {
        print(&report.text());
    }
    if report.blockers.is_empty() {
        return Ok(());
    }
    Err(Failure {
        text: "some of the file was left out; to add it, apply the fixes and use --again"
            .to_owned(),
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

/// A global parameter records each complete import. Without it, a later run would bring back the
/// sessions and retained messages that clients have removed since.
fn import(
    target: &Client,
    arguments: &Arguments,
    (database, digest): (&Database<'_>, u128),
    report: &mut Report,
) -> Result<(), Failure> {
    let failed = |error: menzil_ctl::Error| {
        Failure::new(format!(
            "the import is incomplete: {error}; the same command continues it"
        ))
    };
    let vhost = arguments.vhost.as_deref().unwrap_or("/");
    let name = format!("mosquitto-db-{digest:032x}");
    let record = ["global-parameters", name.as_str()];
    let mut vhosts: Vec<Value> = match target.get(&record) {
        Ok(known) => super::source::items(&known, "value").to_vec(),
        Err(error) if error.status == Some(404) => Vec::new(),
        Err(error) => return Err(Failure::new(error)),
    };
    report.imported_before = vhosts.iter().any(|one| one == vhost);
    if report.imported_before && !arguments.again {
        return Ok(());
    }
    let (counts, left_out) = Upload::new(target, vhost, database, arguments)
        .run()
        .map_err(failed)?;
    if !report.imported_before {
        vhosts.push(vhost.into());
        target
            .put(&record, &json!({ "value": vhosts }))
            .map_err(failed)?;
    }
    report.import = Some(counts);
    findings::add_left_out(report, &left_out);
    Ok(())
}

impl Report {
    fn text(&self) -> String {
        let mut out = format!("The file (format {}) has {}.\n", self.format, self.file);
        output::section(&mut out, "Blockers", &self.blockers);
        output::section(&mut out, "Differences", &self.differences);
        let _ = match &self.import {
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
    fn of(database: &Database<'_>) -> Self {
        let sessions = || database.sessions.values();
        Self {
            retained: database.retained.len() as u64,
            sessions: database.sessions.len() as u64,
            subscriptions: sessions().map(|one| one.subscriptions.len() as u64).sum(),
            messages: sessions().map(|one| one.queue.len() as u64).sum(),
        }
    }
}

impl std::fmt::Display for Counts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{}, {}, {} and {}",
            counted(self.retained, "retained message"),
            counted(self.sessions, "session"),
            counted(self.subscriptions, "subscription"),
            counted(self.messages, "queued message"),
        )
    }
}

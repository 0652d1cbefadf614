//! `menzil backup` and `menzil restore`.
//!
//! This file handles backups in a plain directory. The module `archive` handles backups that are in
//! a bucket, encrypted or continuous. The server sends a backup in *rounds*: the first is a
//! complete copy, and with `--follow` each later round adds the new writes.

mod archive;
mod completion;
mod removal;

use std::fmt::{Display, Write as _};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use clap::builder::Resettable;
use menzil_backup::RestoreOutcome;
use menzil_cluster::Logs;
use menzil_ctl::{Client, Target};
use menzil_ingest::backup::{self as collections, Saved};
use menzil_journal::OsDisk;
use menzil_journal::backup::{self, BackupError, Receiver, Span, Until};
use menzil_model::{Name, Position, ShardId};
use serde_json::Value;

use crate::{Failure, journal, print};

pub(crate) use archive::{Access, with_directory};

/// The help for `--key-file`, which has two meanings in `menzil backup`. With `--cert-file` it
/// names the TLS client key, and otherwise the encryption key of the backup.
const KEY_FILE_HELP: &str = "The key of --cert-file, or else as --backup-key-file";

#[derive(Debug, Args)]
#[command(mut_arg("key_file", |flag| flag.requires(Resettable::Reset).help(KEY_FILE_HELP)))]
pub(crate) struct BackupArguments {
    #[arg(help = "s3://BUCKET/PREFIX, or a new or empty directory")]
    #[arg(value_name = "BACKUP")]
    folder: PathBuf,
    /// Keep copying new writes until stopped, so that the backup can
    /// be restored to any point in that period
    #[arg(long, verbatim_doc_comment)]
    follow: bool,
    /// Proceed if this cluster node lacks some virtual hosts
    #[arg(long)]
    partial: bool,
    /// Encrypt with the 64 hex digits in this file
    #[arg(long, value_name = "FILE")]
    backup_key_file: Option<PathBuf>,
    #[command(flatten)]
    server: Target,
    #[command(flatten)]
    removal: removal::RemovalArguments,
}

#[derive(Debug, Args)]
#[command(
    after_help = "`menzil journal dump BACKUP` shows the position of each record.\n\
                        Every restore covers all virtual hosts."
)]
#[expect(clippy::struct_excessive_bools, reason = "command line flags")]
pub(crate) struct RestoreArguments {
    #[arg(help = "s3://BUCKET/PREFIX, or a backup directory; it is not modified")]
    #[arg(value_name = "BACKUP")]
    folder: PathBuf,
    /// Data directory to create; new or empty
    #[arg(long, value_name = "DIR", required_unless_present_any = ["list", "verify"])]
    data_dir: Option<PathBuf>,
    /// Restore to a time, as in 2026-12-31T09:59:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    to_time: Option<u32>,
    /// Restore up to and including this record
    #[arg(long, value_name = "SHARD:INDEX", value_parser = parse_position, conflicts_with = "to_time")]
    to_position: Option<Position>,
    /// Restore everything before this record
    #[arg(long, value_name = "SHARD:INDEX", value_parser = parse_position, conflicts_with_all = ["to_time", "to_position", "list"])]
    before: Option<Position>,
    /// List the available times and positions
    #[arg(long, conflicts_with_all = ["data_dir", "to_time", "to_position"])]
    list: bool,
    /// Check the backup without restoring it
    #[arg(long, conflicts_with_all = ["data_dir", "list"])]
    verify: bool,
    /// Restore the intact part of a damaged backup
    #[arg(long, conflicts_with_all = ["list", "verify"])]
    partial: bool,
    /// Make a test copy, which connects to nothing
    #[arg(long, conflicts_with_all = ["list", "verify"])]
    trial: bool,
    #[command(flatten)]
    access: Access,
}

impl RestoreArguments {
    fn until(&self) -> Until {
        match (self.to_time, self.to_position) {
            (Some(seconds), _) => Until::Time(seconds),
            (None, Some(position)) => Until::Position(position),
            (None, None) => self.before.map_or(Until::End, Until::Before),
        }
    }
}

pub(crate) fn backup(arguments: &BackupArguments) -> Result<(), Failure> {
    let BackupArguments {
        folder,
        follow,
        partial,
        backup_key_file,
        server,
        removal,
    } = arguments;
    let key_file = backup_key_file
        .as_deref()
        .or_else(|| server.key_file_without_cert());
    if let Some(id) = &removal.remove {
        return removal::remove(folder, key_file, id, removal);
    }
    let archive = archive::open_destination(folder, key_file, *follow)?;
    let client = server
        .client(Duration::from_mins(1))
        .map_err(Failure::new)?;

    let directory = match &archive {
        Some(archive) => archive.directory(),
        None => Some(folder.as_path()),
    };
    if let Some(directory) = directory
        && let Some(data_dir) = client.folder()
        && is_inside(directory, data_dir)
    {
        return Err(failure_at(
            folder,
            "a backup inside the server's data directory would be lost with it; choose a directory outside",
        ));
    }

    if archive.is_some() && is_trial(&client) {
        return Err(failure_at(
            folder,
            "the server is a trial restore, and a later restore could take its backup for the \
             original's: run `menzil backup DIRECTORY` with a new directory and no key",
        ));
    }

    // Errors are ignored: a single node of release 0.1.0 lacks this route, and any other problem
    // also fails the next request.
    let cluster = client.get(&["cluster"]).unwrap_or_default();
    if let Some(names) = journal::quoted_names(&vhosts_without_replica(&cluster)) {
        let problem = format!("this node has no replica of the virtual hosts {names}");
        if !partial {
            return Err(Failure::new(format!(
                "{problem}: use --partial, and back those up on other nodes"
            )));
        }
        // A finished backup in a plain directory is verified, which prints its own warning.
        if *follow || archive.is_some() {
            print(&format!("warning: {problem}\n"));
        }
    }

    if let Some(archive) = archive {
        return archive::backup(&archive, &client, &cluster);
    }
    copy_to_directory(folder, &client, open_stream(&client, *follow)?, *follow)
}

fn open_stream(client: &Client, follow: bool) -> Result<impl io::Read, Failure> {
    client
        .stream(&format!("backup?follow={follow}&collections=true"))
        .map_err(Failure::new)
}

/// Releases before 0.3.0 lack this route, and have no trials.
fn is_trial(client: &Client) -> bool {
    let status = client.get(&["backup", "status"]).unwrap_or_default();
    status.get("trial") == Some(&Value::Bool(true))
}

/// Stores a backup stream in a plain directory. With `follow`, continues until the server stops.
fn copy_to_directory(
    folder: &Path,
    client: &Client,
    mut stream: impl io::Read,
    follow: bool,
) -> Result<(), Failure> {
    let disk = OsDisk::new(folder).map_err(|error| failure_at(folder, error))?;
    let mut receiver = Receiver::new(&disk).map_err(|error| failure_at(folder, error))?;
    let mut documents = collections::Receiver::new(folder);
    let is_server_unreachable = || {
        client
            .stream("whoami")
            .is_err_and(|error| error.is_unanswered)
    };

    let bytes = store_round(&mut stream, &mut documents, &mut receiver).map_err(|error| {
        stream_failure(
            folder,
            &error,
            is_server_unreachable,
            "the backup is incomplete, so remove it",
        )
    })?;
    let bytes = bytes + documents.bytes();
    print(&format!("{}: {bytes} bytes copied\n", folder.display()));
    if documents.is_postgres() {
        print("warning: the collections are in PostgreSQL and are not part of this backup\n");
    }
    if !follow {
        return journal::check(folder);
    }

    for damage in documents.damage() {
        print(&format!(
            "warning: the backup may lack documents, because on the server {damage}\n"
        ));
    }
    print("following new writes; it is safe to stop this command at any time\n");
    while !receiver.is_finished() {
        store_round(&mut stream, &mut documents, &mut receiver).map_err(|error| {
            stream_failure(
                folder,
                &error,
                is_server_unreachable,
                "the data copied so far can be restored",
            )
        })?;
    }
    print("the server is shutting down; everything it confirmed has been copied\n");
    Ok(())
}

/// Returns the virtual hosts of which the server has no replica, given its cluster status.
fn vhosts_without_replica(cluster: &Value) -> Vec<Name> {
    let array_field = |object: &Value, name| object.get(name).and_then(Value::as_array).cloned();
    let this_node = cluster.get("node");
    let is_elsewhere = |vhost: &&Value| {
        let members = array_field(vhost, "members").unwrap_or_default();
        // Until the set of replicas has settled, this node may still become one of them.
        let has_settled = vhost.get("settled") == Some(&Value::Bool(true));
        has_settled && this_node.is_some_and(|node| !members.contains(node))
    };
    let vhosts = array_field(cluster, "vhosts").unwrap_or_default();
    vhosts
        .iter()
        .filter(is_elsewhere)
        .filter_map(|vhost| vhost.get("name")?.as_str())
        .map(|name| Name::truncated_from(name.as_bytes()))
        .collect()
}

/// Stores one round, and returns the size of its journal data. The receiver of documents reads its
/// part of the stream first, and passes the rest to the journal's receiver.
fn store_round(
    stream: &mut impl io::Read,
    documents: &mut collections::Receiver,
    journal: &mut Receiver<'_, OsDisk>,
) -> Result<u64, BackupError> {
    journal.round(&mut documents.round(stream)?)
}

/// Whether `folder`, which need not exist yet, is inside `other`.
fn is_inside(folder: &Path, other: &Path) -> bool {
    let folder = Path::new(".").join(folder);
    let nearest = folder
        .ancestors()
        .find_map(|ancestor| ancestor.canonicalize().ok());
    match (nearest, other.canonicalize()) {
        (Some(nearest), Ok(other)) => nearest.starts_with(other),
        _ => false,
    }
}

pub(crate) fn restore(arguments: &RestoreArguments) -> Result<(), Failure> {
    let folder = &arguments.folder;
    if let Some(data_dir) = &arguments.data_dir
        && arguments.trial
    {
        menzil_backup::trial::begin(data_dir).map_err(Failure::new)?;
    }
    if arguments.access.is_archive(folder) {
        return archive::restore(arguments);
    }
    arguments.access.check_plain_backup(folder)?;
    let source = OsDisk::to_read(folder).map_err(|error| failure_at(folder, error))?;
    // `--data-dir` can be absent only with `--list` or `--verify`.
    let Some(data_dir) = &arguments.data_dir else {
        let span = backup::span(&source).map_err(|error| failure_at(folder, error))?;
        if arguments.verify {
            return journal::check(folder);
        }
        print(&format!(
            "{} can be restored to{}\n",
            folder.display(),
            describe_restore_points(&source, &span)
        ));
        return Ok(());
    };
    restore_into(data_dir, &source, arguments)
}

/// Restores the plain backup `source` into `data_dir`, and verifies the result.
fn restore_into(
    data_dir: &Path,
    source: &OsDisk,
    arguments: &RestoreArguments,
) -> Result<(), Failure> {
    let folder = &arguments.folder;
    let until = arguments.until();
    // `Logs` describes the Raft logs in the backup, which only a cluster member has.
    let logs = Logs::read(source).unwrap_or_default();
    if logs.is_replicated() && arguments.to_position.is_some() {
        return Err(failure_at(
            folder,
            "a cluster's backup cannot end at every record: use --before or --to-time",
        ));
    }

    let saved_collections = Saved::open(folder).map_err(|error| failure_at(folder, error))?;
    let target = OsDisk::new(data_dir).map_err(|error| failure_at(data_dir, error))?;
    let mut warnings = Vec::new();
    let restored = backup::restore_with(source, &target, until, &mut || {
        warnings = collections::restore(source, saved_collections.as_ref(), &target)?;
        let outcome = RestoreOutcome {
            is_member: logs.is_replicated(),
            warnings: warnings.clone(),
            ..RestoreOutcome::default()
        };
        completion::prepare(arguments, data_dir, data_dir, &outcome)
    });

    let last_write = match restored {
        Ok(last_write) => {
            // The time was not known when the notice was first written.
            let until_ms = last_write.map(|seconds| u64::from(seconds) * 1000);
            menzil_backup::RestoreNotice { until_ms }
                .write(data_dir)
                .map_err(Failure::new)?;
            last_write.map(|seconds| format!("; the last write was at {}", format_time(seconds)))
        }
        Err(BackupError::Outside(span)) => {
            return Err(failure_at(
                folder,
                format!(
                    "this backup can only be restored to{}",
                    describe_restore_points(source, &span)
                ),
            ));
        }
        Err(error @ (BackupError::NotEmpty(_) | BackupError::Io(_))) => {
            return Err(failure_at(data_dir, error));
        }
        Err(error) => return Err(failure_at(folder, error)),
    };
    print(&format!(
        "{}: restored{}\n",
        data_dir.display(),
        last_write.unwrap_or_default()
    ));
    for warning in warnings {
        print(&format!("warning: {warning}\n"));
    }
    completion::print_links(data_dir);
    if logs.is_replicated() {
        print_cluster_step(data_dir);
    }
    journal::check(data_dir)
}

fn print_cluster_step(data_dir: &Path) {
    print(&format!(
        "this is a cluster's backup: before you start the server, run `menzil cluster init \
         --data-dir {} --cluster ADDR`\n",
        archive::shell_quote(&data_dir.to_string_lossy())
    ));
}

/// Describes the times and positions to which the backup can be restored, one range on each line.
fn describe_restore_points(backup: &OsDisk, span: &Span) -> String {
    let mut names = journal::ObjectNames::default();
    // An error is ignored: the backup was just read, and positions are valid without names.
    let _ =
        menzil_journal::dump_unlocked(backup, &mut |dumped| drop(names.record_dump_item(dumped)));
    let mut lines = "\n  the end of the backup".to_owned();
    if let Some(seconds) = &span.seconds {
        let first = format_time(*seconds.start());
        let last = format_time(*seconds.end());
        let _ = write!(lines, "\n  --to-time {first} to {last}");
    }
    let option = if names.is_cluster_member {
        "--before"
    } else {
        "--to-position"
    };
    for (shard, indexes) in &span.indexes {
        let first = indexes.start();
        let last = indexes.end();
        let _ = write!(
            lines,
            "\n  {option} {shard}:{first} to {shard}:{last} ({})",
            names.describe_shard(*shard)
        );
    }
    if !span.indexes.is_empty() {
        lines.push_str(
            "\n  --before any of these positions except the oldest, to exclude that record\n\
             Every option restores all virtual hosts of the backup, even those not listed.",
        );
    }
    lines
}

fn format_time(seconds: u32) -> impl Display {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds.into()))
}

/// Parses a time into seconds since 1970.
pub(crate) fn parse_time(text: &str) -> Result<u32, &'static str> {
    const EXPECTED: &str = "expected a UTC time, such as 2026-12-31T09:59:00Z";
    let options = menzil_parse::time::Options::now();
    let time_ms = menzil_parse::time::parse(text, &options).map_err(|_| EXPECTED)?;
    u32::try_from(time_ms.div_euclid(1000)).map_err(|_| EXPECTED)
}

fn parse_position(text: &str) -> Result<Position, &'static str> {
    text.split_once(':')
        .and_then(|(shard, index)| {
            Some(Position {
                shard: ShardId(shard.parse().ok()?),
                index: index.parse().ok()?,
            })
        })
        .ok_or("expected SHARD:INDEX, such as 1:1042")
}

/// Builds the error for an interrupted backup. `is_server_unreachable` tests whether the server is
/// unreachable, and `outcome` tells the user what state the copy is in.
fn stream_failure(
    folder: &Path,
    error: &BackupError,
    is_server_unreachable: impl Fn() -> bool,
    outcome: &str,
) -> Failure {
    if matches!(error, BackupError::Io(error) if error.kind() == io::ErrorKind::UnexpectedEof) {
        let reason = if is_server_unreachable() {
            "the server was stopped or killed, or cannot be reached"
        } else {
            "the server aborted the backup (see its log)"
        };
        return failure_at(folder, format!("{reason}; {outcome}"));
    }
    failure_at(folder, format!("{error}; {outcome}"))
}

fn failure_at(folder: &Path, reason: impl Display) -> Failure {
    Failure::new(format!("{}: {reason}", folder.display()))
}

//! Backs up to and restores from an *archive*: a bucket or directory that holds several backups,
//! each with an ID, and may be encrypted. The server's continuous backup (`backup_url`) is stored
//! in an archive.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use menzil_backup::{
    Archive, Error, Progress, Restore, RestoreMessage, RestoreOutcome, Selection, SourceServer,
    Until, format_time,
};
use menzil_ctl::Client;
use serde_json::Value;

use super::{RestoreArguments, completion, failure_at, print_cluster_step};
use crate::{Failure, print};

const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

// The options that select and decrypt a backup in an archive.
#[derive(Debug, Args)]
pub(crate) struct Access {
    /// File with the key of an encrypted backup
    #[arg(long, value_name = "FILE", alias = "backup-key-file")]
    key_file: Option<PathBuf>,
    /// Backup to use [default: chosen by descent]
    #[arg(long, value_name = "ID")]
    from: Option<String>,
}

impl Access {
    /// Whether to open `location` as an archive. A missing path counts as an archive if a key is
    /// given.
    pub(super) fn is_archive(&self, location: &Path) -> bool {
        menzil_backup::is_archive(location) || self.key_file.is_some() && !location.exists()
    }

    /// Checks that `directory` can be used as a plain backup. It fails if the directory is one
    /// backup inside an archive, or if `--key-file` or `--from` is given, which only archives
    /// support.
    pub(super) fn check_plain_backup(&self, directory: &Path) -> Result<(), Failure> {
        // Each backup of an archive is a directory that is named by its ID and contains `base`.
        if let Some((parent, id)) = directory.parent().zip(directory.file_name())
            && let parent = Path::new(".").join(parent)
            && directory.join("base").is_dir()
            && menzil_backup::is_archive(&parent)
        {
            let fix = format!("use `{} --from {}`", parent.display(), id.display());
            let reason = format!("it is one of the backups in its parent directory: {fix}");
            return Err(failure_at(directory, &reason));
        }
        let has_archive_options = self.key_file.is_some() || self.from.is_some();
        if !has_archive_options || !directory.exists() {
            return Ok(());
        }
        Err(failure_at(
            directory,
            "it is not an encrypted or continuous backup: omit --key-file and --from",
        ))
    }

    fn select(&self, restore: &Restore<'_>) -> Result<Selection, Error> {
        restore
            .select(self.from.as_deref(), &command_line())?
            .ok_or_else(|| no_backup_error(restore.archive))
    }
}

/// Opens the archive for a new backup. Returns `None` if the backup goes into a plain directory.
pub(super) fn open_destination(
    location: &Path,
    key_file: Option<&Path>,
    follows: bool,
) -> Result<Option<Archive>, Failure> {
    if key_file.is_none() && !menzil_backup::is_archive(location) {
        return Ok(None);
    }
    if follows {
        let reason =
            "--follow writes only to a plain directory: set backup_url on the server instead";
        return Err(Failure::usage(reason));
    }
    open(location, key_file).map(Some)
}

/// Uploads a server's backup stream, and then downloads the backup to verify it.
pub(super) fn backup(archive: &Archive, client: &Client, cluster: &Value) -> Result<(), Failure> {
    let server = describe_server(client, cluster);
    let has_continuous_backup =
        menzil_backup::check_destination(archive, &server).map_err(Failure::new)?;
    let stream = &mut super::open_stream(client, false)?;
    if let Some(directory) = archive.directory() {
        // Opening the disk creates the directory if it is missing.
        menzil_journal::OsDisk::new(directory).map_err(|error| failure_at(directory, error))?;
    }
    let (uploaded, bytes) = with_progress_bar("{bytes} uploaded", |progress, _| {
        let uploaded = menzil_backup::upload_stream(archive, stream, &server, progress)?;
        Ok((uploaded, progress.transferred_bytes.load(Ordering::Relaxed)))
    })
    .map_err(Failure::new)?;
    let id = uploaded.id;
    let damage = uploaded.damaged_files;
    print(&format!("{archive}: {bytes} bytes copied as backup {id}\n"));

    let access = Access {
        key_file: None,
        from: Some(id),
    };
    let allows_partial = false;
    run_restore(
        archive,
        Until::End,
        allows_partial,
        &|_message| (),
        |restore| restore.verify(&access.select(restore)?),
    )?;
    if has_continuous_backup {
        // The check makes the server read the new backup, which it cannot do after a change of its key.
        let _ = client.get(&["health", "checks", "backup"]);
    }
    if !damage.is_empty() {
        return Err(Failure::new(format!(
            "{archive}: the backup may lack documents, because on the server {}. Everything else can be restored",
            damage.join(", and ")
        )));
    }
    print("no damage was found\n");
    Ok(())
}

/// Earlier releases lack some of these routes, so errors are ignored.
fn describe_server(client: &Client, cluster: &Value) -> SourceServer {
    let text =
        |path: &[&str], field: &str| Some(client.get(path).ok()?.get(field)?.as_str()?.to_owned());
    SourceServer {
        node: text(&["overview"], "node").unwrap_or_else(|| "a server".to_owned()),
        is_member: cluster.get("enabled") == Some(&Value::Bool(true)),
        backup_id: text(&["backup", "status"], "id"),
    }
}

pub(super) fn restore(arguments: &RestoreArguments) -> Result<(), Failure> {
    let access = &arguments.access;
    let archive = open(&arguments.folder, access.key_file.as_deref())?;
    if arguments.list {
        print(&format!(
            "{archive} has these backups and restore points, newest first:\n{}\n",
            describe_restore_points(&archive)?
        ));
        return Ok(());
    }

    let until = arguments.until();
    let on_message = |line: RestoreMessage| {
        print(&format!("{line}\n"));
    };
    // Without `--data-dir` and `--list`, the command is `--verify`.
    let Some(data_dir) = &arguments.data_dir else {
        run_restore(&archive, until, arguments.partial, &on_message, |restore| {
            restore.verify(&access.select(restore)?)
        })?;
        print("no damage was found\n");
        return Ok(());
    };
    let prepare = |staged: &Path, outcome: &RestoreOutcome| {
        completion::prepare(arguments, data_dir, staged, outcome).map_err(Error::from)
    };
    let restored = run_restore(&archive, until, arguments.partial, &on_message, |restore| {
        let repair = &crate::journal::repair_restored;
        let restored = access.select(restore).and_then(|selection| {
            restore.into_directory_with(&selection, data_dir, &prepare, Some(repair))
        });
        if let Err(Error::Incomplete(reason)) = restored {
            return Err(Error::Incomplete(format!(
                "{reason}:\n  {} --partial",
                command_line()
            )));
        }
        restored
    })?;
    print(&format!(
        "{}: restored; the last write was at {}\n",
        data_dir.display(),
        format_time(restored.time_ms)
    ));
    for warning in &restored.warnings {
        print(&format!("warning: {warning}\n"));
    }
    completion::print_links(data_dir);
    if restored.is_member {
        print_cluster_step(data_dir);
    }
    Ok(())
}

/// Returns this process's command line, quoted for a shell.
fn command_line() -> String {
    let mut words = vec!["menzil".to_owned()];
    words.extend(
        std::env::args_os()
            .skip(1)
            .map(|word| shell_quote(&word.to_string_lossy())),
    );
    words.join(" ")
}

pub(super) fn shell_quote(word: &str) -> String {
    let is_plain = |character: char| character.is_alphanumeric() || "-_./:=@+".contains(character);
    if word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Calls `work` with a directory. If `location` is an archive, the selected backup is first
/// downloaded into a temporary directory.
pub(crate) fn with_directory(
    location: &Path,
    access: &Access,
    to_time: Option<u32>,
    work: fn(&Path) -> Result<(), Failure>,
) -> Result<(), Failure> {
    if !access.is_archive(location) {
        access.check_plain_backup(location)?;
        if to_time.is_some() {
            return Err(failure_at(
                location,
                "it is not a continuous backup: omit --to-time",
            ));
        }
        return work(location);
    }
    let archive = open(location, access.key_file.as_deref())?;
    let parent = tempfile::tempdir().map_err(|error| failure_at(&std::env::temp_dir(), error))?;
    let on_message = |line: RestoreMessage| drop(writeln!(std::io::stderr(), "{line}"));
    let until = to_time.map_or(Until::End, Until::Time);
    let allows_partial = false;
    let directory = run_restore(&archive, until, allows_partial, &on_message, |restore| {
        restore.into_backup(&access.select(restore)?, parent.path())
    })?;
    work(&directory)
}

/// Opens an archive. `Archive::open` takes an empty path to mean that there is no key.
pub(super) fn open(location: &Path, key_file: Option<&Path>) -> Result<Archive, Failure> {
    let archive = Archive::open(
        &location.to_string_lossy(),
        key_file.unwrap_or_else(|| Path::new("")),
    );
    Ok(archive.map_err(Failure::new)?.with_observer(|reason| {
        let _ = writeln!(std::io::stderr(), "Waiting for the store: {reason}.");
    }))
}

/// Runs `work` on a restore from `archive`, with a progress bar. With `allows_partial`, the intact
/// part of a damaged backup is accepted. `on_message` receives the messages for the user.
fn run_restore<T>(
    archive: &Archive,
    until: Until,
    allows_partial: bool,
    on_message: &dyn Fn(RestoreMessage),
    work: impl FnOnce(&Restore<'_>) -> Result<T, Error>,
) -> Result<T, Failure> {
    let result = with_progress_bar(
        "Downloading {wide_bar} {bytes}/{total_bytes}, {elapsed}",
        |progress, bar| {
            let on_message = &|line: RestoreMessage| bar.suspend(|| on_message(line));
            work(&Restore {
                archive,
                until,
                allows_partial,
                progress,
                on_message,
            })
        },
    );
    match result {
        Err(Error::PointNotCovered) => Err(Failure::new(format!(
            "the selected backup does not cover that point: omit it to restore the end, or select another backup. {archive} has:\n{}",
            describe_restore_points(archive)?
        ))),
        result => result.map_err(Failure::new),
    }
}

fn describe_restore_points(archive: &Archive) -> Result<String, Failure> {
    let lines = menzil_backup::list(archive).map_err(Failure::new)?;
    if lines.is_empty() {
        return Err(Failure::new(no_backup_error(archive)));
    }
    Ok(format!(
        "{}\n--before takes the same positions, and excludes the record there.",
        lines.join("\n")
    ))
}

fn no_backup_error(archive: &Archive) -> Error {
    let unfinished = menzil_backup::list(archive).unwrap_or_default();
    let advice = format!("{archive} has no complete backup: check the bucket and the prefix");
    Error::Other([vec![advice], unfinished].concat().join("\n"))
}

/// Runs `work` with a progress bar, which is drawn only on a terminal.
pub(super) fn with_progress_bar<T>(
    template: &str,
    work: impl FnOnce(&Progress, &ProgressBar) -> Result<T, Error>,
) -> Result<T, Error> {
    let progress = &Progress::default();
    let bar = &ProgressBar::new(1);
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    let (stop_sender, stop_receiver) = mpsc::channel::<()>();
    let result = thread::scope(|scope| {
        scope.spawn(move || {
            while stop_receiver.recv_timeout(REDRAW_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let transferred_bytes = progress.transferred_bytes.load(Ordering::Relaxed);
                if transferred_bytes > 0 {
                    bar.update(|state| {
                        state.set_len(progress.total_bytes.load(Ordering::Relaxed));
                        state.set_pos(transferred_bytes);
                    });
                }
            }
        });
        // Dropping the sender ends the drawing thread.
        let _stop_sender = stop_sender;
        work(progress, bar)
    });
    bar.finish_and_clear();
    result
}

//! Finds where the store's copy of this journal ends, and how the backup continues from there.
//!
//! Each data directory uploads under its own *backup ID*, and a *run* is the random number of
//! one server process. A *base* is a full copy of the data, and the *log* holds the later changes.
//! A *generation* is a part of the log without a gap. The *tail* is the reader of the journal.
//!
//! | The store has | The backup continues with |
//! |---|---|
//! | A log that the journal continues | Its next object |
//! | A log whose continuation was reclaimed, or a damaged last object | A new generation and base |
//! | No base any more, objects of an unknown run, or a log that the journal lacks | A new ID |

use menzil_base::clock::system_ms;
use menzil_base::{host, log};
use menzil_journal::backup::BackupError;

use super::jobs::Jobs;
use super::log::LogUploader;
use super::observe::ReplicaObservation;
use super::reporter::Reporter;
use super::{Tail, Uploader};
use crate::error::Error;
use crate::format::State;
use crate::names::{BaseName, LogPosition};
use crate::survey::{Logs, without_forks};

/// A backup's newest objects.
#[derive(Default)]
struct NewestObjects {
    bases: Vec<BaseName>,
    /// The log, starting with the last object before the newest base.
    logs: Logs,
}

/// Compares the store with the journal, and moves `tail` to where the upload continues.
pub(super) fn resume_upload<'a>(
    uploader: &'a Uploader<'a>,
    tail: &mut Tail<'a>,
    reporter: &mut Reporter<'_>,
    run: u64,
) -> Result<(LogUploader<'a>, Jobs), Error> {
    let mut newest = read_or_replace_backup(uploader, reporter)?;

    warn_about_other_backups(uploader, &reporter.identity.id)?;
    let last_state = newest.last_state(uploader, &reporter.identity.id)?;
    // The journal may have reclaimed segments that the previous tail needed.
    *tail = uploader.node.journal.tail();
    tail.set_retained_bytes_max(uploader.log_pin_bytes_max());

    let matches_directory = resume_tail(tail, &newest, last_state.as_ref(), reporter)?;
    if !matches_directory {
        start_separate_backup(reporter);
        newest = NewestObjects::default();
    }

    // `Overtaken` means that the journal has already reclaimed the data that follows the log.
    let continues_log = matches_directory
        && last_state.is_some()
        && !matches!(tail.next_step(), Err(BackupError::Overtaken));
    let last_log = newest.logs.last().map(|(log, _)| *log);
    reporter.identity.record_run(run, newest.last_run())?;

    let next = newest.next_position();
    let (position, state) = if continues_log && let Some(last_state) = last_state {
        (next, last_state)
    } else {
        // A new generation does not start at the resumed position, so it needs a new tail.
        *tail = uploader.node.journal.tail();
        (
            LogPosition::generation_start(next.generation + 1),
            first_state(uploader, tail),
        )
    };

    let id = reporter.identity.id.clone();
    let bytes_since_base = newest.logs.iter().map(|(_, bytes)| bytes).sum();
    let jobs = Jobs::new(newest.bases, position.generation, bytes_since_base);
    record_missing_base(&jobs, reporter);

    let message = if continues_log {
        "backup resumed"
    } else {
        "backup started with a new base"
    };
    report_start(uploader, &id, message);
    reporter.clear_log_error();
    let last_log = if continues_log { last_log } else { None };
    Ok((
        LogUploader::new(uploader, id, run, position, last_log, state),
        jobs,
    ))
}

/// Lists the backup's newest objects, or starts an empty backup if the store has lost all bases.
fn read_or_replace_backup(
    uploader: &Uploader<'_>,
    reporter: &mut Reporter<'_>,
) -> Result<NewestObjects, Error> {
    let mut newest = NewestObjects::read(uploader, &reporter.identity.id)?;
    // A lost backup is replaced under a new ID. Under the old ID, the objects' numbers would start
    // again, and a standby server that follows the backup would never see them.
    if newest.bases.is_empty() && reporter.identity.has_base {
        let fields: &[log::Field<'_>] = &[("old_backup", &reporter.identity.id)];
        log::warn(
            "the store does not have this server's backup: starting a new one",
            fields,
        );
        reporter.identity.assign_new_id();
        newest = NewestObjects::default();
    }
    Ok(newest)
}

/// Moves `tail` to the end of the log, if that end is known. Returns whether the backup matches
/// this data directory: the newest objects must come from known runs, and the journal must have the
/// position at which the log ends.
fn resume_tail(
    tail: &mut Tail<'_>,
    newest: &NewestObjects,
    last_state: Option<&State>,
    reporter: &Reporter<'_>,
) -> Result<bool, Error> {
    let is_known_run = |run| reporter.identity.contains_run(run);
    if !newest.newest_runs().into_iter().all(is_known_run) {
        return Ok(false);
    }
    match last_state {
        Some(state) => Ok(tail.resume(state.mark.clone())?),
        None => Ok(true),
    }
}

fn start_separate_backup(reporter: &mut Reporter<'_>) {
    log::warn(
        "the backup does not match this data directory, which is a copy or was rolled back, or \
             has a copy that is running: starting a separate backup",
        &[("old_backup", &reporter.identity.id)],
    );
    reporter.identity.assign_new_id();
}

fn report_start(uploader: &Uploader<'_>, id: &str, message: &str) {
    log::info(
        message,
        &[("url", &uploader.archive.to_string()), ("backup", &id)],
    );
    uploader
        .monitor
        .update(|status| id.clone_into(&mut status.id));
}

fn record_missing_base(jobs: &Jobs, reporter: &mut Reporter<'_>) {
    // Nothing can be restored from this generation before its base exists, which counts as lag.
    if !jobs.has_base() && reporter.base_behind_since_ms.is_none() {
        reporter.base_behind_since_ms = reporter
            .log_behind_since_ms
            .or(Some(reporter.caught_up_at_ms));
    }
}

/// Warns if a new, empty server finds other backups in the store. A server that was started before
/// its restore would otherwise silently become the newest backup.
fn warn_about_other_backups(uploader: &Uploader<'_>, id: &str) -> Result<(), Error> {
    if !uploader
        .monitor
        .status()
        .is_some_and(|status| status.is_new_data_dir)
    {
        return Ok(());
    }

    let has_other_backups = uploader
        .archive
        .list_writer_ids()?
        .iter()
        .any(|other| other != id);
    if has_other_backups {
        log::warn(
            "this server starts empty, but backup_url has other backups: to restore one of them, \
             see `menzil restore --list` and name it with --from, because this one is now the newest",
            &[("url", &uploader.archive.to_string())],
        );
    }

    uploader.monitor.update(|status| {
        status.is_new_data_dir = false;
        status.supersedes_other_backups = has_other_backups;
    });
    Ok(())
}

/// Returns the state with which a new generation begins.
fn first_state(uploader: &Uploader<'_>, tail: &Tail<'_>) -> State {
    let observed = ReplicaObservation::capture(uploader.node);
    State {
        time_ms: system_ms(),
        mark: tail.position().clone(),
        node: host::node_name().to_owned(),
        is_single: false,
        is_member: observed.is_some(),
        has_collections: false,
        cluster: ReplicaObservation::cluster_state_at(
            &observed.into_iter().collect(),
            tail.position(),
            None,
        ),
    }
}

impl NewestObjects {
    fn read(uploader: &Uploader<'_>, id: &str) -> Result<Self, Error> {
        let bases = uploader.archive.list_bases(id, None)?;
        let mut logs = Logs::new();
        let start = match bases.last() {
            Some(base) => base.log_start().saturating_previous(),
            None => LogPosition::default(),
        };
        uploader
            .archive
            .for_each_log(id, start, &mut |log, bytes| {
                logs.push((log, bytes));
                true
            })?;
        Ok(Self { bases, logs })
    }

    /// Returns the run that wrote the last log object, or else the last base.
    fn last_run(&self) -> Option<u64> {
        match self.logs.last() {
            Some((log, _)) => Some(log.run),
            None => self.bases.last().map(|base| base.run),
        }
    }

    /// Returns the runs that wrote the last log object and any later base. It also includes the
    /// runs of objects that share a position, which means that two processes have continued the
    /// log.
    fn newest_runs(&self) -> Vec<u64> {
        let mut runs = Vec::new();
        for pair in self.logs.windows(2) {
            if let [(first, _), (second, _)] = pair
                && first.position() == second.position()
            {
                runs.extend([first.run, second.run]);
            }
        }
        let last_log = self.logs.last().map(|(log, _)| log);
        if let Some(log) = last_log {
            runs.push(log.run);
        }
        if let Some(base) = self.bases.last()
            && last_log.is_none_or(|log| log.time_ms <= base.time_ms)
        {
            runs.push(base.run);
        }
        runs
    }

    /// The state at the end of the log. `None` if the log is empty, damaged or has a gap.
    fn last_state(&self, uploader: &Uploader<'_>, id: &str) -> Result<Option<State>, Error> {
        let archive = uploader.archive;
        let logs = without_forks(self.logs.clone());
        let last = logs.last().map(|(log, _)| log);
        let generation = self.next_position().generation;
        let base = self
            .bases
            .last()
            .filter(|base| base.generation == generation);
        let first = base.map_or(0, |base| base.first_log);
        let start = LogPosition {
            generation,
            number: first,
        };

        let has_gap = logs
            .iter()
            .filter(|(log, _)| log.position() >= start)
            .zip(first..)
            .any(|((log, _), number)| log.number != number);
        if has_gap {
            return Ok(None);
        }

        let state = match (last.filter(|log| log.generation == generation), base) {
            (Some(log), _) => archive
                .get_log(id, log, &mut Vec::new())
                .map(|entry| entry.state),
            // The generation has no log object yet, so it ends where its base does.
            (None, Some(base)) if first == 0 => archive
                .get_manifest(id, base)
                .map(|manifest| manifest.state),
            (None, _) => return Ok(None),
        };
        match state {
            Err(Error::Damaged { .. }) => Ok(None),
            state => state.map(Some),
        }
    }

    /// Returns the position that follows all objects.
    fn next_position(&self) -> LogPosition {
        let after_log = self.logs.last().map(|(log, _)| log.position().next());
        let base_log_start = self.bases.last().map(BaseName::log_start);
        after_log.max(base_log_start).unwrap_or_default()
    }
}

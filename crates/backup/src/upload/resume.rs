//! Finds where the store's copy of this journal ends, and how the backup continues from there.
//!
//! Each data directory uploads under its own *backup ID*, and a *run* is the random number of
//! one server process. A *base* is a full copy of the data, and the *log* holds the later changes.
//! A *generation* is a part of the log without a gap. The *tail* is the reader of the journal.
//!
//! | The store has | The backup continues with |
//! |---|---|
//! | A log that the journal continues | Its next object |
//! | Only the backup from which the directory was restored | A log that begins at that point, and a base |
//! | A log whose continuation was reclaimed, or a lost, damaged or refused end | A new generation and base |
//! | No base any more, objects that this directory did not upload, or a log that the journal lacks | A new ID |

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
use crate::identity::Identity;
use crate::names::{BaseName, LOG_START, LogName, LogPosition};
use crate::survey::{Logs, without_forks};
use crate::verify::is_damage;

/// The maximum number of log objects that are tried in the search for a readable one.
const UNREADABLE_LOGS_MAX: usize = 16;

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
    reporter.history.check_encryption(&reporter.identity)?;
    let setting = uploader.node.settings.backup_format;
    uploader
        .archive
        .choose_format_skipping(setting, &reporter.identity.id, &|error| {
            is_given_up(uploader, error)
        })?;
    let mut newest = read_or_replace_backup(uploader, reporter)?;

    let last_state = newest.last_state(uploader, &reporter.identity.id)?;
    // The journal may have reclaimed segments that the previous tail needed.
    *tail = uploader.node.journal.tail();
    tail.set_retained_bytes_max(uploader.log_pin_bytes_max());

    let matches_directory = resume_tail(uploader, tail, &newest, last_state.as_ref(), reporter)?;
    if !matches_directory {
        let shared = newest.last_undisputed_state(uploader, &reporter.identity);
        reporter.history.record_divergence(shared.as_ref());
        start_separate_backup(reporter);
        newest = NewestObjects::default();
    }

    // The positions of lost objects are not used again, because a standby may have passed them.
    let inventory = &uploader.monitor.inventory;
    let known_end = inventory.lock().known_log_end(&reporter.identity.id);
    // `Overtaken` means that the journal has already reclaimed the data that follows the log.
    let continues_log = matches_directory
        && last_state.is_some()
        && newest.next_position() >= known_end
        && !matches!(tail.next_step(), Err(BackupError::Overtaken));
    let last_log = newest.logs.last().map(|(log, _)| *log);
    if matches_directory && let Some(state) = &last_state {
        reporter
            .history
            .resume(&reporter.identity.id, state, continues_log);
    }

    let next = newest.next_position().max(known_end);
    let (position, mut state) = if continues_log && let Some(last_state) = last_state {
        (next, last_state)
    } else if next < LOG_START
        && let Some(state) = continue_predecessor(uploader, tail, reporter)?
    {
        (LOG_START, state)
    } else {
        // A new generation does not start at the resumed position, so it needs a new tail.
        *tail = uploader.node.journal.tail();
        tail.compute_checksum()?;
        (
            LogPosition::generation_start(next.generation + 1),
            first_state(uploader, tail),
        )
    };

    let id = reporter.identity.id.clone();
    state.history = Some(reporter.history.connect(&id, &state.mark)?);
    reporter.identity.record_run(run, newest.last_run())?;
    reporter.identity.record_begun(
        position,
        newest.bases.last().copied(),
        state.mark.last_batch,
    );
    let bytes_since_base = newest.logs.iter().map(|(_, bytes)| bytes).sum();
    inventory.lock().connect(&id, &newest.bases, position);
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
        reporter.history.record_missing_backup(&reporter.identity);
        reporter.identity.assign_new_id();
        newest = NewestObjects::default();
    }
    Ok(newest)
}

/// Moves `tail` to the end of the log, if that end is known. Returns whether the backup matches
/// this data directory: it must have uploaded the newest objects, and the journal must have the
/// position at which the log ends.
fn resume_tail(
    uploader: &Uploader<'_>,
    tail: &mut Tail<'_>,
    newest: &NewestObjects,
    last_state: Option<&State>,
    reporter: &Reporter<'_>,
) -> Result<bool, Error> {
    let is_known_run = |run| reporter.identity.contains_run(run);
    let is_outdated = reporter
        .identity
        .begun
        .is_some_and(|begun| !begun.covers(&newest.bases, newest.next_position()));
    if is_outdated || !newest.newest_runs().into_iter().all(is_known_run) {
        return Ok(false);
    }
    match last_state {
        Some(state) => Ok(tail.resume(state.mark.clone())?),
        None => newest.is_readable_part_in_journal(uploader, &reporter.identity.id),
    }
}

/// Whether the backup continues without an object whose download has failed. Most errors of the
/// store may pass, so they count only if a full base is to be uploaded anyway.
fn is_given_up(uploader: &Uploader<'_>, error: &Error) -> bool {
    is_damage(error)
        || error.is_object_refused()
        || (matches!(error, Error::Store(_)) && uploader.monitor.inventory.lock().needs_full_base())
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
        &[
            ("url", &uploader.archive.to_string()),
            ("backup", &id),
            ("format", &(uploader.archive.format() as u64)),
        ],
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

/// Moves `tail` to the point from which the directory was restored, and returns the first state of
/// a log that begins there. Returns `None` if the journal cannot be read from that point.
fn continue_predecessor(
    uploader: &Uploader<'_>,
    tail: &mut Tail<'_>,
    reporter: &mut Reporter<'_>,
) -> Result<Option<State>, Error> {
    let Some(point) = reporter.history.restored_point().cloned() else {
        return Ok(None);
    };
    if uploader.node.cluster.is_some()
        || !tail.resume(point.mark.clone())?
        || matches!(tail.next_step(), Err(BackupError::Overtaken))
    {
        return Ok(None);
    }
    reporter.history.counter.advance(&point.mark);
    Ok(Some(State {
        continues: Some(point),
        ..first_state(uploader, tail)
    }))
}

/// Returns the state with which a new generation begins.
fn first_state(uploader: &Uploader<'_>, tail: &Tail<'_>) -> State {
    let observed = ReplicaObservation::capture(uploader.node);
    State {
        time_ms: system_ms(),
        mark: tail.position().clone(),
        node: host::node_name().to_owned(),
        is_single: false,
        taken_of: None,
        is_member: observed.is_some(),
        has_collections: false,
        history: None,
        continues: None,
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
            && last_log.is_none_or(|log| log.position() < base.log_start())
        {
            runs.push(base.run);
        }
        runs
    }

    /// The state of this directory's last object before another process continued the log.
    fn last_undisputed_state(&self, uploader: &Uploader<'_>, identity: &Identity) -> Option<State> {
        let names = || self.logs.iter().map(|(log, _)| log);
        let is_foreign = |log: &&LogName| !identity.contains_run(log.run);
        // The identity has forgotten the runs of the oldest objects.
        let foreign = names().skip_while(is_foreign).find(is_foreign)?;
        let last = names().rfind(|log| log.position() < foreign.position())?;
        let entry = uploader
            .archive
            .get_log(&identity.id, last, &mut Vec::new());
        Some(entry.ok()?.state)
    }

    /// Compares the journal with the newest readable object of a log that cannot be continued.
    /// Without that, a new base of a directory that was rolled back would hide the later writes.
    /// If the store refuses an object, that base reuses no blocks.
    fn is_readable_part_in_journal(
        &self,
        uploader: &Uploader<'_>,
        id: &str,
    ) -> Result<bool, Error> {
        let Uploader { node, archive, .. } = *uploader;
        for (log, _) in self.logs.iter().rev().take(UNREADABLE_LOGS_MAX) {
            match archive.get_log(id, log, &mut Vec::new()) {
                Ok(entry) => return Ok(node.journal.tail().resume(entry.state.mark)?),
                Err(error) if !is_given_up(uploader, &error) => return Err(error),
                Err(Error::Store(_)) => uploader.monitor.inventory.lock().forbid_reuse(),
                Err(_) => {}
            }
        }
        if let Some(base) = self.bases.last() {
            match archive.get_manifest(id, base) {
                Ok(manifest) if !node.journal.tail().resume(manifest.state.mark.clone())? => {
                    return Ok(false);
                }
                Err(error) if !is_given_up(uploader, &error) => return Err(error),
                Err(Error::Store(_)) => uploader.monitor.inventory.lock().forbid_reuse(),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(true)
    }

    /// The state at the end of the log. `None` if the log is empty, unreadable or has a gap.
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
            Err(error) if is_given_up(uploader, &error) => Ok(None),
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

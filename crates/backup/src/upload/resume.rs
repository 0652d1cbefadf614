//! Finds where the store's copy of this journal ends, and how the backup continues from there.
//!
//! | The store has | The backup continues with |
//! |---|---|
//! | A log that the journal continues | Its next object |
//! | A log whose continuation was reclaimed, or a damaged last object | A new generation and base |
//! | No base any more, objects of an unknown run, or a log that the journal lacks | A new writer |

use menzil_base::clock::system_ms;
use menzil_base::{host, log};
use menzil_journal::backup::BackupError;

use super::jobs::Jobs;
use super::log::Log;
use super::observe::Observed;
use super::reporter::Reporter;
use super::{LOG_BYTES_MAX, Tail, Uploader};
use crate::error::Error;
use crate::format::State;
use crate::names::{BaseName, LogName};
use crate::survey::{Logs, without_forks};

/// A writer's newest objects.
#[derive(Default)]
struct Found {
    bases: Vec<BaseName>,
    /// From the last object before the newest base on.
    logs: Logs,
}

pub(super) fn connect<'a>(
    uploader: &'a Uploader<'a>,
    tail: &mut Tail<'a>,
    reporter: &mut Reporter<'_>,
    run: u64,
) -> Result<(Log<'a>, Jobs), Error> {
    let mut found = Found::read(uploader, &reporter.identity.id)?;
    // With the same ID, its numbers would start again, and a standby would never see them.
    if found.bases.is_empty() && reporter.identity.has_base {
        let fields: &[log::Field<'_>] = &[("old_backup", &reporter.identity.id)];
        log::warn(
            "the store does not have this server's backup: starting a new one",
            fields,
        );
        reporter.identity.renew();
        found = Found::default();
    }
    warn_about_others(uploader, &reporter.identity.id)?;
    let last = found.last_state(uploader, &reporter.identity.id)?;
    // The old one may have been overtaken.
    *tail = uploader.node.journal.tail();
    tail.limit(uploader.room().min(LOG_BYTES_MAX));
    let is_ours = found
        .newest_runs()
        .all(|run| reporter.identity.has_run(run))
        && last
            .as_ref()
            .map_or(Ok(true), |last| tail.resume(last.mark.clone()))?;
    if !is_ours {
        log::warn(
            "the backup does not match this data directory, which is a copy or was rolled back, or \
             has a copy that is running: starting a separate backup",
            &[("old_backup", &reporter.identity.id)],
        );
        reporter.identity.renew();
        found = Found::default();
    }
    let continues = is_ours && last.is_some();
    let continues = continues && !matches!(tail.next_step(), Err(BackupError::Overtaken));
    let last_log = found.logs.last().map(|(log, _)| *log);
    let last_base = found.bases.last();
    let last_run = last_log
        .map(|log| log.run)
        .or_else(|| last_base.map(|base| base.run));
    reporter.identity.begin(run, last_run)?;
    let (generation, next) = found.next_place();
    let (place, state) = if let Some(last) = last.filter(|_| continues) {
        ((generation, next), last)
    } else {
        *tail = uploader.node.journal.tail();
        ((generation + 1, 0), first_state(uploader, tail))
    };
    let id = reporter.identity.id.clone();
    let since_base = found.logs.iter().map(|(_, bytes)| bytes).sum();
    let jobs = Jobs::new(found.bases, place.0, since_base);
    if !jobs.has_base() && reporter.base_behind_ms.is_none() {
        reporter.base_behind_ms = reporter.log_behind_ms.or(Some(reporter.reached_ms));
    }
    let fields: &[log::Field<'_>] = &[("url", &uploader.archive.to_string()), ("backup", &id)];
    log::info(
        if continues {
            "backup resumed"
        } else {
            "backup started with a new base"
        },
        fields,
    );
    uploader.monitor.update(|status| status.id.clone_from(&id));
    reporter.recover();
    let last_log = last_log.filter(|_| continues);
    Ok((Log::new(uploader, id, run, place, last_log, state), jobs))
}

/// A server that was started before its restore would silently become the newest backup.
fn warn_about_others(uploader: &Uploader<'_>, id: &str) -> Result<(), Error> {
    if !uploader
        .monitor
        .status()
        .is_some_and(|status| status.is_new)
    {
        return Ok(());
    }
    let hides_others = uploader.archive.ids()?.iter().any(|other| other != id);
    if hides_others {
        log::warn(
            "this server starts empty, but backup_url has other backups: to restore one of them, \
             see `menzil restore --list` and name it with --from, because this one is now the newest",
            &[("url", &uploader.archive.to_string())],
        );
    }
    uploader
        .monitor
        .update(|status| (status.is_new, status.hides_others) = (false, hides_others));
    Ok(())
}

fn first_state(uploader: &Uploader<'_>, tail: &Tail<'_>) -> State {
    let observed = Observed::take(uploader.node);
    State {
        time_ms: system_ms(),
        mark: tail.mark().clone(),
        node: host::node_name().to_owned(),
        is_single: false,
        is_member: observed.is_some(),
        has_collections: false,
        cluster: Observed::latest_at(&observed.into_iter().collect(), tail.mark(), None),
    }
}

impl Found {
    fn read(uploader: &Uploader<'_>, id: &str) -> Result<Self, Error> {
        let bases = uploader.archive.bases(id, None)?;
        let mut logs = Logs::new();
        let start = |base: &BaseName| (base.generation, base.first_log.saturating_sub(1));
        uploader
            .archive
            .logs(id, bases.last().map_or((0, 0), start), &mut |log, bytes| {
                logs.push((log, bytes));
                true
            })?;
        Ok(Self { bases, logs })
    }

    /// The runs that wrote the last log objects and any later base. Several runs with one number
    /// mean that two processes have continued the log.
    fn newest_runs(&self) -> impl Iterator<Item = u64> {
        let logs = self.logs.iter().map(|(log, _)| log);
        let forks = logs
            .clone()
            .zip(logs.clone().skip(1))
            .filter(|(one, other)| one.place() == other.place());
        let last = logs.clone().next_back();
        let is_later = move |base: &&BaseName| last.is_none_or(|log| log.time_ms <= base.time_ms);
        let base = self.bases.last().filter(is_later).map(|base| base.run);
        forks
            .flat_map(<[&LogName; 2]>::from)
            .chain(last)
            .map(|log| log.run)
            .chain(base)
    }

    /// The state at the end of the log. `None` if the log is empty, damaged or has a gap.
    fn last_state(&self, uploader: &Uploader<'_>, id: &str) -> Result<Option<State>, Error> {
        let archive = uploader.archive;
        let logs = without_forks(self.logs.clone());
        let base = self.bases.last();
        let last = logs.last().map(|(log, _)| log);
        let generation = self.next_place().0;
        let base = base.filter(|base| base.generation == generation);
        let first = base.map_or(0, |base| base.first_log);
        let due = logs
            .iter()
            .filter(|(log, _)| log.place() >= (generation, first));
        if !due
            .zip(first..)
            .all(|((log, _), number)| log.number == number)
        {
            return Ok(None);
        }
        let state = match (last.filter(|log| log.generation == generation), base) {
            (Some(log), _) => archive
                .log(id, log, &mut Vec::new())
                .map(|entry| entry.state),
            (None, Some(base)) if first == 0 => archive.manifest(id, base).map(|one| one.state),
            (None, _) => return Ok(None),
        };
        match state {
            Err(Error::Damaged { .. }) => Ok(None),
            state => state.map(Some),
        }
    }

    /// The place after all objects.
    fn next_place(&self) -> (u64, u64) {
        let after_log = self
            .logs
            .last()
            .map(|(log, _)| (log.generation, log.number + 1));
        let of_base = self
            .bases
            .last()
            .map(|base| (base.generation, base.first_log));
        after_log.max(of_base).unwrap_or_default()
    }
}

//! Finds the writers in a store, and the objects that lead to a restore point.
//!
//! A *writer* is the backup of one data directory. It has *bases*, which are full copies described
//! by a *manifest*, and a *log* of later changes. A *generation* is a part of the log without a
//! gap. A *run* is one server process, and a *fork* is a position at which two runs have both
//! written a log object.

use std::ops::ControlFlow;
use std::sync::OnceLock;

use menzil_base::clock::system_ms;
use menzil_journal::backup::Until;

use crate::archive::Archive;
use crate::error::Error;
use crate::format::{ClusterState, State, format_time};
use crate::names::{BaseName, LOG_START, LogName, LogPosition};
use crate::parallel;
use crate::tail::Tail;

/// The maximum number of damaged objects that are tried in the search for a writer's last state.
const DAMAGED_OBJECTS_MAX: usize = 16;
const SURVEY_THREADS: usize = 8;
/// A time that is further ahead than this comes from a wrong clock.
pub(crate) const CLOCK_JUMP_MS: u64 = 60_000;
/// The number of log objects in which a restore to a time looks for the correction of a clock.
const CORRECTION_OBJECTS_MAX: u64 = 20_000;

/// Log objects with their sizes.
pub(crate) type Logs = Vec<(LogName, u64)>;

/// The objects of one data directory.
pub(crate) struct Writer {
    pub(crate) id: String,
    /// The writer's bases, oldest first.
    pub(crate) bases: Vec<BaseName>,
    /// The latest time that can be restored, in milliseconds since 1970. It is 0 until the first
    /// base has been uploaded.
    pub(crate) time_ms: u64,
    /// The time of the newest log object. It is later than `time_ms` while the base that this
    /// object needs is incomplete.
    pub(crate) written_ms: u64,
    /// The writer's state at or shortly before `time_ms`.
    pub(crate) state: Result<State, Error>,
    /// The state at the end of the log, if the first base has not been uploaded.
    pub(crate) unfinished: Option<State>,
    /// What the newest log object adds to `state`.
    pub(crate) tail: Tail,
    last_log: Option<LogName>,
}

/// Reads the writers with these IDs from the store, and returns them newest first.
pub(crate) fn read_writers(archive: &Archive, ids: &[String]) -> Result<Vec<Writer>, Error> {
    read_writers_with(archive, ids, &Err)
}

/// Returns the writers whose requests succeed, and the error of one of the others.
pub(crate) fn read_available_writers(
    archive: &Archive,
    ids: &[String],
) -> Result<(Vec<Writer>, Option<Error>), Error> {
    let failure = OnceLock::new();
    let writers = read_writers_with(archive, ids, &|error| {
        failure.get_or_init(|| error);
        Ok(())
    })?;
    Ok((writers, failure.into_inner()))
}

/// As [`read_writers`], but omits a writer if `on_error` accepts the error of its requests.
fn read_writers_with(
    archive: &Archive,
    ids: &[String],
    on_error: &(dyn Fn(Error) -> Result<(), Error> + Sync),
) -> Result<Vec<Writer>, Error> {
    let mut writers: Vec<Writer> = Vec::new();
    let read = |id: &String, _: &mut Vec<u8>| match Writer::read(archive, id) {
        Ok(writer) => Ok(Some(writer)),
        Err(error) => on_error(error).map(|()| None),
    };
    parallel::map_ordered(ids, SURVEY_THREADS, read, |_, writer| {
        writers.extend(writer);
        Ok(ControlFlow::Continue(()))
    })?;
    // Some stores list a directory whose objects have been deleted.
    writers.retain(|writer| writer.time_ms.max(writer.written_ms) > 0);
    writers.sort_by_key(|writer| std::cmp::Reverse(writer.time_ms));
    Ok(writers)
}

/// Lists a generation's log from position `from` up to the object that reaches `until`.
pub(crate) fn list_log_from(
    archive: &Archive,
    id: &str,
    from: LogPosition,
    until: Until,
) -> Result<Logs, Error> {
    let time_ms = restore_point_ms(until).unwrap_or(u64::MAX);
    let mut logs = Logs::new();
    let mut reached_by = None::<LogName>;
    archive.for_each_log(id, from, &mut |log, bytes| {
        // An object long after the time may come from a wrong clock, so the listing looks for a
        // correction. It always includes both objects of a fork.
        let is_past = |last: LogName| {
            let look_ahead = if last.time_ms - time_ms > CLOCK_JUMP_MS {
                CORRECTION_OBJECTS_MAX
            } else {
                1
            };
            log.number > last.number + look_ahead
        };
        if log.generation != from.generation || reached_by.is_some_and(is_past) {
            return false;
        }
        reached_by = if log.time_ms < time_ms {
            None
        } else {
            reached_by.or(Some(log))
        };
        logs.push((log, bytes));
        true
    })?;
    let mut logs = without_forks(logs);
    logs.retain(|(log, _)| reached_by.is_none_or(|last| log.number <= last.number));
    Ok(logs)
}

/// Where two runs have continued one log, keeps the objects of the run that got further, and
/// removes the other run's objects from the fork on.
pub(crate) fn without_forks(mut logs: Logs) -> Logs {
    while let Some((first, second)) = first_fork(&logs) {
        let abandoned = if end_of_run(&logs, first.run) > end_of_run(&logs, second.run) {
            second
        } else {
            first
        };
        let is_abandoned =
            |log: &LogName| log.run == abandoned.run && log.position() >= abandoned.position();
        logs.retain(|(log, _)| !is_abandoned(log));
    }
    logs
}

/// Finds the first two objects that have the same position.
fn first_fork(logs: &Logs) -> Option<(LogName, LogName)> {
    logs.windows(2).find_map(|pair| match pair {
        [(first, _), (second, _)] if first.position() == second.position() => {
            Some((*first, *second))
        }
        _ => None,
    })
}

/// Returns the position and size of the last object that a run wrote. If a restarted server repeats
/// a position, its object has at least the batches of the earlier one.
fn end_of_run(logs: &Logs, run: u64) -> Option<(LogPosition, u64)> {
    logs.iter()
        .filter(|(log, _)| log.run == run)
        .map(|(log, bytes)| (log.position(), *bytes))
        .max()
}

/// Returns the restore point in milliseconds since 1970, if it is a time.
pub(crate) fn restore_point_ms(until: Until) -> Option<u64> {
    if let Until::Time(seconds) = until {
        return Some(u64::from(seconds) * 1000);
    }
    None
}

/// The time of the last state of a base with its log.
pub(crate) fn end_time_ms(base: &BaseName, logs: &Logs) -> u64 {
    match logs.last() {
        Some((log, _)) if is_set_back(logs, base) => log.time_ms,
        Some((log, _)) => log.time_ms.max(base.time_ms),
        None => base.time_ms,
    }
}

impl Writer {
    fn read(archive: &Archive, id: &str) -> Result<Self, Error> {
        let bases = archive.list_bases(id, None)?;
        let from = bases.last().map(BaseName::log_start).unwrap_or_default();
        let mut logs = Logs::new();
        let mut written_ms = 0;
        let mut last = None;
        archive.for_each_log(id, from, &mut |log, bytes| {
            written_ms = log.time_ms;
            last = Some(log);
            if log.generation == from.generation {
                logs.push((log, bytes));
            }
            true
        })?;

        let logs = without_forks(logs);
        let mut tail = Tail::Whole;
        // A refusal ends the search, because servers and standbys keep reading a refused writer.
        let is_damage = |error: &Error| matches!(error, Error::Damaged { .. });
        let mut state = match last_state(archive, id, &bases, &logs, &mut tail, is_damage) {
            Err(error) if error.is_object_inaccessible() => Err(error),
            // The store has failed. The writer cannot be skipped, because it may be the member with
            // the newest data.
            Err(error @ (Error::Store(_) | Error::Other(_))) => return Err(error),
            state => state,
        };
        if let Ok(state) = &mut state {
            if let Some(last) = last.filter(|last| last.generation != from.generation) {
                tail = Tail::read_without_base(archive, id, &last)?;
            }
            tail.count_writes(state);
        }
        let mut unfinished = None;
        let time_ms = match (bases.last(), last) {
            (Some(base), _) => end_time_ms(base, &logs),
            (None, Some(last)) => match archive.get_log(id, &last, &mut Vec::new()) {
                Ok(entry) if !entry.has_base => {
                    unfinished = Some(entry.state);
                    0
                }
                Err(error) if error.is_object_inaccessible() => {
                    state = Err(error);
                    written_ms
                }
                Err(error @ (Error::Store(_) | Error::Other(_))) => return Err(error),
                // The writer's manifests are lost. The writer still gets a nonzero time, so that a
                // restore reports the loss instead of choosing an older backup.
                Ok(_) | Err(_) => written_ms,
            },
            (None, None) => 0,
        };
        Ok(Self {
            id: id.to_owned(),
            time_ms,
            written_ms,
            state: state.map(|state| State { time_ms, ..state }),
            bases,
            unfinished,
            tail,
            last_log: last,
        })
    }

    /// Updates the state and the times, but not always the bases. It takes one request if the writer
    /// has stopped.
    pub(crate) fn refresh(&mut self, archive: &Archive) -> Result<(), Error> {
        let start = self.bases.last().map(BaseName::log_start);
        let from = self
            .last_log
            .map(|log| log.position())
            .or(start)
            .unwrap_or_default();
        let mut last = None;
        archive.for_each_log(&self.id, from, &mut |log, _| {
            last = Some(log);
            true
        })?;
        let is_continued =
            start.is_some_and(|start| last.is_none_or(|log| log.generation == start.generation));
        if is_continued && last == self.last_log && !self.is_refused() {
            return Ok(());
        }
        if is_continued
            && let Some(log) = last
            && let Ok(entry) = archive.get_log(&self.id, &log, &mut Vec::new())
        {
            self.state = Ok(entry.state);
            self.time_ms = log.time_ms;
            self.written_ms = log.time_ms;
            self.tail = Tail::Whole;
            self.last_log = last;
        } else {
            *self = Self::read(archive, &self.id)?;
        }
        Ok(())
    }

    /// Gives a cluster member whose manifests are lost the state of its last log object. It then
    /// counts as a damaged part of its cluster's history, and not as an unknown history.
    pub(crate) fn identify_member(&mut self, archive: &Archive) -> Result<(), Error> {
        if let Some(log) = &self.last_log
            && self.state.is_err()
            && !self.is_refused()
            && self.has_uploaded_base()
        {
            match archive.get_log(&self.id, log, &mut Vec::new()) {
                Ok(entry) if entry.state.cluster.is_some() => self.state = Ok(entry.state),
                Ok(_) | Err(Error::Damaged { .. } | Error::Unreadable(_)) => {}
                Err(error) if error.is_object_inaccessible() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Gives a writer whose last state is unknown an earlier one, for a restore that does not need
    /// its end.
    pub(crate) fn use_earlier_state(&mut self, archive: &Archive) -> Result<(), Error> {
        let start = self.bases.last().map_or(LOG_START, BaseName::log_start);
        let logs = list_log_from(archive, &self.id, start, Until::End)?;
        let mut tail = Tail::Whole;
        let is_damage = Error::is_object_unusable;
        let mut state =
            match last_state(archive, &self.id, &self.bases, &logs, &mut tail, is_damage) {
                Err(error) if is_damage(&error) || matches!(error, Error::Unreadable(_)) => {
                    return Ok(());
                }
                state => state?,
            };
        tail.count_writes(&mut state);
        state.time_ms = self.time_ms;
        if self.bases.is_empty() {
            if state.continues.is_none() {
                return Ok(());
            }
            self.unfinished = Some(state.clone());
        }
        self.state = Ok(state);
        self.tail = tail;
        Ok(())
    }

    /// Whether the writer is encrypted. `archive` must have no key.
    pub(crate) fn needs_key(&self, archive: &Archive) -> Result<bool, Error> {
        match (&self.state, self.bases.last(), &self.last_log) {
            (Ok(_), ..) | (_, None, None) => Ok(false),
            (_, Some(base), _) => archive.is_object_encrypted(&base.key(&self.id)),
            (_, None, Some(log)) => match archive.get_log(&self.id, log, &mut Vec::new()) {
                Ok(_) | Err(Error::Damaged { .. }) => Ok(false),
                Err(Error::Unreadable(_)) => Ok(true),
                Err(error) => Err(error),
            },
        }
    }

    /// Whether the writer has a base that cannot be read, although it is not known to be damaged.
    pub(crate) fn has_other_key_or_format(&self) -> bool {
        !self.bases.is_empty()
            && (self.is_refused() || matches!(self.state, Err(Error::Unreadable(_))))
    }

    /// Returns the run that wrote the newest log object, or else the newest base.
    pub(crate) fn last_run(&self) -> Option<u64> {
        let base_run = self.bases.last().map(|base| base.run);
        self.last_log.map(|log| log.run).or(base_run)
    }

    /// Returns the position after the newest log object.
    pub(crate) fn log_end(&self) -> LogPosition {
        let start = self.bases.last().map(BaseName::log_start);
        let end = self.last_log.map(|log| log.position().next());
        end.or(start).unwrap_or_default()
    }

    /// Returns the newest state that can be read, whether or not it can be restored.
    pub(crate) fn newest_state(&self) -> Option<&State> {
        if let Tail::WithoutBase(state) = &self.tail {
            return Some(state);
        }
        self.state.as_ref().ok().or(self.unfinished.as_ref())
    }

    /// Whether the writer belongs to this cluster, and has not uploaded its first base.
    pub(crate) fn is_unfinished_member_of(&self, cluster: &str) -> bool {
        let own = self
            .unfinished
            .as_ref()
            .and_then(|state| state.cluster.as_ref());
        own.is_some_and(|own| own.id == cluster)
    }

    /// Whether the writer's newest objects are damaged or inaccessible.
    pub(crate) fn has_unknown_end(&self) -> bool {
        matches!(self.tail, Tail::Damaged(_)) || self.is_refused()
    }

    /// Whether the writer has unknown records that a backup which ends at `time_ms` may lack.
    pub(crate) fn has_unknown_records_after(&self, time_ms: u64) -> bool {
        matches!(self.tail, Tail::Damaged(_)) && self.written_ms > time_ms
    }

    /// Whether the store has refused the writer's state. That can end without a new object.
    pub(crate) fn is_refused(&self) -> bool {
        self.state
            .as_ref()
            .is_err_and(Error::is_object_inaccessible)
    }

    pub(crate) fn has_uploaded_base(&self) -> bool {
        self.time_ms > 0
    }

    pub(crate) fn cluster(&self) -> Option<&ClusterState> {
        self.state.as_ref().ok()?.cluster.as_ref()
    }

    /// Returns the ID of the writer's cluster, or the writer's ID for a single server.
    pub(crate) fn source_id(&self) -> &str {
        self.cluster().map_or(&self.id, |cluster| &cluster.id)
    }

    /// Returns a description such as `backup 3f2a… of menzil@host, until 2026-12-31T09:59:00Z`.
    pub(crate) fn description(&self) -> String {
        let state = self.state.as_ref().ok();
        let node = state.map(|state| format!(" of {}", state.node.replace(char::is_control, " ")));
        let cluster = self
            .cluster()
            .map(|cluster| format!(" in cluster {}", cluster.id));
        let end = self
            .has_uploaded_base()
            .then(|| format!(", until {}", format_time(self.time_ms)));
        let details: String = [node, cluster, end].into_iter().flatten().collect();
        format!("backup {}{details}", self.id)
    }

    /// The bases from which `until` may be reached, of which the last is the best.
    pub(crate) fn candidate_bases(
        &self,
        archive: &Archive,
        until: Until,
    ) -> Result<&[BaseName], Error> {
        let count = match until {
            Until::End => self.bases.len(),
            Until::Time(seconds) => self.count_bases_until(archive, u64::from(seconds) * 1000)?,
            Until::Position(position) | Until::Before(position) => {
                let count = self.count_bases_before(archive, position.shard.0, position.index)?;
                // The first base is always a candidate, because it may contain the record itself.
                count.max(1)
            }
        };
        Ok(self.bases.get(..count).unwrap_or_default())
    }

    /// Counts the bases up to the one that is closest before a time. After a clock has jumped, the
    /// times of the bases are not in order.
    fn count_bases_until(&self, archive: &Archive, time_ms: u64) -> Result<usize, Error> {
        let earlier = self
            .bases
            .iter()
            .zip(1..)
            .filter(|(base, _)| base.time_ms < time_ms);
        let (mut closest_ms, mut count) = earlier
            .map(|(base, count)| (base.time_ms, count))
            .max()
            .unwrap_or_default();
        let following_times = self
            .bases
            .iter()
            .skip(1)
            .map(|base| base.time_ms)
            .chain([self.written_ms]);
        for (index, (base, following_ms)) in self
            .bases
            .iter()
            .zip(following_times)
            .enumerate()
            .skip(count)
        {
            // The clock went back after this base, so its log may have earlier times.
            if following_ms + CLOCK_JUMP_MS < base.time_ms {
                let logs = list_log_from(archive, &self.id, base.log_start(), Until::End)?;
                if let Some((log, _)) = logs
                    .iter()
                    .find(|(log, _)| (closest_ms..time_ms).contains(&log.time_ms))
                    && is_set_back(&logs, base)
                {
                    closest_ms = log.time_ms;
                    count = index + 1;
                }
            }
        }
        Ok(count)
    }

    /// Counts the bases that end before the journal record with this shard number and index.
    fn count_bases_before(
        &self,
        archive: &Archive,
        shard: u32,
        index: u64,
    ) -> Result<usize, Error> {
        let mut failure = None;
        let ends_before = |base: &BaseName| match archive.get_manifest(&self.id, base) {
            Ok(manifest) => manifest.state.ends_before(shard, index),
            // The search continues among the earlier bases, which can replace a damaged one.
            Err(error) if error.is_object_unusable() => false,
            Err(error) => {
                failure.get_or_insert(error);
                false
            }
        };
        let count = self.bases.partition_point(ends_before);

        failure.map_or(Ok(count), Err)
    }
}

/// Whether the clock went back during a base's log. A log that only lags also has early times.
fn is_set_back(logs: &Logs, base: &BaseName) -> bool {
    let goes_back = |pair: &[(LogName, u64)]| matches!(pair, [(first, _), (second, _)] if second.time_ms + CLOCK_JUMP_MS < first.time_ms);
    logs.windows(2).any(goes_back) || base.time_ms > system_ms() + CLOCK_JUMP_MS
}

/// Whether a base with its log reaches a time, to within the second that times are given in.
pub(crate) fn covers_time(base: &BaseName, logs: &Logs, until: Until) -> bool {
    restore_point_ms(until)
        .is_none_or(|time| time <= end_time_ms(base, logs).next_multiple_of(1000))
}

/// Reads the state of the newest undamaged log object, or else of the newest undamaged base. Sets
/// `tail` if newer objects are damaged. `is_damage` decides which errors count as damage.
pub(crate) fn last_state(
    archive: &Archive,
    id: &str,
    bases: &[BaseName],
    logs: &Logs,
    tail: &mut Tail,
    is_damage: fn(&Error) -> bool,
) -> Result<State, Error> {
    let log_states = logs
        .iter()
        .rev()
        .take(DAMAGED_OBJECTS_MAX)
        .map(|(log, _)| Ok(archive.get_log(id, log, &mut Vec::new())?.state));
    let base_states = bases
        .iter()
        .rev()
        .take(DAMAGED_OBJECTS_MAX)
        .map(|base| Ok(archive.get_manifest(id, base)?.state));
    let mut first_error = None;
    for state in log_states.chain(base_states) {
        match state {
            Err(error) if is_damage(&error) => first_error = first_error.or(Some(error)),
            state => {
                // A base has no records that its log does not also get.
                if let Some(error) = first_error
                    && !logs.is_empty()
                {
                    *tail = Tail::Damaged(error);
                }
                return state;
            }
        }
    }
    Err(first_error.unwrap_or_else(|| Error::Unreadable(format!("{id}/base/ has no manifest"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_fork_only_the_run_that_got_further_counts() {
        let log = |(number, time_ms, run)| {
            let name = LogName {
                generation: 1,
                number,
                time_ms,
                run,
            };
            (name, 1)
        };
        let all = [
            (0, 1, 7),
            (1, 2, 7),
            (1, 3, 8),
            (2, 4, 7),
            (2, 9, 8),
            (3, 5, 7),
        ];
        let kept = [(0, 1, 7), (1, 2, 7), (2, 4, 7), (3, 5, 7)];
        assert_eq!(without_forks(all.map(log).to_vec()), kept.map(log));
    }
}

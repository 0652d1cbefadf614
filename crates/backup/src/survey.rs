//! Finds the writers in a store, and the objects that lead to a restore point.
//!
//! A *writer* is the backup of one data directory. It has *bases*, which are full copies described
//! by a *manifest*, and a *log* of later changes. A *generation* is a part of the log without a
//! gap. A *run* is one server process, and a *fork* is a position at which two runs have both
//! written a log object.

use std::ops::ControlFlow;

use menzil_journal::backup::Until;

use crate::archive::Archive;
use crate::error::Error;
use crate::format::{ClusterState, State, format_time};
use crate::names::{BaseName, LogName, LogPosition};
use crate::parallel;

/// The maximum number of damaged objects that are tried in the search for a writer's last state.
const DAMAGED_OBJECTS_MAX: usize = 16;
const SURVEY_THREADS: usize = 8;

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
}

/// Reads the writers with these IDs from the store, and returns them newest first.
pub(crate) fn read_writers(archive: &Archive, ids: &[String]) -> Result<Vec<Writer>, Error> {
    let mut writers = Vec::new();
    let read = |id: &String, _: &mut Vec<u8>| Writer::read(archive, id);
    parallel::map_ordered(ids, SURVEY_THREADS, read, |_, writer| {
        writers.push(writer);
        Ok(ControlFlow::Continue(()))
    })?;
    // Some stores list a directory whose objects have been deleted.
    writers.retain(|writer| writer.time_ms.max(writer.written_ms) > 0);
    writers.sort_by_key(|writer| std::cmp::Reverse(writer.time_ms));
    Ok(writers)
}

/// Lists a generation's log from position `from` up to the first object that reaches `until`.
pub(crate) fn list_log_from(
    archive: &Archive,
    id: &str,
    from: LogPosition,
    until: Until,
) -> Result<Logs, Error> {
    let mut logs = Logs::new();
    archive.for_each_log(id, from, &mut |log, bytes| {
        // The listing ends only when the object number increases. If the last position is a fork,
        // `without_forks` needs both of its objects to choose between them.
        let is_reached = |(last, _): &(LogName, u64)| {
            last.number < log.number
                && restore_point_ms(until).is_some_and(|time| last.time_ms >= time)
        };
        let is_wanted = log.generation == from.generation && !logs.last().is_some_and(is_reached);
        if is_wanted {
            logs.push((log, bytes));
        }
        is_wanted
    })?;
    Ok(without_forks(logs))
}

/// Where two runs have continued one log, keeps the objects of the run that wrote last, and removes
/// the other run's objects from the fork on.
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

/// Returns the time and number of the last object that a run wrote.
fn end_of_run(logs: &Logs, run: u64) -> Option<(u64, u64)> {
    logs.iter()
        .filter(|(log, _)| log.run == run)
        .map(|(log, _)| (log.time_ms, log.number))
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
    logs.last()
        .map_or(base.time_ms, |(log, _)| log.time_ms.max(base.time_ms))
}

impl Writer {
    fn read(archive: &Archive, id: &str) -> Result<Self, Error> {
        let bases = archive.list_bases(id, None)?;
        let from = bases.last().map(BaseName::log_start).unwrap_or_default();
        let mut logs = Logs::new();
        let mut written_ms = 0;
        let mut last = None;
        archive.for_each_log(id, from, &mut |log, bytes| {
            written_ms = log.time_ms.max(written_ms);
            last = Some(log);
            if log.generation == from.generation {
                logs.push((log, bytes));
            }
            true
        })?;

        let logs = without_forks(logs);
        let state = match last_state(archive, id, &bases, &logs) {
            // The store has failed. The writer cannot be skipped, because it may be the member with
            // the newest data.
            Err(error @ Error::Other(_)) => return Err(error),
            state => state,
        };
        let time_ms = match (bases.last(), last) {
            (Some(base), _) => end_time_ms(base, &logs),
            (None, Some(last)) => match archive.get_log(id, &last, &mut Vec::new()) {
                Ok(entry) if !entry.has_base => 0,
                Err(error @ Error::Other(_)) => return Err(error),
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
            state,
            bases,
        })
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
            Until::Time(_) => {
                let is_earlier = |base: &&BaseName| Some(base.time_ms) < restore_point_ms(until);
                self.bases.iter().take_while(is_earlier).count()
            }
            Until::Position(position) | Until::Before(position) => {
                let count = self.count_bases_before(archive, position.shard.0, position.index)?;
                // The first base is always a candidate, because it may contain the record itself.
                count.max(1)
            }
        };
        Ok(self.bases.get(..count).unwrap_or_default())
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
            Err(error) => {
                failure = Some(error);
                false
            }
        };
        let count = self.bases.partition_point(ends_before);

        if let Some(error @ (Error::Other(_) | Error::Unreadable(_))) = failure {
            return Err(error);
        }
        Ok(count)
    }

    /// Returns the writer's cluster state at `until`, and whether the backup reaches that time. The
    /// state includes the replicas that were added or removed around that time. Returns `None` if
    /// the backup begins later.
    pub(crate) fn cluster_at(
        &self,
        archive: &Archive,
        until: Until,
    ) -> Result<Option<(ClusterState, bool)>, Error> {
        if until == Until::End {
            return Ok(self.cluster().map(|cluster| (cluster.clone(), true)));
        }
        let bases = self.candidate_bases(archive, until)?;
        let Some(base) = bases.last() else {
            return Ok(None);
        };
        let mut logs = list_log_from(archive, &self.id, base.log_start(), until)?;
        let is_reached = covers_time(base, &logs, until);
        let after = last_state(archive, &self.id, bases, &logs)?.cluster;
        logs.retain(|(log, _)| Some(log.time_ms) < restore_point_ms(until));
        let before = last_state(archive, &self.id, bases, &logs)?.cluster;
        let (Some(mut state), Some(after)) = (before, after) else {
            return Ok(None);
        };
        state.merge(after);
        Ok(Some((state, is_reached)))
    }
}

/// Whether a base with its log reaches a time, to within the second that times are given in.
pub(crate) fn covers_time(base: &BaseName, logs: &Logs, until: Until) -> bool {
    restore_point_ms(until)
        .is_none_or(|time| time <= end_time_ms(base, logs).next_multiple_of(1000))
}

/// Reads the state of the newest undamaged log object, or else of the newest undamaged base.
fn last_state(
    archive: &Archive,
    id: &str,
    bases: &[BaseName],
    logs: &Logs,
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
            Err(error @ Error::Damaged { .. }) => first_error = first_error.or(Some(error)),
            state => return state,
        }
    }
    Err(first_error.unwrap_or_else(|| Error::Unreadable(format!("{id}/base/ has no manifest"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_fork_only_the_run_that_wrote_last_counts() {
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
        let kept = [(0, 1, 7), (1, 3, 8), (2, 9, 8)];
        assert_eq!(without_forks(all.map(log).to_vec()), kept.map(log));
    }
}

//! The backup of one data directory, as its listing and its newest objects describe it.

use menzil_journal::backup::Until;

use super::last_state;
use super::logs::{Logs, end_time_ms, list_log_from, without_forks};
use crate::archive::Archive;
use crate::error::Error;
use crate::format::{ClusterState, State, format_time};
use crate::names::{BaseName, LOG_START, LogName, LogPosition};
use crate::tail::Tail;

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

impl Writer {
    pub(super) fn read(archive: &Archive, id: &str) -> Result<Self, Error> {
        let bases = archive.list_bases(id, None)?;
        let from = bases.last().map_or_default(BaseName::log_start);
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
            && self
                .bases
                .last()
                .is_some_and(|base| base.time_ms <= log.time_ms)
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

    /// Whether the newest base has batches that the log has not reached.
    pub(crate) fn has_base_ahead(&self) -> bool {
        self.state.as_ref().is_ok_and(State::is_ahead_of_log)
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
}

//! Copies a collection's alerts to another node or to a backup, page by page while they change.
//!
//! A receiver that has an earlier revision of the source gets the runs that have changed. Any other
//! receiver gets all runs, and each page replaces a range of ids.

use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::run::Run;
use super::state::{AlertState, AlertVersion, NO_EPOCH};
use super::table::alerts_lost;
use super::uptime::Uptime;
use crate::Error;
use crate::series::Series;
use crate::series::state::State;
use crate::sink::pool::READ_TIMEOUT;

const PAGE_RUNS: usize = 2000;

/// Where a transfer of alerts continues.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct AlertPosition {
    receiver: AlertVersion,
    /// From the second page on: the source's version at the first page, and the revision after
    /// which changes are sent.
    began: Option<(AlertVersion, u64)>,
    after_id: u64,
}

/// A part of a transfer of alerts.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AlertPage {
    /// The page has the runs that changed after this revision.
    since: u64,
    after_id: u64,
    runs: Vec<Run>,
    /// In the last page, the receiver's new state.
    state: Option<AlertState>,
}

impl AlertPosition {
    /// Returns the start of a transfer to a copy of this version.
    pub fn start(receiver: AlertVersion) -> Self {
        Self {
            receiver,
            ..Self::default()
        }
    }
}

impl AlertPage {
    /// Removes what the documents after `last_id` have caused, as far as the runs show it.
    pub(in crate::series) fn rewind(&mut self, last_id: i64) {
        for run in &mut self.runs {
            let span = run.span;
            let known = [span.first, span.peak, span.last]
                .map(|one| Some(one).filter(|one| one.id <= last_id));
            let mut known = known.into_iter().flatten();
            let Some(first) = known.next() else {
                // The row remains as a placeholder, which no query or evaluation reads.
                run.span.end = Some(span.last);
                run.definition = 0;
                run.is_excursion = false;
                run.raised = 0;
                run.resolved = 0;
                continue;
            };
            run.span.first = first;
            run.span.last = known.next_back().unwrap_or(first);
            if span.peak.id > last_id {
                run.span.peak = first;
            }
            if run.span != span {
                run.span.stop = None;
            }
            run.span.step = span.step.filter(|step| {
                step.iter()
                    .all(|one| one.id <= last_id && !one.supersedes(run.span.last))
            });
            run.is_approximate |= run.span != span;
            if span.end.is_some_and(|end| end.id > last_id) {
                run.span.end = None;
                run.resolved = 0;
            }
        }
        if let Some(state) = &mut self.state {
            state.checked_id = state.checked_id.min(last_id.cast_unsigned());
            state.epoch = NO_EPOCH;
            state.origin = None;
            state.uptime = Uptime::default();
        }
    }
}

impl Series<'_> {
    /// Reads a page, and returns it with the position of the next. Returns `None` if the collection
    /// has never had alerts.
    pub fn read_alert_page(
        self,
        position: AlertPosition,
    ) -> Result<Option<(AlertPage, Option<AlertPosition>)>, Error> {
        self.read(Instant::now() + READ_TIMEOUT, |tables| {
            let Some(source) = tables.state()?.and_then(|state| state.details.alerts) else {
                return Ok(None);
            };
            let (version, since) = position
                .began
                .unwrap_or_else(|| (source.version(), source.common_revision(position.receiver)));
            let after_id = position.after_id;
            // The unary plus keeps SQLite from using the index of that column.
            let (id, revision) = if since == 0 {
                ("id", "+revision")
            } else {
                ("+id", "revision")
            };
            let condition = format!(
                "{revision} > {since} AND {id} > {after_id} ORDER BY {id} LIMIT {PAGE_RUNS}"
            );
            let runs = tables.read_runs(&condition, None)?;

            let next = runs.get(PAGE_RUNS - 1).map(|last| AlertPosition {
                began: Some((version, since)),
                after_id: last.id,
                ..position
            });
            let state = AlertState {
                checked_id: version.checked_id,
                epoch: version.epoch,
                copied_revision: Some(version.complete),
                received_id: 0,
                ..source
            };
            let page = AlertPage {
                since,
                after_id,
                runs,
                state: next.is_none().then_some(state),
            };
            Ok(Some((page, next)))
        })
    }

    /// Stores one page. Call it with the pages of a transfer in order.
    pub fn write_alert_page(self, page: &AlertPage) -> Result<State, Error> {
        self.write_even_if_full(|tables, _| {
            let before = tables.state_or_create()?;
            let mut alerts = tables.alerts_or_create(&before)?;
            let complete = alerts.version().complete;
            // The receiver's file can have been replaced since the transfer began.
            if complete < page.since || ![0, alerts.received_id].contains(&page.after_id) {
                return Err(alerts_lost());
            }
            let last_id = match (&page.state, page.runs.last()) {
                (None, Some(last)) => last.id,
                _ => i64::MAX.cast_unsigned(),
            };
            if page.since == 0 {
                tables.delete_runs(&format!("id > {} AND id <= {last_id}", page.after_id))?;
                alerts.epoch = NO_EPOCH;
                alerts.origin = None;
            }
            tables.save_runs(&page.runs)?;

            if let Some(new) = &page.state {
                let added_runs = alerts.added_runs;
                alerts = new.clone();
                tables.trim_runs(&mut alerts, added_runs)?;
            } else {
                alerts.copied_revision = Some(complete);
                alerts.received_id = last_id;
                for run in &page.runs {
                    alerts.revision = alerts.revision.max(run.revision);
                    alerts.last_change = alerts.last_change.max(run.raised).max(run.resolved);
                }
            }
            let mut state = before.clone();
            state.details.alerts = Some(alerts);
            tables.save_if_changed(&before, state)
        })
    }
}

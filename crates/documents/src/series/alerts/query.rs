//! Reads a collection's excursions, and the feed of their starts and ends.

use std::ops::Not;
use std::time::Instant;

use serde::Serialize;

use super::definition::{Condition, Definition};
use super::run::Run;
use super::table::{NO_END, alerts_lost, sql_list};
use crate::Error;
use crate::series::{Series, tables};
use crate::sink::pool::READ_TIMEOUT;

/// A time in which a device's readings were out of range, or in which it was silent.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Excursion {
    /// Identifies the excursion within its collection.
    pub id: i64,
    /// The name of the alert.
    pub alert: String,
    /// The topic of the device's series.
    pub topic: String,
    /// The field, unless a whole device was silent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// The upper limit, if it was exceeded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub above: Option<f64>,
    /// The lower limit, if it was exceeded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub below: Option<f64>,
    /// The limit on a silence, if it was exceeded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub silent_seconds: Option<u64>,
    /// The device time of the first reading out of range, or the last arrival before a silence.
    pub start: i64,
    /// The device time of the next reading in range, or the arrival that ended a silence.
    pub end: Option<i64>,
    /// The reading that was furthest out of range.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peak: Option<f64>,
    /// Whether the documents around a late reading were unavailable, or the clock was wrong.
    #[serde(skip_serializing_if = "Not::not")]
    pub approximate: bool,
    /// Whether its alert or series was changed or deleted, or late readings made it too short.
    #[serde(skip_serializing_if = "Not::not")]
    pub withdrawn: bool,
}

/// The start or the end of an excursion.
#[derive(Clone, Debug)]
pub struct Change {
    /// The position in the feed.
    pub position: u64,
    /// Whether this is the start.
    pub is_firing: bool,
    /// The excursion as it is now, so even that of a start can have ended.
    pub excursion: Excursion,
}

/// A part of the feed.
#[derive(Clone, Debug)]
pub struct Changes {
    /// The changes, in order.
    pub changes: Vec<Change>,
    /// The position after which the next part begins.
    pub position: u64,
}

/// Selects the excursions that overlap a range of time.
pub struct Selection<'a> {
    /// Only those of this field, and the silences of whole devices.
    pub field: Option<&'a str>,
    /// Whether a topic is selected.
    pub has_topic: &'a (dyn Fn(&str) -> bool + Sync),
    /// The start of the range.
    pub from: Option<i64>,
    /// The end of the range, which is not included.
    pub to: Option<i64>,
    /// The most excursions to return.
    pub limit: usize,
}

impl Selection<'_> {
    /// Selects the excursions that have not ended.
    pub fn active(limit: usize) -> Self {
        Self {
            field: None,
            has_topic: &|_| true,
            from: Some(NO_END),
            to: None,
            limit,
        }
    }
}

impl From<Run> for Excursion {
    fn from(run: Run) -> Self {
        let (above, below, silent_seconds) = match run.condition {
            Condition::Above(limit) => (Some(limit), None, None),
            Condition::Below(limit) => (None, Some(limit), None),
            Condition::SilentSeconds(seconds) => (None, None, Some(seconds)),
        };
        let (start, end) = run.span.reported_times();
        let has_step = run.span.step.is_some() || run.span.end.is_some_and(|own| own.time != end);
        Self {
            id: run.id.cast_signed(),
            end: (!run.is_firing()).then_some(end),
            alert: run.alert,
            topic: run.topic,
            field: run.field,
            above,
            below,
            silent_seconds,
            start,
            peak: silent_seconds.is_none().then_some(run.span.peak.value),
            approximate: run.is_approximate || has_step,
            withdrawn: run.definition == 0 || !run.is_excursion,
        }
    }
}

impl Series<'_> {
    /// Returns the selected excursions, the latest start first.
    pub fn excursions(self, selection: &Selection<'_>) -> Result<Vec<Excursion>, Error> {
        self.read(Instant::now() + READ_TIMEOUT, |tables| {
            if tables.state()?.is_none_or(|state| state.alerts().is_none()) {
                return Ok(Vec::new());
            }
            let select = format!(
                "SELECT start_time, id, topic, field FROM {} WHERE is_excursion = 1 \
                 AND end_time >= {} AND start_time < {}",
                tables.alerts_table(),
                selection.from.unwrap_or(0),
                selection.to.unwrap_or(i64::MAX)
            );
            let mut found = Vec::new();
            tables.db.select(&select, None, &mut |row| {
                let field = row.text(3)?;
                let has_field = field.is_empty() || selection.field.is_none_or(|own| own == field);
                if has_field && (selection.has_topic)(row.text(2)?) {
                    found.push((row.integer(0)?, row.integer(1)?));
                }
                Ok(())
            })?;
            found.sort_unstable();

            // The id 0 matches no run, and keeps the list from being empty.
            let ids = found.iter().rev().take(selection.limit).map(|(_, id)| *id);
            let condition = format!(
                "id IN ({}) ORDER BY start_time DESC, id DESC",
                sql_list(ids.chain([0]))
            );
            let runs = tables.read_runs(&condition, None)?;
            Ok(runs.into_iter().map(Excursion::from).collect())
        })
    }

    /// Returns at most `limit` changes that follow a position of the feed.
    pub fn alert_changes(self, after: u64, limit: usize) -> Result<Changes, Error> {
        // Unlike a read, this transaction does not compete with queries for a connection.
        self.write_even_if_full(|tables, _| {
            let state = tables.existing_state()?;
            let mut position = state
                .alerts()
                .ok_or_else(alerts_lost)?
                .last_change
                .max(after);
            let mut changes = Vec::new();
            for (column, is_firing) in [("raised", true), ("resolved", false)] {
                let condition = format!(
                    "revision > {after} AND {column} > {after} ORDER BY {column} LIMIT {limit}"
                );
                let runs = tables.read_runs(&condition, None)?;
                changes.extend(runs.into_iter().map(|run| Change {
                    position: if is_firing { run.raised } else { run.resolved },
                    is_firing,
                    excursion: run.into(),
                }));
            }
            changes.sort_by_key(|change| change.position);
            if changes.len() >= limit {
                changes.truncate(limit);
                position = changes.last().map_or(after, |change| change.position);
            }
            Ok(Changes { changes, position })
        })
    }

    /// Returns the definitions that select no series, and the time at which the oldest document
    /// arrived.
    pub fn unmatched_alerts(self) -> Result<(Vec<Definition>, i64), Error> {
        let mut definitions = Vec::new();
        let mut oldest_arrival = i64::MAX;
        self.change_alerts(|tables, alerts, _| {
            oldest_arrival = tables::first_id(tables)? / 1000;
            definitions = alerts.definitions().cloned().collect();
            let select = format!("SELECT topic, field FROM {}", tables.series);
            tables.db.select(&select, None, &mut |row| {
                let topic = row.text(0)?;
                let field = row.text(1)?;
                definitions.retain(|own| !(own.selects_field(field) && own.selects_topic(topic)));
                Ok(())
            })?;
            // An earlier series remains after the rules have excluded its field.
            definitions.retain(|own| !own.is_field_excluded());
            definitions.extend(
                alerts
                    .definitions()
                    .filter(|own| own.is_field_excluded())
                    .cloned(),
            );
            Ok(())
        })?;
        Ok((definitions, oldest_arrival))
    }
}

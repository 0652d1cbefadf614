//! Starts and ends the silences of devices, by the arrival times of their series.

use std::collections::{BTreeSet, HashMap, HashSet};

use serde::{Deserialize, Serialize};

use super::run::{Run, Span};
use super::state::AlertState;
use crate::Error;
use crate::series::Series;
use crate::series::arrivals::{Arrival, ID_AHEAD_MS_MAX};
use crate::series::summary::Reading;
use crate::series::tables::Tables;
use crate::sink::transaction::Record;

/// An arrival that is further in the future was recorded with another clock.
const CLOCK_TOLERANCE_MS: i64 = 10 * ID_AHEAD_MS_MAX;

/// A time in which the broker accepted readings, all of which the series now include.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coverage {
    /// The start, in milliseconds since 1970.
    pub from: i64,
    /// The end.
    pub to: i64,
}

impl Series<'_> {
    /// Ends the silences of devices that have reported again, and the excursions of deleted series.
    /// If `coverage` has reached the time `due`, also starts the silences that are due by its end.
    ///
    /// Returns the new state, and the earliest time at which another silence can be due.
    pub fn review_alerts(
        self,
        coverage: Coverage,
        due: i64,
        now: i64,
    ) -> Result<(AlertState, i64), Error> {
        let mut next_due = due;
        let alerts = self.change_alerts(|tables, alerts, rows_max| {
            let revision = alerts.revision;
            let added_runs = alerts.added_runs;
            alerts.uptime.record(coverage, &alerts.definitions);
            let mut runs = tables.open_runs()?;
            end_runs(tables, alerts, &mut runs, coverage.to)?;
            if coverage.to >= due {
                let (started, due) =
                    start_silences(tables, alerts, &runs, coverage, now, rows_max)?;
                runs.extend(started);
                next_due = due;
            }
            tables.save_changes(runs, alerts, revision)?;
            tables.trim_runs(alerts, added_runs)
        })?;
        Ok((alerts, next_due))
    }
}

pub(super) fn end_runs(
    tables: &mut Tables<'_>,
    alerts: &mut AlertState,
    runs: &mut [Run],
    now: i64,
) -> Result<(), Error> {
    if runs.is_empty() {
        return Ok(());
    }
    let topics: BTreeSet<_> = runs.iter().map(|run| run.topic.as_str()).collect();
    let select = select_arrivals(tables)? + " WHERE topic";
    let mut arrivals: HashMap<String, Vec<(String, Arrival)>> = HashMap::new();
    tables
        .db
        .select(&select, Some(&Vec::from_iter(topics)), &mut |row| {
            let fields = arrivals.entry(row.text(0)?.to_owned()).or_default();
            fields.push((row.text(1)?.to_owned(), arrival_from_row(row)?));
            Ok(())
        })?;

    for run in runs {
        let fields = arrivals.get(&run.topic).into_iter().flatten();
        let last = fields
            .filter(|(field, _)| run.field.as_ref().is_none_or(|own| own == field))
            .map(|(_, arrival)| *arrival)
            .max();
        let Some(last) = last else {
            run.withdraw(now, alerts);
            continue;
        };
        if !alerts.applies(run.definition, &run.topic) {
            run.withdraw(now, alerts);
        } else if run.condition.silence_ms().is_some() && last.id > run.span.first.id {
            let time = last.time.max(run.span.first.time);
            run.end_with(to_reading(Arrival { time, ..last }), alerts);
        }
    }
    Ok(())
}

/// Returns at most `rows_max` new silences, and the time at which the next one can be due.
fn start_silences(
    tables: &mut Tables<'_>,
    alerts: &mut AlertState,
    runs: &[Run],
    coverage: Coverage,
    now: i64,
    rows_max: u64,
) -> Result<(Vec<Run>, i64), Error> {
    let firing: HashSet<_> = runs
        .iter()
        .filter(|run| run.is_firing())
        .map(|run| (run.definition, run.topic.as_str()))
        .collect();
    let mut started = Vec::new();
    let mut next_due = i64::MAX;
    for (number, definition) in alerts.definitions.clone() {
        let Some(length) = definition.condition.silence_ms() else {
            continue;
        };
        // This covers the devices that are new or silent now.
        next_due = next_due.min(coverage.to + length);
        let earliest_due = alerts.uptime.earliest_due(number, length);
        for (topic, mut last) in last_arrivals(tables, |topic, field| {
            definition.selects_field(field) && definition.selects_topic(topic)
        })? {
            if firing.contains(&(number, topic.as_str())) {
                continue;
            }
            if last.time > now + CLOCK_TOLERANCE_MS {
                // The clock has been set back since, which takes a restart or a new leader.
                last.time = coverage.from;
            }
            let span = Span::new(to_reading(last));
            let due = earliest_due.max(span.first.time + length);
            if due > coverage.to || started.len() as u64 >= rows_max {
                next_due = next_due.min(due);
                continue;
            }
            let mut run = Run::new(number, &definition, &topic, span, alerts);
            run.update(span, true, alerts);
            started.push(run);
        }
    }
    Ok((started, next_due))
}

/// Returns the arrival of each topic's last document that has a reading of a selected series.
fn last_arrivals(
    tables: &mut Tables<'_>,
    is_selected: impl Fn(&str, &str) -> bool,
) -> Result<HashMap<String, Arrival>, Error> {
    let select = select_arrivals(tables)?;
    let mut arrivals: HashMap<String, Arrival> = HashMap::new();
    tables.db.select(&select, None, &mut |row| {
        let topic = row.text(0)?;
        if is_selected(topic, row.text(1)?) {
            let last = arrivals.entry(topic.to_owned()).or_default();
            *last = arrival_from_row(row)?.max(*last);
        }
        Ok(())
    })?;
    Ok(arrivals)
}

fn select_arrivals(tables: &mut Tables<'_>) -> Result<String, Error> {
    let id = tables.arrival_id_sql()?;
    let time = tables.arrival_time_sql()?;
    Ok(format!(
        "SELECT topic, field, {id}, {time} FROM {} AS own",
        tables.series
    ))
}

fn arrival_from_row(row: &dyn Record) -> Result<Arrival, Error> {
    Ok(Arrival {
        id: row.integer(2)?,
        time: row.integer(3)?,
    })
}

pub(super) fn to_reading(Arrival { id, time }: Arrival) -> Reading {
    Reading {
        value: 0.0,
        time,
        id,
    }
}

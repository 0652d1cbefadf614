//! Starts and ends the silences of devices, by the arrival times of their series.
//!
//! The silence of another rule's device, or of a device's old name, is stored as a run that is no
//! excursion, because the documents that show its rule or its new name can expire.

use std::collections::{BTreeSet, HashMap, HashSet};

use serde::{Deserialize, Serialize};

use super::definition::Definition;
use super::renaming::Outcome;
use super::run::Run;
use super::span::Span;
use super::state::AlertState;
use super::succession::renamed_topics;
use super::table::sql_list;
use super::uncounted::RecentArrivals;
use crate::Error;
use crate::series::Series;
use crate::series::arrivals::{Arrival, ID_AHEAD_MS_MAX};
use crate::series::summary::Reading;
use crate::series::tables::Tables;
use crate::sink::transaction::Record;

/// An arrival that is further in the future was recorded with another clock.
const CLOCK_TOLERANCE_MS: i64 = 10 * ID_AHEAD_MS_MAX;

/// The number of documents whose origin one statement reads.
pub(super) const DOCUMENTS_PER_SELECT: usize = 4096;

/// A time in which the broker accepted readings, all of which are now stored.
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
    /// If some documents are not counted yet, `recent` must reach to the last of them.
    ///
    /// Returns the new state, and the earliest time at which another silence can be due.
    pub fn review_alerts(
        self,
        coverage: Coverage,
        recent: Option<&RecentArrivals>,
        due: i64,
        now: i64,
    ) -> Result<(AlertState, i64), Error> {
        let mut next_due = due;
        let alerts = self.change_alerts(|tables, alerts, rows_max| {
            let revision = alerts.revision;
            let added_runs = alerts.added_runs;
            alerts.uptime.record(coverage, &alerts.definitions);
            let mut runs = tables.open_runs()?;
            end_runs(tables, alerts, &mut runs, recent, coverage.to)?;
            if coverage.to >= due && recent.is_none_or(|recent| !recent.has_overflowed) {
                let (started, due) =
                    start_silences(tables, alerts, &runs, recent, coverage, now, rows_max)?;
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
    runs: &mut Vec<Run>,
    recent: Option<&RecentArrivals>,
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

    for run in &mut *runs {
        let uncounted = recent.and_then(|recent| recent.topics.get(&run.topic));
        let fields = arrivals
            .get(&run.topic)
            .into_iter()
            .chain(uncounted)
            .flatten();
        let last = fields
            .filter(|(field, _)| run.field.as_ref().is_none_or(|own| own == field))
            .map(|(_, arrival)| *arrival)
            .max();
        let Some(last) = last else {
            // Uncounted documents may yet create the series.
            if recent.is_none() {
                run.withdraw(now, alerts);
            }
            continue;
        };
        if !alerts.applies(run) {
            run.withdraw(now, alerts);
        } else if run.condition.silence_ms().is_some() && last.id > run.span.first.id {
            let time = last.time.max(run.span.first.time);
            run.end_with(to_reading(Arrival { time, ..last }), alerts);
        }
    }
    withdraw_renamed(tables, alerts, runs, recent, now)
}

fn withdraw_renamed(
    tables: &mut Tables<'_>,
    alerts: &mut AlertState,
    runs: &mut Vec<Run>,
    recent: Option<&RecentArrivals>,
    now: i64,
) -> Result<(), Error> {
    for (number, definition) in alerts.definitions.clone() {
        let is_silence = |run: &Run| {
            run.definition == number && run.is_firing() && run.condition.silence_ms().is_some()
        };
        let devices = runs
            .iter()
            .filter(|run| is_silence(run))
            .map(|run| (run.topic.as_str(), run.span.first.id));
        let topics = renamed_topics(tables, alerts, &definition, recent, devices)?;
        let mut renamed = Vec::new();
        for run in runs
            .iter_mut()
            .filter(|run| is_silence(run) && topics.contains(&run.topic))
        {
            renamed
                .push(Run::new(number, &definition, &run.topic, run.span, alerts).into_renamed());
            run.withdraw(now, alerts);
        }
        runs.extend(renamed);

        // Only its document shows whether an old name is a device or a topic that is not selected.
        let mut doubtful: Vec<_> = runs
            .iter_mut()
            .filter(|run| {
                is_silence(run)
                    && !definition.selects_topic(&run.topic)
                    && alerts.outcome(&definition, &run.topic, run.span.first.id)
                        == Outcome::Changed
            })
            .collect();
        let ids: Vec<_> = doubtful.iter().map(|run| run.span.first.id).collect();
        let foreign = documents_of_other_rules(tables, &definition, &ids)?;
        doubtful.retain(|run| foreign.contains(&run.span.first.id));
        for run in doubtful {
            run.withdraw(now, alerts);
        }
    }
    Ok(())
}

/// Returns at most `rows_max` new silences, and the time at which the next one can be due.
fn start_silences(
    tables: &mut Tables<'_>,
    alerts: &mut AlertState,
    runs: &[Run],
    recent: Option<&RecentArrivals>,
    coverage: Coverage,
    now: i64,
    rows_max: u64,
) -> Result<(Vec<Run>, i64), Error> {
    let known: HashSet<_> = runs
        .iter()
        .filter(|run| run.span.end.is_none())
        .map(|run| (run.definition, run.topic.as_str()))
        .collect();
    let counted_id = tables.existing_state()?.counted_id;
    // Any device may have reported in the documents between the counted and the recent ones.
    let unread_id = recent
        .map(|recent| recent.after_id)
        .filter(|id| *id > counted_id)
        .unwrap_or(0);
    let mut started = Vec::new();
    let mut next_due = i64::MAX;
    for (number, definition) in alerts.definitions.clone() {
        let Some(length) = definition.condition.silence_ms() else {
            continue;
        };
        // This covers the devices that are new or silent now.
        next_due = next_due.min(coverage.to + length);
        let mut silent = Vec::new();
        let mut devices = last_arrivals(tables, recent, |topic, field| {
            definition.selects_field(field) && !known.contains(&(number, topic))
        })?;
        devices.retain(|topic, arrivals| {
            outcome(alerts, &definition, topic, arrivals) != Outcome::Unselected
        });
        let last_ids = devices
            .iter()
            .filter_map(|(topic, arrivals)| Some((topic.as_str(), arrivals.iter().max()?.id)));
        let renamed = renamed_topics(tables, alerts, &definition, recent, last_ids)?;
        for (topic, arrivals) in devices {
            let mut last = arrivals.iter().copied().max().unwrap_or_default();
            let is_full = (started.len() + silent.len()) as u64 >= rows_max;
            if renamed.contains(&topic) {
                if is_full {
                    next_due = next_due.min(coverage.to);
                } else {
                    let span = Span::new(to_reading(last));
                    started
                        .push(Run::new(number, &definition, &topic, span, alerts).into_renamed());
                }
                continue;
            }
            last = last.max(Arrival::from_id(unread_id.cast_signed()));
            if last.time > now + CLOCK_TOLERANCE_MS {
                // The clock has been set back since, which takes a restart or a new leader.
                last.time = coverage.from;
            }
            let span = Span::new(to_reading(last));
            let due = alerts.uptime.due(number, length, span.first.time);
            if due > coverage.to || is_full {
                next_due = next_due.min(due);
                continue;
            }
            silent.push((
                Run::new(number, &definition, &topic, span, alerts),
                arrivals,
            ));
        }

        let is_exact =
            definition.other_exchanges.is_empty() && definition.filter == definition.message_filter;
        let ids: Vec<_> = silent
            .iter()
            .filter(|(run, _)| !is_exact || !definition.selects_topic(&run.topic))
            .flat_map(|(_, arrivals)| arrivals)
            .map(|arrival| arrival.id)
            .collect();
        let foreign = documents_of_other_rules(tables, &definition, &ids)?;
        for (mut run, arrivals) in silent {
            let is_own = arrivals
                .iter()
                .any(|arrival| !foreign.contains(&arrival.id))
                || outcome(alerts, &definition, &run.topic, &arrivals) == Outcome::Respelled;
            run.update(run.span, is_own, alerts);
            started.push(run);
        }
    }
    Ok((started, next_due))
}

fn outcome(
    alerts: &AlertState,
    definition: &Definition,
    topic: &str,
    arrivals: &[Arrival],
) -> Outcome {
    let last_id = arrivals.iter().max().map_or(0, |last| last.id);
    alerts.outcome(definition, topic, last_id)
}

/// Returns those of the ids whose documents exist and do not belong to the definition's rule.
fn documents_of_other_rules(
    tables: &mut Tables<'_>,
    definition: &Definition,
    ids: &[i64],
) -> Result<HashSet<i64>, Error> {
    let mut foreign = HashSet::new();
    for ids in ids.chunks(DOCUMENTS_PER_SELECT) {
        let select = format!(
            "SELECT id, coalesce(doc ->> '_exchange', '{}'), topic FROM {} WHERE id IN ({})",
            Definition::MQTT_EXCHANGE,
            tables.db.table(tables.name.as_str()),
            sql_list(ids.iter().copied())
        );
        tables.db.select(&select, None, &mut |row| {
            if !definition.selects_message(row.text(1)?, row.text(2)?) {
                foreign.insert(row.integer(0)?);
            }
            Ok(())
        })?;
    }
    Ok(foreign)
}

/// Returns the last arrivals of each topic's selected series.
pub(super) fn last_arrivals(
    tables: &mut Tables<'_>,
    recent: Option<&RecentArrivals>,
    is_selected: impl Fn(&str, &str) -> bool,
) -> Result<HashMap<String, Vec<Arrival>>, Error> {
    let select = select_arrivals(tables)?;
    let mut arrivals: HashMap<String, Vec<Arrival>> = HashMap::new();
    tables.db.select(&select, None, &mut |row| {
        let topic = row.text(0)?;
        if is_selected(topic, row.text(1)?) {
            arrivals
                .entry(topic.to_owned())
                .or_default()
                .push(arrival_from_row(row)?);
        }
        Ok(())
    })?;
    let Some(recent) = recent else {
        return Ok(arrivals);
    };
    for (topic, fields) in &recent.topics {
        for (_, arrival) in fields.iter().filter(|(field, _)| is_selected(topic, field)) {
            arrivals.entry(topic.clone()).or_default().push(*arrival);
        }
    }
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

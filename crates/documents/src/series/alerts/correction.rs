//! Removes deleted readings from the runs.
//!
//! Every copy that deletes the documents marks their runs. The writer corrects those runs when it
//! opens the collection again, because only then are the rollups correct.
//!
//! Invariant: an excursion leaves the history only if its remaining readings could all be read.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet};

use super::neighbours::{self, Lookup, NO_SERIES};
use super::run::Run;
use super::span::Span;
use super::state::AlertState;
use super::table::sql_list;
use crate::Error;
use crate::document::{Row, leaves};
use crate::series::state::State;
use crate::series::summary::Reading;
use crate::series::tables::{self, Tables};
use crate::series::{Series, readings};

/// The runs that share one transaction, and so its limit on searched rows.
const RUNS_PER_TRANSACTION: usize = 128;
/// The next reading is first sought within this time, because a longer search costs more.
const NEAR_MS: i64 = 3 * 3_600_000;

impl Series<'_> {
    /// Corrects all marked runs, and returns the new state.
    pub(super) fn correct_runs(self) -> Result<AlertState, Error> {
        let mut marked = Vec::new();
        self.change_alerts(|tables, _, _| {
            marked = tables.read_runs("details LIKE '%deleted_ids%'", None)?;
            Ok(())
        })?;
        // A run can join the following one, which must have been corrected by then.
        marked.sort_by_key(|run| Reverse(run.span.first.order()));
        for runs in marked.chunks(RUNS_PER_TRANSACTION) {
            let condition = format!(
                "id IN ({})",
                sql_list(runs.iter().map(|run| run.id.cast_signed()))
            );
            self.change_alerts(|tables, alerts, _| {
                let state = tables.existing_state()?;
                let mut runs = tables.read_runs(&condition, None)?;
                runs.retain(|run| !run.deleted_ids.is_empty());
                let unended = tables.remove_deleted_readings(&state, alerts, &runs)?;
                tables.continue_runs(&state, alerts, unended)
            })?;
        }
        self.change_alerts(|_, alerts, _| {
            alerts.has_marked_runs = false;
            Ok(())
        })
    }
}

impl Tables<'_> {
    /// Marks the runs that have a reading of these deleted documents.
    pub(in crate::series) fn mark_runs(
        &mut self,
        state: &mut State,
        deleted: &[Row],
    ) -> Result<(), Error> {
        if state.alerts().is_none() {
            return Ok(());
        }
        let mut alerts = self.alerts_or_create(state)?;
        let ids: HashSet<_> = deleted.iter().map(|row| row.id.cast_signed()).collect();
        let topics: BTreeSet<_> = deleted
            .iter()
            .map(|row| readings::topic(row, state))
            .collect();
        let topics: Vec<&str> = topics.iter().map(|topic| &**topic).collect();
        let earliest = deleted.iter().map(|row| earliest_time(row, state)).min();
        let condition = format!("end_time >= {} AND topic", earliest.unwrap_or(0));
        let mut runs = self.read_runs(&condition, Some(&topics))?;
        runs.retain_mut(|run| {
            let own: Vec<_> = match run.clock {
                Some(clock) => clock.latest.into_iter().collect(),
                None => run.span.readings().collect(),
            };
            let count = run.deleted_ids.len();
            let own_ids = own.iter().map(|reading| reading.id);
            run.deleted_ids
                .extend(own_ids.filter(|id| ids.contains(id)));
            run.deleted_ids.len() > count && run.condition.silence_ms().is_none()
        });
        alerts.has_marked_runs |= !runs.is_empty();
        state.details.alerts = Some(alerts);
        self.save_runs(&runs)
    }

    /// Computes the spans of marked runs from their remaining readings. Returns those of the runs
    /// that have lost their end.
    fn remove_deleted_readings(
        &mut self,
        state: &State,
        alerts: &mut AlertState,
        marked: &[Run],
    ) -> Result<Vec<Run>, Error> {
        let mut lookups = self.lookups(marked)?;
        for (run, lookup) in marked.iter().zip(&mut lookups) {
            if run.follows_device_time()
                && run
                    .span
                    .readings_out_of_range()
                    .any(|own| run.has_lost(own))
            {
                lookup.want_span(&run.span, &run.deleted_ids);
                if let Some(end) = run.span.end {
                    lookup.want_all(end.time, end.time);
                }
            }
        }
        neighbours::read(self, state, &mut lookups)?;

        let revision = alerts.revision;
        let mut runs = Vec::new();
        let mut unended = Vec::new();
        for (mut run, lookup) in marked.iter().cloned().zip(lookups) {
            if let Some(clock) = &mut run.clock {
                clock.latest = None;
            } else if run
                .span
                .readings_out_of_range()
                .any(|own| run.has_lost(own))
            {
                shorten(&mut run, lookup, alerts);
            }
            let has_lost_end = run.span.end.is_some_and(|end| run.has_lost(end));
            run.deleted_ids.clear();
            run.revision = alerts.next_revision();
            if has_lost_end
                && run.follows_device_time()
                && alerts.definition(run.definition).is_some()
            {
                unended.push(run.clone());
            }
            runs.push(run);
        }
        self.save_changes(runs, alerts, revision)?;
        Ok(unended)
    }

    /// Continues the runs whose end has been deleted, up to the next reading that is in range.
    fn continue_runs(
        &mut self,
        state: &State,
        alerts: &mut AlertState,
        mut unended: Vec<Run>,
    ) -> Result<(), Error> {
        unended.sort_by_key(|run| Reverse(run.span.first.order()));
        let Some(earliest) = unended.last().map(|run| run.span.first.time) else {
            return Ok(());
        };
        let mut successors = self.find_successors(state, &unended)?;
        self.find_successors_by_arrival(state, &unended, &mut successors)?;
        let latest = successors
            .iter()
            .filter_map(|own| Some(own.reading?.time))
            .max();
        let topics: BTreeSet<_> = unended.iter().map(|run| run.topic.as_str()).collect();
        let condition = format!(
            "end_time >= {earliest} AND start_time <= {} AND topic",
            latest.unwrap_or(earliest)
        );
        let mut by_start: HashMap<_, _> = self
            .read_runs(&condition, Some(&Vec::from_iter(topics)))?
            .into_iter()
            .filter(Run::follows_device_time)
            .map(|run| (start_key(&run), run))
            .collect();

        let revision = alerts.revision;
        let mut runs = Vec::new();
        for (mut run, mut successor) in unended.into_iter().zip(successors) {
            // The first documents of the next run can have expired.
            if successor.lacks_documents
                && let Some(start) = run.next_start_among(by_start.values())
            {
                successor.reading = successor.reading.map(|found| {
                    if found.supersedes(start) {
                        start
                    } else {
                        found
                    }
                });
            }
            match successor.reading {
                // If documents are missing, two runs are joined in doubt, so that no excursion is missed.
                _ if successor.is_uncertain && !successor.lacks_documents => {}
                Some(next) if run.condition.is_out_of_range(next.value) => {
                    if let Some(following) = by_start.remove(&(run.definition, next.id)) {
                        by_start.remove(&start_key(&run));
                        let joined = join(&run, following, alerts);
                        run.cancel(alerts);
                        runs.push(run);
                        run = joined;
                    }
                }
                end => run.update(Span { end, ..run.span }, run.is_excursion, alerts),
            }
            if successor.is_uncertain {
                run.is_approximate = true;
                run.revision = alerts.next_revision();
            }
            by_start.insert(start_key(&run), run);
        }
        runs.extend(by_start.into_values());
        self.save_changes(runs, alerts, revision)
    }

    /// Returns the reading that follows each run.
    fn find_successors(&mut self, state: &State, runs: &[Run]) -> Result<Vec<Successor>, Error> {
        let mut successors = vec![Successor::default(); runs.len()];
        let first_kept_id = tables::first_id(self)?;
        for distance_ms in [NEAR_MS, i64::MAX] {
            let mut lookups = self.lookups(runs)?;
            for ((run, lookup), found) in runs.iter().zip(&mut lookups).zip(&successors) {
                if !found.is_final {
                    let end = run.span.end.unwrap_or(run.span.last).time;
                    lookup.want_all(run.span.last.time, end);
                    lookup.want_successor(end, end.saturating_add(distance_ms));
                }
            }
            neighbours::read(self, state, &mut lookups)?;
            for ((run, lookup), found) in runs.iter().zip(lookups).zip(&mut successors) {
                if !found.is_final {
                    *found = Successor::among(lookup, run, distance_ms);
                    found.lacks_documents |= run.span.last.id < first_kept_id;
                }
            }
        }
        Ok(successors)
    }

    /// After a rebuild with other times, the rollups no longer lead to a run's readings. The next run is
    /// then its successor if no reading has arrived between them.
    fn find_successors_by_arrival(
        &mut self,
        state: &State,
        runs: &[Run],
        successors: &mut [Successor],
    ) -> Result<(), Error> {
        let uncertain: Vec<_> = runs
            .iter()
            .zip(successors)
            .filter(|(_, successor)| successor.is_uncertain)
            .collect();
        let Some(earliest) = uncertain.iter().map(|(run, _)| run.span.last.time).min() else {
            return Ok(());
        };
        let topics: BTreeSet<_> = uncertain
            .iter()
            .map(|(run, _)| run.topic.as_str())
            .collect();
        let condition = format!("start_time >= {earliest} AND topic");
        let later = self.read_runs(&condition, Some(&Vec::from_iter(topics)))?;

        let mut candidates = Vec::new();
        let mut pairs = Vec::new();
        for (run, successor) in uncertain {
            if let Some(next) = run.next_start_among(&later) {
                let field = run.field.as_deref().unwrap_or_default();
                pairs.push((
                    Lookup::new(&run.topic, field, NO_SERIES),
                    [run.span.last, next],
                ));
                candidates.push((successor, next));
            }
        }
        let results = neighbours::are_consecutive(self, state, pairs)?;
        for ((successor, next), is_consecutive) in candidates.into_iter().zip(results) {
            // If readings are late, one can lie between the runs without having arrived between them.
            let is_separated = successor.reading.is_some_and(|found| {
                next.supersedes(found) && (successor.has_same_times || found.id > next.id)
            });
            if is_consecutive && !is_separated {
                successor.reading = Some(next);
                successor.is_uncertain = false;
            }
        }
        Ok(())
    }

    /// Returns a lookup in the series of each run.
    fn lookups<'a>(&mut self, runs: &'a [Run]) -> Result<Vec<Lookup<'a>>, Error> {
        let field = |run: &'a Run| run.field.as_deref().unwrap_or_default();
        let names: Vec<_> = runs
            .iter()
            .map(|run| (run.topic.as_str(), field(run)))
            .collect();
        let lookups = runs
            .iter()
            .zip(self.find_series(&names)?)
            .map(|(run, number)| Lookup::new(&run.topic, field(run), number.unwrap_or(NO_SERIES)));
        Ok(lookups.collect())
    }
}

/// The result of a search for the reading that follows a run.
#[derive(Clone, Copy, Default)]
struct Successor {
    reading: Option<Reading>,
    /// Whether an earlier reading may have been missed.
    is_uncertain: bool,
    /// Whether that is because documents could not be read.
    lacks_documents: bool,
    /// Whether the run's last reading was found with its time, which a rebuild can change.
    has_same_times: bool,
    /// Whether a longer search would not change the result.
    is_final: bool,
}

impl Successor {
    fn among(lookup: Lookup<'_>, run: &Run, distance_ms: i64) -> Self {
        let end = run.span.end.unwrap_or(run.span.last);
        let has_same_times = lookup.has_found(run.span.last);
        let is_uncertain = lookup.is_incomplete || !has_same_times;
        let lacks_documents = lookup.is_incomplete;
        // A rollup of which some documents have expired still ends with a deleted reading.
        let is_deleted = |own: &Reading| own.id >= end.id && lookup.missing_ids.contains(&own.id);
        let reading = lookup
            .neighbours
            .into_iter()
            .filter(|own| own.supersedes(run.span.last) && !is_deleted(own))
            .min_by_key(|own| own.order());
        // The neighbours always include the series' latest reading, however far it is.
        let is_near = reading.is_none_or(|next| next.time.saturating_sub(end.time) <= distance_ms);
        Self {
            reading,
            is_uncertain,
            lacks_documents,
            has_same_times,
            is_final: is_near || is_uncertain,
        }
    }
}

impl Run {
    fn has_lost(&self, reading: Reading) -> bool {
        self.deleted_ids.contains(&reading.id)
    }

    /// Returns the first reading of the next run of the same alert and device.
    fn next_start_among<'a>(&self, runs: impl IntoIterator<Item = &'a Self>) -> Option<Reading> {
        runs.into_iter()
            .filter(|other| other.definition == self.definition && other.topic == self.topic)
            .filter(|other| other.follows_device_time())
            .map(|other| other.span.first)
            .filter(|first| first.supersedes(self.span.last))
            .min_by_key(|first| first.order())
    }

    /// Whether the run consists of consecutive readings of its series.
    fn follows_device_time(&self) -> bool {
        self.clock.is_none() && self.upload.is_none() && !self.is_streak
    }
}

/// Returns the earliest time that a run can have for a document. A streak has the time of arrival, and
/// a run from before a rebuild has the stored time.
fn earliest_time(row: &Row, state: &State) -> i64 {
    let mut time = readings::visit(row, state, &mut String::new(), &mut |_, _| {});
    leaves::for_each_leaf(&row.doc, &mut String::new(), &mut |path, leaf| {
        if path == "_time"
            && let Some(stored) = leaf.to_time_ms()
        {
            time = time.min(stored);
        }
    });
    time.min(row.id.cast_signed() / 1000)
}

/// Removes the deleted readings from a run's span.
fn shorten(run: &mut Run, lookup: Lookup<'_>, alerts: &mut AlertState) {
    // A rebuild can have moved the rollups that lead to its readings.
    let is_missing = |own: Reading| !run.has_lost(own) && !lookup.has_found(own);
    let has_one_reading = run.span.first == run.span.last && !run.is_approximate;
    let is_incomplete = run.follows_device_time()
        && !has_one_reading
        && (lookup.is_incomplete || run.span.readings().any(is_missing));
    let is_exact = run.follows_device_time() && !is_incomplete;
    run.is_approximate |= is_incomplete || alerts.definition(run.definition).is_none();
    match remaining_span(run, lookup.neighbours) {
        Some(span) => {
            let is_excursion = match alerts.definition(run.definition) {
                Some(own) if is_exact => {
                    span.lasts(own.for_seconds) || run.lasts_by_arrival(&span, own.for_seconds)
                }
                Some(_) | None => run.is_excursion,
            };
            run.update(span, is_excursion, alerts);
        }
        None if is_incomplete => {}
        None => run.cancel(alerts),
    }
}

fn remaining_span(run: &Run, mut readings: Vec<Reading>) -> Option<Span> {
    let Span {
        first, last, end, ..
    } = run.span;
    readings.extend(run.span.readings());
    readings.retain(|reading| {
        (first.order()..=last.order()).contains(&reading.order())
            && run.condition.is_out_of_range(reading.value)
            && !run.has_lost(*reading)
    });
    readings.sort_by_key(|reading| reading.order());
    let span = Span::find_all(&readings, run.condition, |reading| {
        run.span.omits_successor_of(reading)
    })
    .pop()?;
    Some(Span { end, ..span })
}

/// Identifies a run by its definition and the document of its first reading.
fn start_key(run: &Run) -> (u64, i64) {
    (run.definition, run.span.first.id)
}

/// Extends a run back to the start of the one before it.
fn join(earlier: &Run, mut later: Run, alerts: &mut AlertState) -> Run {
    let mut readings: Vec<_> = earlier
        .span
        .readings_out_of_range()
        .chain(later.span.readings())
        .collect();
    readings.sort_by_key(|reading| reading.order());
    let omits_successor = |reading: Reading| {
        let run = if reading.supersedes(earlier.span.last) {
            &later
        } else {
            earlier
        };
        run.span.omits_successor_of(reading)
    };
    if let Some(span) = Span::find_all(&readings, later.condition, omits_successor).pop() {
        let is_excursion = earlier.is_excursion
            || later.is_excursion
            || alerts
                .definition(later.definition)
                .is_some_and(|own| span.lasts(own.for_seconds));
        later.is_approximate |= earlier.is_approximate;
        later.update(span, is_excursion, alerts);
    }
    later
}

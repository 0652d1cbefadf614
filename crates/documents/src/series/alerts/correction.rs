//! Removes deleted readings from the runs.
//!
//! Every copy that deletes the documents marks their runs. The writer corrects those runs when it
//! opens the collection again, because only then are the rollups correct.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet};

use super::neighbours::{self, Lookup, NO_SERIES};
use super::run::Run;
use super::span::Span;
use super::state::AlertState;
use crate::Error;
use crate::document::Row;
use crate::series::readings;
use crate::series::state::State;
use crate::series::summary::Reading;
use crate::series::tables::Tables;

impl Tables<'_> {
    /// Marks the runs whose spans have a reading of these deleted documents.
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
        let time = |row| readings::visit(row, state, &mut String::new(), &mut |_, _| {});
        let times: BTreeSet<_> = deleted.iter().map(time).collect();
        let condition = format!(
            "end_time >= {} AND start_time <= {} AND topic",
            times.first().unwrap_or(&0),
            times.last().unwrap_or(&0)
        );
        let mut runs = self.read_runs(&condition, Some(&topics))?;
        runs.retain_mut(|run| {
            let own = run.span.readings().map(|reading| reading.id);
            run.deleted_ids.extend(own.filter(|id| ids.contains(id)));
            !run.deleted_ids.is_empty()
                && run.condition.silence_ms().is_none()
                && run.clock.is_none()
                && !run.is_streak
        });
        alerts.has_marked_runs |= !runs.is_empty();
        state.details.alerts = Some(alerts);
        self.save_runs(&runs)
    }

    /// Computes the spans of the marked runs from their remaining readings.
    pub(super) fn correct_runs(
        &mut self,
        state: &State,
        alerts: &mut AlertState,
    ) -> Result<(), Error> {
        if !std::mem::take(&mut alerts.has_marked_runs) {
            return Ok(());
        }
        let mut marked = self.read_runs("details LIKE '%deleted_ids%'", None)?;
        marked.retain(|run| !run.deleted_ids.is_empty());
        let mut lookups = self.lookups(&marked)?;
        for (run, lookup) in marked.iter().zip(&mut lookups) {
            lookup.want_all(run.span.first.time, run.span.last.time);
        }
        neighbours::read(self, state, &mut lookups)?;

        let revision = alerts.revision;
        let mut runs = Vec::new();
        let mut unended = Vec::new();
        for (mut run, lookup) in marked.iter().cloned().zip(lookups) {
            if let Some(span) = remaining_span(&run, lookup.neighbours) {
                let definition = alerts
                    .definitions
                    .iter()
                    .find(|(number, _)| *number == run.definition);
                let is_excursion = definition.map_or(run.is_excursion, |(_, own)| {
                    span.lasts(own.for_seconds) || run.lasts_by_arrival(&span, own.for_seconds)
                });
                run.is_approximate |= lookup.is_incomplete;
                run.update(span, is_excursion, alerts);
            } else {
                run.cancel(alerts);
            }
            let has_lost_end = run
                .span
                .end
                .is_some_and(|end| run.deleted_ids.contains(&end.id));
            run.deleted_ids.clear();
            run.revision = alerts.next_revision();
            if has_lost_end && !run.is_approximate && alerts.definition(run.definition).is_some() {
                unended.push(run.clone());
            }
            runs.push(run);
        }
        self.save_changes(runs, alerts, revision)?;
        self.continue_runs(state, alerts, unended)
    }

    /// Continues the runs whose end has been deleted, up to the next reading that is in range.
    fn continue_runs(
        &mut self,
        state: &State,
        alerts: &mut AlertState,
        mut unended: Vec<Run>,
    ) -> Result<(), Error> {
        let Some(earliest) = unended.iter().map(|run| run.span.first.time).min() else {
            return Ok(());
        };
        // A run joins the following one, which must have been continued by then.
        unended.sort_by_key(|run| Reverse(run.span.first.order()));
        let mut lookups = self.lookups(&unended)?;
        for (run, lookup) in unended.iter().zip(&mut lookups) {
            let end = run.span.end.unwrap_or(run.span.last);
            lookup.want_all(end.time, end.time);
            lookup.want_successor(end.time, i64::MAX);
        }
        neighbours::read(self, state, &mut lookups)?;

        let topics: BTreeSet<_> = unended.iter().map(|run| run.topic.as_str()).collect();
        let condition = format!("end_time >= {earliest} AND topic");
        let mut by_start: HashMap<_, _> = self
            .read_runs(&condition, Some(&Vec::from_iter(topics)))?
            .into_iter()
            .filter(|run| run.clock.is_none() && run.upload.is_none() && !run.is_streak)
            .map(|run| (start_key(&run), run))
            .collect();
        let revision = alerts.revision;
        let mut runs = Vec::new();
        for (mut run, lookup) in unended.iter().cloned().zip(lookups) {
            let later = lookup
                .neighbours
                .into_iter()
                .filter(|own| own.supersedes(run.span.last));
            match later.min_by_key(|reading| reading.order()) {
                _ if lookup.is_incomplete => {
                    run.is_approximate = true;
                    run.revision = alerts.next_revision();
                }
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
            by_start.insert(start_key(&run), run);
        }
        runs.extend(by_start.into_values());
        self.save_changes(runs, alerts, revision)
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

fn remaining_span(run: &Run, mut readings: Vec<Reading>) -> Option<Span> {
    let Span {
        first, last, end, ..
    } = run.span;
    readings.extend(run.span.readings());
    readings.retain(|reading| {
        (first.order()..=last.order()).contains(&reading.order())
            && run.condition.is_out_of_range(reading.value)
            && !run.deleted_ids.contains(&reading.id)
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
        later.update(span, is_excursion, alerts);
    }
    later
}

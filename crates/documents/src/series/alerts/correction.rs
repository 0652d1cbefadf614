//! Removes deleted readings from the runs.
//!
//! Every copy that deletes the documents marks their runs. The writer corrects those runs when it
//! opens the collection again, because only then are the rollups correct.

use std::collections::{BTreeSet, HashSet};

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
            let own = run.span.readings_out_of_range().map(|reading| reading.id);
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
        neighbours::read(self, state, &mut lookups)?;

        let revision = alerts.revision;
        let mut runs = Vec::new();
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
            run.deleted_ids.clear();
            run.revision = alerts.next_revision();
            runs.push(run);
        }
        self.save_changes(runs, alerts, revision)
    }

    /// Returns a lookup of all readings of each run.
    fn lookups<'a>(&mut self, runs: &'a [Run]) -> Result<Vec<Lookup<'a>>, Error> {
        let field = |run: &'a Run| run.field.as_deref().unwrap_or_default();
        let names: Vec<_> = runs
            .iter()
            .map(|run| (run.topic.as_str(), field(run)))
            .collect();
        let lookups = runs
            .iter()
            .zip(self.find_series(&names)?)
            .map(|(run, number)| {
                let mut lookup = Lookup::new(&run.topic, field(run), number.unwrap_or(NO_SERIES));
                lookup.want_all(run.span.first.time, run.span.last.time);
                lookup
            });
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

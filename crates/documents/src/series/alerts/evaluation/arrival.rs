//! Evaluates the readings of a series whose clock is wrong, in the order of their arrival.

use super::Check;
use crate::series::alerts::clock::{Backlog, Clock, UPLOAD_MS};
use crate::series::alerts::run::Run;
use crate::series::alerts::span::Span;
use crate::series::alerts::state::AlertState;
use crate::series::alerts::table::NO_END;
use crate::series::summary::Reading;

impl Check<'_> {
    /// Updates the clock's state, and evaluates the readings if the clock is wrong. Returns the rows
    /// that may have changed.
    pub(super) fn check_clock(
        &mut self,
        stored_latest: Option<Reading>,
        alerts: &mut AlertState,
    ) -> Vec<Run> {
        let row = self.take_clock();
        let mut readings = self.series.readings.clone();
        readings.sort_by_key(|reading| reading.id);
        let Some(&newest) = readings.last() else {
            return Vec::new();
        };
        let was_irregular = self.clock.is_irregular();
        self.observe(&readings, newest, stored_latest);

        let mut runs = Vec::new();
        if self.clock.is_wrong {
            if let Some(backlog) = self.clock.backlog.take().filter(Backlog::is_slow)
                && let Some(row) = &row
            {
                self.detach(backlog, row.span.last.id, alerts);
            }
            readings.retain(|reading| reading.id >= self.clock.first_id);
            self.clock.first_id = self.clock.first_id.max(newest.id + 1);
            self.clock.record_wrong_times(&readings);
            // Within one upload, even a wrong clock gives the order.
            for upload in readings.chunk_by_mut(|a, b| (b.id - a.id) / 1000 < UPLOAD_MS) {
                upload.sort_by_key(|reading| reading.time);
            }
            runs = self.follow(&readings, alerts);
        }
        if was_irregular || self.clock.is_irregular() {
            runs.push(self.clock_row(row, newest, alerts));
        }
        // Earlier runs can overlap those that were evaluated by arrival.
        self.runs.retain(|run| {
            run.span.end.is_none_or(|end| {
                end.id >= self.clock.first_id || run.span.last.id >= self.clock.first_id
            })
        });
        runs
    }

    /// Takes the clock's state out of the stored runs, and returns its row.
    fn take_clock(&mut self) -> Option<Run> {
        let first_id = self
            .runs
            .iter()
            .filter_map(|run| Some(run.clock?.first_id))
            .max()?;
        let row = self
            .runs
            .extract_if(.., |run| run.clock.is_some())
            .max_by_key(|run| run.revision)?;
        self.clock = row.clock.filter(Clock::is_irregular).unwrap_or_default();
        self.clock.first_id = first_id;
        self.clock.mixed_at = row.clock?.mixed_at;
        Some(row)
    }

    /// The row's end decides which readings find it. While the clock is irregular, all must, and
    /// afterwards those that can find an earlier run.
    fn clock_row(&self, stored: Option<Run>, newest: Reading, alerts: &mut AlertState) -> Run {
        let time = if self.clock.is_irregular() {
            NO_END - 1
        } else {
            self.runs
                .iter()
                .filter_map(|run| run.span.end)
                .fold(newest.time, |time, end| time.max(end.time))
        };
        let span = Span {
            end: Some(Reading { time, ..newest }),
            ..Span::new(newest)
        };
        let mut row = stored.unwrap_or_else(|| self.new_run(span, alerts));
        row.clock = Some(self.clock);
        row.update(span, false, alerts);
        row
    }

    fn new_run(&self, span: Span, alerts: &mut AlertState) -> Run {
        Run::new(
            self.number,
            self.definition,
            self.series.topic,
            span,
            alerts,
        )
    }

    fn observe(&mut self, readings: &[Reading], newest: Reading, stored_latest: Option<Reading>) {
        let is_pending = !self.is_out_of_range(newest)
            && self
                .runs
                .iter()
                .any(|run| run.span.end.is_none() && !run.is_excursion);
        let clock = &mut self.clock;
        // The stored reading lacks repeats, uncounted documents and the times before a rebuild.
        let latest = self
            .runs
            .iter()
            .flat_map(|run| run.span.readings())
            .chain(readings.iter().copied())
            .chain(stored_latest)
            .chain(clock.latest)
            .max_by_key(|reading| reading.order())
            .unwrap_or(newest);
        let lag = |reading: Reading| reading.id / 1000 - reading.time;
        self.added_lag_ms = clock.latest.map(|earlier| lag(latest) - lag(earlier));
        clock.latest = Some(latest);
        if readings.contains(&latest) {
            clock.record_latest(latest, self.definition.for_seconds);
        }
        clock.check_order(readings);
        clock.is_wrong |= newest.follows_clock_step(latest, self.series.arrival);
        if clock.is_wrong {
            return;
        }
        for &reading in readings.iter().filter(|reading| reading.id > latest.id) {
            let arrival = self.series.arrival.min(reading.id / 1000);
            let backlog = clock.backlog.get_or_insert_with(|| {
                let mut starts = self.runs.iter().map(|run| run.span.first);
                Backlog::new(
                    reading,
                    arrival,
                    starts.find(|start| start.supersedes(reading)),
                )
            });
            backlog.add(reading.time, arrival);
        }
        clock.is_wrong = !clock.awaits_current_reading(self.series.arrival, is_pending)
            && clock
                .backlog
                .is_some_and(|backlog| backlog.is_overdue(self.definition.for_seconds));
    }

    /// Corrects the runs that join a supposed backlog, up to `last_id`, to readings from before it.
    fn detach(&mut self, backlog: Backlog, last_id: i64, alerts: &mut AlertState) {
        let has_open_run = self.runs.iter().any(|run| run.span.end.is_none());
        for run in self
            .runs
            .iter_mut()
            .filter(|run| run.span.first.id >= backlog.first_id)
        {
            let mut span = run.span;
            if span.last.id == last_id && span.end.is_some() {
                span.end = has_open_run.then_some(span.last);
                // Readings in range may have arrived between those with one time.
                span.stop = None;
            } else if span.last.id < backlog.first_id
                && let Some(start) = backlog.next_start
                && span.includes(&Span::new(start))
            {
                span.first = start;
                span.peak.time = span.peak.time.max(start.time);
                span.step = span.step.filter(|[before, _]| before.id < backlog.first_id);
            } else {
                continue;
            }
            run.update(span, span.lasts(self.definition.for_seconds), alerts);
        }
    }

    /// Continues, ends and begins runs. Within a run, time advances at least as fast as arrivals.
    fn follow(&mut self, readings: &[Reading], alerts: &mut AlertState) -> Vec<Run> {
        let mut runs = std::mem::take(&mut self.runs);
        runs.sort_by_key(|run| run.span.end.is_none());
        for &reading in readings {
            let is_out_of_range = self.is_out_of_range(reading);
            if is_out_of_range && runs.last().is_none_or(|run| run.span.end.is_some()) {
                runs.push(self.new_run(Span::new(reading), alerts));
            }
            let Some(run) = runs.last_mut().filter(|run| run.span.end.is_none()) else {
                continue;
            };
            let mut span = run.span;
            let time_by_arrival = span.times().0 + (reading.id - span.first.id) / 1000;
            if is_out_of_range && span.first.id > self.clock.latest.map_or(0, |latest| latest.id) {
                // Both times are from the wrong clock, and may belong to a backlog in reverse order.
                span.first.time = span.first.time.min(reading.time);
            }
            let reading = Reading {
                time: reading.time.max(span.last.time).max(time_by_arrival),
                ..reading
            };
            if is_out_of_range {
                span.extend(reading, run.condition, || true);
            } else {
                span.end = Some(reading);
            }
            run.is_approximate = true;
            run.update(
                span,
                run.is_excursion || span.lasts(self.definition.for_seconds),
                alerts,
            );
        }
        runs
    }
}

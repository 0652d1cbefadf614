//! Raises an alert when late readings keep arriving out of range, whatever their times are.
//!
//! A *streak* is a run in the order and with the times of arrival. It begins with a late reading,
//! and ends with the next reading in range, or once another run of its series is firing. Before it
//! fires, it also ends with a reading that is later than all others, unless the clock was set back.
//! It has no effect on the other runs, so the excursions in a backlog remain exact.

use std::collections::HashSet;

use super::{Candidate, Check};
use crate::series::alerts::definition::Definition;
use crate::series::alerts::run::Run;
use crate::series::alerts::span::Span;
use crate::series::alerts::state::AlertState;
use crate::series::summary::Reading;

/// A backlog that arrives faster than this is reported only by its own times.
const STREAK_SECONDS_MIN: u64 = 10;
/// The variation of the network's delay that is not taken for a step of the clock.
const JITTER_MS: i64 = 1000;

/// The evaluation of one series' streaks.
pub(super) struct Streak<'a> {
    series: &'a Candidate<'a>,
    number: u64,
    definition: &'a Definition,
    /// The stored streaks that have not ended. An interrupted transfer can leave more than one.
    open: Vec<Run>,
    /// The readings after this id are late.
    latest_id: i64,
    /// The reading that is later than all others, unless the clock was set back.
    current_id: Option<i64>,
}

impl<'a> Check<'a> {
    /// Takes the streaks out of the stored runs, and returns those that have not ended.
    pub(super) fn take_streaks(&mut self) -> Vec<Run> {
        self.runs
            .extract_if(.., |run| run.is_streak)
            .filter(|run| run.span.end.is_none())
            .collect()
    }

    /// Whether `current` follows late readings that no step back of the clock explains. After such a
    /// step, readings are late for at most the length of the step.
    fn has_kept_time(&self, current: Reading, open: &[Run]) -> bool {
        let late_ms = open
            .first()
            .map_or(0, |run| (current.id - run.span.first.id) / 1000);
        self.added_lag_ms
            .is_some_and(|lag_ms| lag_ms < JITTER_MS.max(late_ms - JITTER_MS))
    }

    /// Call it after the clock has been checked. Returns `None` if there can be no streak.
    pub(super) fn streak(&self, open: Vec<Run>) -> Option<Streak<'a>> {
        let latest = self.clock.backlog.and(self.clock.latest);
        let current = self
            .clock
            .latest
            .filter(|current| self.has_kept_time(*current, &open));
        (latest.is_some() || !open.is_empty()).then(|| Streak {
            series: self.series,
            number: self.number,
            definition: self.definition,
            open,
            latest_id: latest.map_or(i64::MAX, |reading| reading.id),
            current_id: current.map(|reading| reading.id),
        })
    }
}

/// Adds the changed streaks to the other runs of their series.
pub(super) fn apply_all(streaks: Vec<Streak<'_>>, runs: &mut Vec<Run>, alerts: &mut AlertState) {
    if streaks.is_empty() {
        return;
    }
    let firing: HashSet<_> = runs
        .iter()
        .filter(|run| run.is_firing())
        .map(|run| (run.definition, run.topic.as_str()))
        .collect();
    let mut changed = Vec::new();
    for streak in streaks {
        let is_reported = firing.contains(&(streak.number, streak.series.topic));
        changed.extend(streak.apply(is_reported, alerts));
    }
    runs.extend(changed);
}

impl Streak<'_> {
    fn apply(mut self, is_reported: bool, alerts: &mut AlertState) -> Vec<Run> {
        let mut readings = self.series.readings.clone();
        readings.sort_by_key(|reading| reading.id);
        let revision = alerts.revision;
        let mut runs = Vec::new();
        for mut reading in readings {
            reading.time = reading.id / 1000;
            let is_overtaken =
                self.current_id == Some(reading.id) && !self.open.iter().any(Run::is_firing);
            if !is_reported
                && !is_overtaken
                && self.definition.condition.is_out_of_range(reading.value)
            {
                self.extend(reading, alerts);
                continue;
            }
            for mut run in self
                .open
                .extract_if(.., |run| run.span.last.id < reading.id)
            {
                run.end_with(reading, alerts);
                // A short streak that was never stored needs no row.
                if run.is_excursion || run.id <= revision {
                    runs.push(run);
                }
            }
        }
        runs.extend(self.open);
        runs
    }

    fn extend(&mut self, reading: Reading, alerts: &mut AlertState) {
        if self.open.is_empty() && reading.id > self.latest_id {
            let span = Span::new(reading);
            let mut run = Run::new(
                self.number,
                self.definition,
                self.series.topic,
                span,
                alerts,
            );
            run.is_streak = true;
            run.is_approximate = true;
            self.open.push(run);
        }
        let Some(run) = self
            .open
            .last_mut()
            .filter(|run| run.span.last.id < reading.id)
        else {
            return;
        };
        let mut span = run.span;
        span.extend(reading, run.condition, || false);
        run.record_pauses(run.span.last, &span, &[]);
        let seconds = self.definition.for_seconds.max(STREAK_SECONDS_MIN);
        let lasts = run.arrival_ms(&span) / 1000 >= seconds.cast_signed();
        run.update(span, run.is_excursion || lasts, alerts);
    }
}

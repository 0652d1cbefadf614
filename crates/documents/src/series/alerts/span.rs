//! The readings that stand for a run, and its duration.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::definition::Condition;
use crate::series::summary::Reading;

/// If consecutive readings are this much further apart than their arrivals, the device's clock was
/// set forward. A shorter gap can be part of a backlog.
const STEP_MS_MIN: i64 = 30 * 86_400_000;
/// Readings with the same time that arrive closer together can come from a running clock.
const STOPPED_MS_MIN: i64 = 1000;

/// The readings that delimit a run. Those of a silence are arrivals, and have no values.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Span {
    pub(super) first: Reading,
    pub(super) peak: Reading,
    pub(super) last: Reading,
    /// The first reading after `last`, which is in range.
    pub(super) end: Option<Reading>,
    /// The first of several readings that have the time of `last`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) stop: Option<Reading>,
    /// The two readings up to `last` between which the clock was set forward.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) step: Option<[Reading; 2]>,
}

impl Span {
    pub(super) fn new(first: Reading) -> Self {
        Self {
            first,
            peak: first,
            last: first,
            end: None,
            stop: None,
            step: None,
        }
    }

    /// Finds the runs in sorted readings. `omits_successor` says whether others may lie between a
    /// reading and the next.
    pub(super) fn find_all(
        readings: &[Reading],
        condition: Condition,
        omits_successor: impl Fn(Reading) -> bool,
    ) -> Vec<Self> {
        let mut spans: Vec<Self> = Vec::new();
        for &reading in readings {
            let open = spans.last_mut().filter(|span| span.end.is_none());
            match (open, condition.is_out_of_range(reading.value)) {
                (Some(span), true) => {
                    let last = span.last;
                    span.extend(reading, condition, || !omits_successor(last));
                }
                (Some(span), false) if span.was_measured_after(reading) => {}
                (Some(span), false) => span.end = Some(reading),
                (None, true) => spans.push(Self::new(reading)),
                (None, false) => {}
            }
        }
        spans
    }

    /// Whether a reading is sorted after the run only because its time is in the future.
    fn was_measured_after(&self, reading: Reading) -> bool {
        let is_ahead = reading.time > reading.capped_time();
        reading.is_misplaced_after(self.last) || (is_ahead && reading.time < self.first.time)
    }

    /// Appends a reading that is out of range. `is_successor` says whether it directly follows `last`.
    pub(super) fn extend(
        &mut self,
        reading: Reading,
        condition: Condition,
        is_successor: impl Fn() -> bool,
    ) {
        if reading.time != self.last.time {
            self.stop = None;
        } else if reading.id != self.last.id {
            self.stop.get_or_insert(self.last);
        }
        if step_ms([self.last, reading]) > self.step.map_or(0, step_ms) && is_successor() {
            self.step = Some([self.last, reading]);
        }
        self.last = reading;
        if condition.is_beyond(reading.value, self.peak.value) {
            self.peak = reading;
        }
    }

    /// Appends a later span, as if no reading in range were between them.
    pub(super) fn join(mut self, later: &Self, condition: Condition) -> Self {
        for reading in [later.first, later.peak, later.last] {
            self.extend(reading, condition, || false);
        }
        Self {
            end: later.end,
            stop: later.stop,
            step: self.step.or(later.step),
            ..self
        }
    }

    /// Returns the positions of those sorted spans that overlap this one.
    pub(super) fn positions_of_parts(&self, spans: &[Self]) -> Range<usize> {
        let from = spans.partition_point(|span| self.first.supersedes(span.last));
        let to = spans.partition_point(|span| !span.first.supersedes(self.last));
        from..to
    }

    pub(super) fn readings(&self) -> impl Iterator<Item = Reading> {
        self.readings_out_of_range().chain(self.end)
    }

    pub(super) fn readings_out_of_range(&self) -> impl Iterator<Item = Reading> {
        [self.first, self.peak, self.last]
            .into_iter()
            .chain(self.stop)
            .chain(self.step.into_iter().flatten())
    }

    /// Whether the reading that follows one within the run may be missing from the span.
    pub(super) fn omits_successor_of(&self, reading: Reading) -> bool {
        let is_in_step = self.step.is_some_and(|[before, after]| {
            (before.order()..after.order()).contains(&reading.order())
        });
        self.last.supersedes(reading) && !is_in_step
    }

    /// Returns the start and the end by the clock of the last reading.
    pub(super) fn times(&self) -> (i64, i64) {
        let end = self.end.unwrap_or(self.last);
        (
            self.first.time + self.step.map_or(0, step_ms),
            end.time - step_ms([self.last, end]),
        )
    }

    /// Like [`Self::times`]. If the clock has stood still throughout, the end follows from the arrivals.
    pub(super) fn reported_times(&self) -> (i64, i64) {
        let (start, end) = self.times();
        let stopped_ms = self.stopped_clock_ms();
        if start == end && stopped_ms >= STOPPED_MS_MIN {
            (start, end + stopped_ms)
        } else {
            (start, end)
        }
    }

    pub(super) fn lasts(&self, seconds: u64) -> bool {
        let Self { first, last, .. } = self;
        // The second difference applies if a clock that was ahead is corrected during the run.
        let duration = (last.time - first.time).max(last.capped_time() - first.capped_time())
            - self.step.map_or(0, step_ms);
        duration.max(self.stopped_clock_ms()) / 1000 >= seconds.cast_signed()
    }

    /// Returns for how long readings with the last time have arrived.
    fn stopped_clock_ms(&self) -> i64 {
        let is_late = self.end.is_some_and(|end| end.id < self.last.id);
        match self.stop {
            Some(stop) if !is_late => (self.last.id - stop.id) / 1000,
            Some(_) | None => 0,
        }
    }

    pub(super) fn includes(&self, other: &Self) -> bool {
        !self.first.supersedes(other.first) && !other.last.supersedes(self.last)
    }
}

/// Returns how far the clock was set forward between consecutive readings, or 0.
fn step_ms([before, after]: [Reading; 2]) -> i64 {
    let step = after.time - before.time - (after.id - before.id).max(0) / 1000;
    // The end of a withdrawn run is no reading, and has the id of the last one.
    if step >= STEP_MS_MIN && after.id != before.id {
        step
    } else {
        0
    }
}

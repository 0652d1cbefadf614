//! A run of readings that are out of range, or a device's silence.

use serde::{Deserialize, Serialize};

use super::clock::Clock;
use super::definition::{Condition, Definition};
use super::state::AlertState;
use crate::series::summary::Reading;

/// If consecutive readings are this much further apart than their arrivals, the device's clock was
/// set forward. A shorter gap can be part of a backlog.
const STEP_MS_MIN: i64 = 30 * 86_400_000;

/// A row of the table of alerts.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is a key of the stored row"
)]
pub(super) struct Run {
    pub(super) id: u64,
    /// The number of the definition, or 0 once readings no longer affect the run.
    pub(super) definition: u64,
    pub(super) alert: String,
    pub(super) topic: String,
    pub(super) field: Option<String>,
    pub(super) condition: Condition,
    pub(super) span: Span,
    /// Whether the run is long enough. Shorter runs are kept, because late readings can extend them.
    pub(super) is_excursion: bool,
    /// Whether readings that could have changed the span were unavailable.
    pub(super) is_approximate: bool,
    /// Whether the row only records that the device has reported under a new name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_renamed: bool,
    /// Whether the span has times of arrival, and is independent of the series' other runs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_streak: bool,
    /// The positions of the excursion's start and end in the feed, or 0.
    pub(super) raised: u64,
    pub(super) resolved: u64,
    pub(super) revision: u64,
    /// The longest time between the arrivals of two of its readings.
    #[serde(default)]
    pause_ms_max: i64,
    /// The documents of the span that have been deleted, until it is corrected.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) deleted_ids: Vec<i64>,
    /// If this is set, the row only records the state of the device's clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) clock: Option<Clock>,
}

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

impl Run {
    /// Creates a run that is not yet an excursion. `number` identifies the definition.
    pub(super) fn new(
        number: u64,
        definition: &Definition,
        topic: &str,
        span: Span,
        alerts: &mut AlertState,
    ) -> Self {
        let id = alerts.next_revision();
        alerts.added_runs += 1;
        Self {
            id,
            definition: number,
            alert: definition.name.clone(),
            topic: topic.to_owned(),
            field: definition.field.clone(),
            condition: definition.condition,
            span,
            is_excursion: false,
            is_approximate: false,
            is_renamed: false,
            is_streak: false,
            raised: 0,
            resolved: 0,
            revision: id,
            pause_ms_max: 0,
            deleted_ids: Vec::new(),
            clock: None,
        }
    }

    /// Makes a new run the record of a completed rename.
    pub(super) fn into_renamed(mut self) -> Self {
        self.is_renamed = true;
        self
    }

    pub(super) fn is_firing(&self) -> bool {
        self.is_excursion && self.span.end.is_none()
    }

    /// Records the pauses between `previous` and the end of `span`. The new readings must be sorted.
    pub(super) fn record_pauses(
        &mut self,
        mut previous: Reading,
        span: &Span,
        readings: &[Reading],
    ) {
        let from = readings.partition_point(|own| !own.supersedes(previous));
        let added = readings
            .iter()
            .skip(from)
            .take_while(|own| span.last.supersedes(**own));
        for &reading in added.chain([&span.last]) {
            self.pause_ms_max = self.pause_ms_max.max((reading.id - previous.id) / 1000);
            previous = reading;
        }
    }

    /// Returns for how long the readings of a span have arrived. The longest pause is left out,
    /// because the device may have been offline.
    pub(super) fn arrival_ms(&self, span: &Span) -> i64 {
        (span.last.id - span.first.id) / 1000 - self.pause_ms_max
    }

    /// Whether readings have arrived for `seconds` from a clock that runs at less than half speed.
    pub(super) fn lasts_by_arrival(&self, span: &Span, seconds: u64) -> bool {
        let elapsed = self.arrival_ms(span);
        elapsed / 1000 >= seconds.cast_signed()
            && elapsed > 2 * (span.last.time - span.times().0)
            && span.end.is_none_or(|end| end.id > span.last.id)
    }

    /// Sets the span, and adds to the feed whatever a receiver must learn of that.
    pub(super) fn update(&mut self, span: Span, is_excursion: bool, alerts: &mut AlertState) {
        let was_excursion = self.is_excursion;
        if span == self.span && is_excursion == was_excursion {
            return;
        }
        let is_corrected = span.first != self.span.first
            || span.peak != self.span.peak
            || span.end != self.span.end;
        let is_reopened = self.span.end.is_some() && span.end.is_none();
        self.span = span;
        self.is_excursion = is_excursion;

        if is_excursion && (!was_excursion || is_reopened) {
            self.raise(alerts);
        }
        let needs_end = if is_excursion {
            span.end.is_some() && (is_corrected || !was_excursion)
        } else {
            was_excursion
        };
        if needs_end {
            self.resolved = alerts.next_change();
        }
        self.revision = alerts.next_revision();
    }

    /// Adds the excursion's start to the feed.
    pub(super) fn raise(&mut self, alerts: &mut AlertState) {
        self.raised = alerts.next_change();
        self.resolved = 0;
        self.revision = self.raised;
    }

    pub(super) fn end_with(&mut self, end: Reading, alerts: &mut AlertState) {
        let span = Span {
            end: Some(end),
            ..self.span
        };
        self.update(span, self.is_excursion, alerts);
    }

    /// Removes a run from the history. Its row remains for the feed and for other copies.
    pub(super) fn cancel(&mut self, alerts: &mut AlertState) {
        self.update(self.span, false, alerts);
        self.withdraw(0, alerts);
    }

    /// Ends a run whose definition or series no longer exists.
    pub(super) fn withdraw(&mut self, now: i64, alerts: &mut AlertState) {
        let end = Reading {
            time: now.max(self.span.last.time),
            ..self.span.last
        };
        self.definition = 0;
        self.end_with(end, alerts);
    }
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
                (Some(span), false) if reading.is_misplaced_after(span.last) => {}
                (Some(span), false) => span.end = Some(reading),
                (None, true) => spans.push(Self::new(reading)),
                (None, false) => {}
            }
        }
        spans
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

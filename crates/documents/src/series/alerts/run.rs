//! A run of readings that are out of range, or a device's silence.

use serde::{Deserialize, Serialize};

use super::clock::Clock;
use super::definition::{Condition, Definition};
use super::span::Span;
use super::state::AlertState;
use super::upload::Upload;
use crate::series::summary::Reading;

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
    /// Whether the run was found in the order of arrival, and is independent of the series' other runs.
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
    /// If this is set, the row only records the series' last upload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) upload: Option<Box<Upload>>,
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
            upload: None,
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

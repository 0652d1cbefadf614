//! Finds excursions by the times that a device states, where the series cannot be sorted by them.
//!
//! An *upload* is a set of readings out of range, between whose stated times no reading in range has
//! arrived since the first of them. It needs no stored readings, and the clock's offset is irrelevant.

use serde::{Deserialize, Serialize};

use super::definition::Condition;
use super::span::Span;
use crate::document::{Row, leaves};
use crate::series::summary::Reading;

/// An upload is over after this time without a reading out of range.
pub(super) const PAUSE_MS_MAX: i64 = 3_600_000;
/// Stated times that are further apart belong to different uploads.
const GAP_MS_MAX: i64 = 86_400_000;
/// An earlier time can be milliseconds since a boot that were read as seconds, so its gap is shorter.
const YEAR_2000: i64 = 946_684_800_000;
const UPTIME_GAP_MS_MAX: i64 = 600_000;
/// This many evenly spaced readings count even if stored readings in range lie between them.
const REGULAR_COUNT_MIN: u32 = 10;
/// Readings that are still arriving fire by their series' own run within this time.
const GRACE_MS: i64 = 60_000;

/// This is part of the stored format. All its readings have their stated times.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Upload {
    /// Its `end` is the nearest later reading in range.
    span: Span,
    /// The time of the nearest earlier reading in range.
    before: Option<i64>,
    first_id: i64,
    pub(super) newest: Reading,
    count: u32,
    /// The two largest amounts by which a reading has widened the span.
    gaps: [i64; 2],
    /// The distance between the first two readings, for as long as all others keep it.
    interval: Option<i64>,
    /// Whether a reading in range has arrived since the first reading.
    is_interrupted: bool,
    /// Whether the series has any of the readings in the order of arrival.
    pub(super) is_doubtful: bool,
    pub(super) report: Report,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Report {
    None,
    /// Another excursion has these readings.
    Covered,
    /// The id of its own run.
    Run(u64),
}

impl Upload {
    pub(super) fn new(first: Reading) -> Self {
        Self {
            span: Span::new(first),
            before: None,
            first_id: first.id,
            newest: first,
            count: 1,
            gaps: [0; 2],
            interval: None,
            is_interrupted: false,
            is_doubtful: false,
            report: Report::None,
        }
    }

    /// Adds a reading out of range, unless it begins another upload.
    pub(super) fn try_extend(&mut self, reading: Reading, condition: Condition) -> bool {
        let span = &mut self.span;
        let time = reading.time;
        let gap = (span.first.time - time).max(time - span.last.time);
        let gap_max = if time < YEAR_2000 {
            UPTIME_GAP_MS_MAX
        } else {
            GAP_MS_MAX
        };
        if gap > gap_max
            || (reading.id - self.newest.id) / 1000 > PAUSE_MS_MAX
            || self.before.is_some_and(|before| time <= before)
            || span.end.is_some_and(|end| time >= end.time)
        {
            return false;
        }
        if time < span.first.time {
            span.first = reading;
        } else if time > span.last.time {
            span.last = reading;
        }
        if condition.is_beyond(reading.value, span.peak.value) {
            span.peak = reading;
        }
        let [largest, second] = self.gaps;
        self.gaps = if gap < 0 {
            // The reading may lie in the largest gap.
            [second; 2]
        } else {
            [largest.max(gap), second.max(largest.min(gap))]
        };
        let step = time - self.newest.time;
        self.interval = match self.count {
            1 => Some(step),
            _ => self
                .interval
                .filter(|first| (step - first).abs() < first.abs() / 2),
        };
        self.newest = reading;
        self.count = self.count.saturating_add(1);
        true
    }

    /// Records a reading in range. One within the span keeps it from growing in both directions.
    pub(super) fn interrupt(&mut self, reading: Reading) {
        self.is_interrupted = true;
        let span = &mut self.span;
        if reading.time <= span.last.time {
            self.before = self.before.max(Some(reading.time));
        }
        if reading.time >= span.first.time && span.end.is_none_or(|end| reading.time < end.time) {
            span.end = Some(reading);
        }
    }

    /// Whether it must be reported, unless another excursion covers it.
    pub(super) fn is_excursion(&self, for_seconds: u64) -> bool {
        let is_regular = self.interval.is_some() && self.count >= REGULAR_COUNT_MIN;
        let mut duration = self.span.last.time - self.span.first.time;
        let [largest, second] = self.gaps;
        // A single long gap is a step of the clock, or leads to a current reading.
        if (self.count > 2 || !self.is_interrupted) && largest > 3 * second {
            duration -= largest;
        }
        if !self.is_interrupted {
            duration -= GRACE_MS;
        }
        (self.is_doubtful || is_regular)
            && duration > 0
            && duration / 1000 >= for_seconds.cast_signed()
    }

    /// Whether another run has readings with these times or from these arrivals.
    pub(super) fn overlaps(&self, other: &Span) -> bool {
        let ids = || other.readings_out_of_range().map(|reading| reading.id);
        (ids().any(|id| id >= self.first_id) && ids().any(|id| id <= self.newest.id))
            || (other.first.time <= self.span.last.time && other.last.time >= self.span.first.time)
    }

    /// Returns the span to report. It has an end after any reading in range, or if `must_end` is set.
    pub(super) fn span(&self, must_end: bool) -> Span {
        let Span { last, end, .. } = self.span;
        let end = end.filter(|end| end.time > last.time).unwrap_or(last);
        Span {
            end: (must_end || self.is_interrupted).then_some(end),
            ..self.span
        }
    }
}

/// Returns the time in a document's payload, if the arrival time has replaced it.
pub(super) fn replaced_time(row: &Row, time_fields: &[String]) -> Option<i64> {
    if time_fields.is_empty() || !row.doc.contains("\"_time_error\"") {
        return None;
    }
    let mut time = None;
    leaves::for_each_leaf(&row.doc, &mut String::new(), &mut |path, leaf| {
        if time_fields.iter().any(|field| field == path) {
            time = time.max(leaf.to_time_ms());
        }
    });
    time
}

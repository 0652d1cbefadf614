//! Finds excursions by the times that a device states, where the series cannot be sorted by them.
//!
//! An *upload* is a set of readings out of range, between whose stated times no reading in range has
//! arrived since the first of them. It needs no stored readings, and the clock's offset is irrelevant.

use serde::{Deserialize, Serialize};

use super::definition::{Condition, Definition};
use super::span::Span;
use crate::series::summary::Reading;

/// An upload is over after this time without a reading out of range.
pub(super) const PAUSE_MS_MAX: i64 = 3_600_000;
/// After this time without a current reading, a backlog among them is taken for a reset clock.
pub(super) const MIXED_PAUSE_MS_MAX: i64 = 900_000;
/// Stated times that are further apart belong to different uploads.
const GAP_MS_MAX: i64 = 8 * 86_400_000;
/// A reading with a usable time that is this far from an upload is a current one among it.
const CURRENT_GAP_MS_MIN: i64 = 86_400_000;
/// An earlier time can be milliseconds since a boot that were read as seconds.
const YEAR_2000: i64 = 946_684_800_000;
/// Such times may be this far apart, which is an hour if they are milliseconds.
const UPTIME_GAP_MS_MAX: i64 = 3_600_000_000;
/// They are current readings if a gap above this is a thousand times the pause between the arrivals.
const UPTIME_GAP_MS_MIN: i64 = 950_000;
/// This many evenly spaced readings count even if stored readings in range lie between them.
const REGULAR_COUNT_MIN: i64 = 10;
/// Readings that are further apart are more likely separate events, such as defrosting.
const REGULAR_INTERVAL_MS_MAX: i64 = 1_800_000;
/// Times this old probably come from a clock that restarts at a default date, so fewer readings count.
const UNSET_AGE_MS_MIN: i64 = 30 * 86_400_000;
const UNSET_REGULAR_COUNT_MIN: i64 = 4;
const UNSET_INTERVAL_MS_MAX: i64 = 2 * 3_600_000;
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
    /// Whether the series has `newest` in the order of arrival.
    is_newest_doubtful: bool,
    /// The last distance between two times, and the number of readings that have kept it.
    interval: i64,
    regular_count: i64,
    /// The longest time that enough evenly spaced readings span.
    regular_ms: i64,
    /// The peak of the last evenly spaced readings.
    #[serde(default)]
    regular_peak: f64,
    /// The readings that span `regular_ms`.
    #[serde(default)]
    longest: Option<Stretch>,
    /// The part of the span that is taken for corrections of the clock.
    stepped_ms: i64,
    /// Whether a reading in range has arrived since the first reading.
    is_interrupted: bool,
    /// Whether the series has any of the readings in the order of arrival.
    pub(super) is_doubtful: bool,
    #[serde(default)]
    pub(super) mixing: Mixing,
    pub(super) report: Report,
}

/// Evenly spaced readings.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Stretch {
    /// The times of the last reading and of one in the middle.
    times: [i64; 2],
    /// The peak of these readings and of the upload's shorter stretches.
    peak: f64,
}

/// Whether a backlog in range, whose times were replaced, has arrived among current readings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Mixing {
    #[default]
    None,
    /// Such a reading has arrived, but the clock may have been reset instead.
    Possible,
    /// A current reading out of range has followed it, so it has split the series' own run.
    Certain,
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
    pub(super) fn new(first: Reading, is_doubtful: bool) -> Self {
        Self {
            span: Span::new(first),
            before: None,
            first_id: first.id,
            newest: first,
            is_newest_doubtful: is_doubtful,
            interval: 0,
            regular_count: 1,
            regular_ms: 0,
            regular_peak: first.value,
            longest: None,
            stepped_ms: 0,
            is_interrupted: false,
            is_doubtful,
            mixing: Mixing::None,
            report: Report::None,
        }
    }

    /// Returns an upload with the readings of an open run.
    pub(super) fn of_run(span: Span) -> Self {
        Self {
            span,
            newest: span.last,
            ..Self::new(span.first, false)
        }
    }

    /// Adds a reading out of range, or skips a current one. Returns false if it begins another upload.
    pub(super) fn try_extend(
        &mut self,
        reading: Reading,
        is_doubtful: bool,
        definition: &Definition,
    ) -> bool {
        let condition = definition.condition;
        let is_excursion = self.is_excursion(definition.for_seconds);
        let span = &mut self.span;
        let time = reading.time;
        let gap = (span.first.time - time).max(time - span.last.time);
        let pause_ms = (reading.id - self.newest.id) / 1000;
        if self.is_doubtful && !is_doubtful && gap > CURRENT_GAP_MS_MIN && pause_ms <= PAUSE_MS_MAX
        {
            return true;
        }
        let is_in_order = span.first.id == self.first_id;
        let has_restarted = is_excursion
            && is_doubtful
            && self.interval > 0
            && self.newest.time == span.last.time
            && time < span.last.time
            && ((gap <= 0 && span.end.is_some()) || (is_in_order && self.is_interrupted));
        let is_too_far = if time < YEAR_2000 {
            gap > UPTIME_GAP_MS_MAX || counts_milliseconds(gap, pause_ms)
        } else {
            gap > GAP_MS_MAX
        };
        if is_too_far
            || has_restarted
            || (self.mixing == Mixing::Possible && matches!(self.report, Report::Run(_)))
            || pause_ms > PAUSE_MS_MAX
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
        let was_covered = self.report == Report::Covered;
        if condition.is_beyond(reading.value, span.peak.value) {
            span.peak = reading;
            if was_covered {
                self.report = Report::None;
            }
        }
        if self.mixing == Mixing::Possible && !is_doubtful && span.end.is_none() {
            self.mixing = Mixing::Certain;
            self.is_interrupted = false;
            if self.report == Report::Covered {
                self.report = Report::None;
            }
        }
        if is_doubtful != self.is_newest_doubtful && self.is_step(reading, gap) {
            self.stepped_ms += gap;
        } else if gap < 0 {
            // The reading may lie in what seemed to be a step.
            self.stepped_ms = (self.stepped_ms - self.interval.abs().min(-gap)).max(0);
        }
        if was_covered && !self.is_doubtful {
            // Only further evenly spaced readings can need a report.
            self.regular_ms = 0;
            self.longest = None;
        }
        self.record_interval(reading, condition);
        self.newest = reading;
        self.is_newest_doubtful = is_doubtful;
        self.is_doubtful |= is_doubtful;
        if self.report == Report::Covered && self.regular_times().is_some() {
            self.report = Report::None;
        }
        true
    }

    /// Whether a gap between a usable and an unusable time is a correction of the clock. Without an
    /// interval to compare with, a short one between two old times is part of a backlog.
    fn is_step(&self, reading: Reading, gap: i64) -> bool {
        let is_old = |own: Reading| own.id / 1000 - own.time > GRACE_MS;
        if self.interval == 0 && is_old(reading) && is_old(self.newest) {
            gap > UNSET_INTERVAL_MS_MAX
        } else {
            gap > 3 * self.interval.abs()
        }
    }

    /// Returns the times of the last evenly spaced readings, if they are so many that the series would
    /// have them in one run, unless they overlap another log.
    fn regular_times(&self) -> Option<[i64; 2]> {
        let time = self.newest.time;
        // The intervals may vary by half.
        (!self.is_doubtful && self.regular_count >= REGULAR_COUNT_MIN)
            .then(|| [time, time - (self.regular_count - 1) * self.interval / 2])
    }

    fn record_interval(&mut self, reading: Reading, condition: Condition) {
        let interval = reading.time - self.newest.time;
        if interval == 0 {
            return;
        }
        if (interval - self.interval).abs() >= self.interval.abs() / 2 {
            self.interval = interval;
            self.regular_count = 1;
            self.regular_peak = self.newest.value;
        }
        self.regular_count += 1;
        if condition.is_beyond(reading.value, self.regular_peak) {
            self.regular_peak = reading.value;
        }
        let is_regular = if self.newest.id / 1000 - self.newest.time >= UNSET_AGE_MS_MIN {
            self.regular_count >= UNSET_REGULAR_COUNT_MIN
                && self.interval.abs() <= UNSET_INTERVAL_MS_MAX
        } else {
            self.regular_count >= REGULAR_COUNT_MIN
                && self.interval.abs() <= REGULAR_INTERVAL_MS_MAX
        };
        if !is_regular {
            return;
        }
        let length = (self.regular_count - 1) * self.interval;
        let times = [reading.time, reading.time - length / 2];
        let peak = self.regular_peak;
        let longest = self.longest.get_or_insert(Stretch { times, peak });
        if length.abs() > self.regular_ms {
            self.regular_ms = length.abs();
            longest.times = times;
        }
        if condition.is_beyond(peak, longest.peak) {
            longest.peak = peak;
        }
    }

    /// Records a reading in range. One within the span keeps it from growing in both directions.
    pub(super) fn interrupt(&mut self, reading: Reading, is_replaced: bool) {
        if is_replaced && !self.is_doubtful && reading.time < self.span.first.time {
            let pause_ms = (reading.id - self.newest.id) / 1000;
            if self.mixing == Mixing::Certain && pause_ms < MIXED_PAUSE_MS_MAX {
                return;
            }
            self.mixing = Mixing::Possible;
        }
        self.is_interrupted = true;
        let span = &mut self.span;
        if reading.time <= span.last.time {
            self.before = self.before.max(Some(reading.time));
        }
        // A later trip with the same times does not change the end that has been reported.
        let keeps_end = matches!(self.report, Report::Run(_)) && span.end.is_some();
        if !keeps_end
            && reading.time >= span.first.time
            && span.end.is_none_or(|end| reading.time < end.time)
        {
            span.end = Some(reading);
        }
    }

    /// Whether it must be reported, unless another excursion covers it.
    pub(super) fn is_excursion(&self, for_seconds: u64) -> bool {
        let span_ms = self.span.last.time - self.span.first.time;
        if self.mixing == Mixing::Certain {
            return span_ms / 1000 >= for_seconds.cast_signed();
        }
        let mut duration = span_ms.min(self.regular_ms);
        if self.is_doubtful {
            duration = duration.max(span_ms - self.stepped_ms);
        }
        let is_current = 2 * (self.newest.id - self.first_id) / 1000 > duration;
        if is_current && !self.is_interrupted {
            duration -= GRACE_MS;
        }
        duration > 0 && duration / 1000 >= for_seconds.cast_signed()
    }

    /// Whether another run reaches this peak, and has readings with these times or from these arrivals.
    pub(super) fn is_covered_by(&self, other: &Span, condition: Condition) -> bool {
        let has_time = |time: &i64| (other.first.time..=other.last.time).contains(time);
        // With usable times, only the evenly spaced readings make it an excursion. The others may be
        // late readings of another run.
        if !self.is_doubtful
            && self.mixing != Mixing::Certain
            && let Some(Stretch { times, peak }) = self.longest
            && times.iter().all(has_time)
            && !condition.is_beyond(peak, other.peak.value)
        {
            return true;
        }
        if condition.is_beyond(self.span.peak.value, other.peak.value) {
            return false;
        }
        if self.mixing == Mixing::Certain {
            return other.end.is_none();
        }
        if let Some(times) = self.regular_times()
            && other.end.is_some()
            && other.last.id != self.newest.id
        {
            return times.iter().all(has_time);
        }
        let ids = || other.readings_out_of_range().map(|reading| reading.id);
        (ids().any(|id| id >= self.first_id) && ids().any(|id| id <= self.newest.id))
            || (other.first.time <= self.span.last.time && other.last.time >= self.span.first.time)
    }

    /// Returns the span to report. It has an end after any reading in range, or if `must_end` is set.
    pub(super) fn span(&self, must_end: bool) -> Span {
        let Span { last, end, .. } = self.span;
        // In descending order, the true end arrived before the upload, and a distant one is unrelated.
        let is_near =
            |end: &Reading| self.interval >= 0 || end.time - last.time <= 3 * self.interval.abs();
        let end = end
            .filter(|end| end.time > last.time && is_near(end))
            .unwrap_or(last);
        Span {
            end: (must_end || self.is_interrupted).then_some(end),
            ..self.span
        }
    }
}

/// Whether a gap between two times is about a thousand times the pause between their arrivals. For a
/// short pause it must match closely, because a backlog can arrive at that speed.
fn counts_milliseconds(gap: i64, pause_ms: i64) -> bool {
    let tolerance_ms = if pause_ms > 3600 {
        pause_ms / 2
    } else {
        pause_ms / 16
    };
    gap > UPTIME_GAP_MS_MIN && (gap / 1000 - pause_ms).abs() < tolerance_ms
}

//! Summaries of readings, which are the numbers that devices report in documents.
//!
//! A series has the readings of one topic and field. A rollup is the stored summary of one series
//! for one period, and its resolution is the length of that period.

use serde::{Deserialize, Serialize};

/// The length of a rollup's period. Periods are counted from 1970 in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Resolution {
    /// 15 minutes.
    QuarterHour,
    /// An hour.
    Hour,
    /// A day.
    Day,
}

impl Resolution {
    /// All resolutions from the finest to the coarsest. Arrays with a value for each resolution
    /// have this order.
    pub const ALL: [Self; 3] = [Self::QuarterHour, Self::Hour, Self::Day];

    /// The start of the period that contains a time.
    pub fn period_start(self, time: i64) -> i64 {
        time - time.rem_euclid(self.milliseconds())
    }

    pub(super) fn milliseconds(self) -> i64 {
        self.select([900_000, 3_600_000, 86_400_000])
    }

    /// Picks this resolution's value from an array in the order of [`Resolution::ALL`].
    pub(super) fn select<T>(self, [quarter_hour, hour, day]: [T; 3]) -> T {
        match self {
            Self::QuarterHour => quarter_hour,
            Self::Hour => hour,
            Self::Day => day,
        }
    }
}

/// A value, with the time at which the device measured it and the id of its document.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Reading {
    pub(super) value: f64,
    pub(super) time: i64,
    pub(super) id: i64,
}

/// How long after its arrival a reading with a future time can remain a series' latest value.
pub(super) const CLOCK_AHEAD_MS_MAX: i64 = 300_000;

impl Reading {
    /// Whether this reading replaces `other` as the latest value.
    pub(super) fn supersedes(self, other: Self) -> bool {
        self.order() > other.order()
    }

    /// Returns the key that sorts a series' readings, with its latest value last.
    pub(super) fn order(self) -> (i64, i64, i64) {
        (self.capped_time(), self.time, self.id)
    }

    /// The device time, limited so that a time in the future does not hide the readings that
    /// follow.
    pub(super) fn capped_time(self) -> i64 {
        // An id is the arrival time in microseconds.
        let arrival_ms = self.id / 1000;
        self.time.min(arrival_ms + CLOCK_AHEAD_MS_MAX)
    }

    /// Whether this reading is sorted after `other` only because its time is in the future: it had
    /// arrived before `other` was measured.
    pub(super) fn is_misplaced_after(self, other: Self) -> bool {
        self.time > self.capped_time()
            && other.time == other.capped_time()
            && self.id / 1000 < other.time.min(other.id / 1000)
    }

    /// Whether this reading can only have its place because the server's clock was ahead of `now`.
    pub(super) fn is_ahead_of(self, now: i64) -> bool {
        self.capped_time() > now + CLOCK_AHEAD_MS_MAX
    }

    /// Whether the server's clock was set back between `earlier` and this reading.
    pub(super) fn follows_clock_step(self, earlier: Self, now: i64) -> bool {
        self.id > earlier.id && earlier.is_ahead_of(now) && !self.is_ahead_of(now)
    }

    /// Compares by device time, and then by arrival.
    fn is_later_than(self, other: Self) -> bool {
        (self.time, self.id) > (other.time, other.id)
    }
}

/// The statistics of one or more readings.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(from = "Compact", into = "Compact")]
pub(super) struct Summary {
    pub(super) count: i64,
    pub(super) min: f64,
    pub(super) max: f64,
    pub(super) sum: f64,
    pub(super) last: Reading,
    /// The lowest and highest id of the documents that contain the readings.
    pub(super) min_id: i64,
    pub(super) max_id: i64,
}

/// A [`Summary`] as it is serialized: an array of its fields, in their order.
type Compact = (i64, f64, f64, f64, (f64, i64, i64), i64, i64);

impl Summary {
    pub(super) fn from_reading(reading: Reading) -> Self {
        Self {
            count: 1,
            min: reading.value,
            max: reading.value,
            sum: reading.value,
            last: reading,
            min_id: reading.id,
            max_id: reading.id,
        }
    }

    pub(super) fn time(&self) -> i64 {
        self.last.time
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.count += other.count;
        self.min = self.min.min(other.min);
        self.max = self.max.max(other.max);
        self.sum += other.sum;
        if other.last.is_later_than(self.last) {
            self.last = other.last;
        }
        self.min_id = self.min_id.min(other.min_id);
        self.max_id = self.max_id.max(other.max_id);
    }
}

impl From<Compact> for Summary {
    fn from(compact: Compact) -> Self {
        let (count, min, max, sum, (value, time, id), min_id, max_id) = compact;
        Self {
            count,
            min,
            max,
            sum,
            last: Reading { value, time, id },
            min_id,
            max_id,
        }
    }
}

impl From<Summary> for Compact {
    fn from(summary: Summary) -> Self {
        let Reading { value, time, id } = summary.last;
        (
            summary.count,
            summary.min,
            summary.max,
            summary.sum,
            (value, time, id),
            summary.min_id,
            summary.max_id,
        )
    }
}

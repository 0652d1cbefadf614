//! What a rollup keeps of the readings in its period.

use serde::{Deserialize, Serialize};

/// The length of a rollup's period. Periods are counted from 1970 in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// 15 minutes.
    QuarterHour,
    /// An hour.
    Hour,
    /// A day.
    Day,
}

impl Resolution {
    /// From the finest to the coarsest, which is the order of every array of three.
    pub const ALL: [Self; 3] = [Self::QuarterHour, Self::Hour, Self::Day];

    /// The start of the period that contains a time.
    pub fn start(self, time: i64) -> i64 {
        time - time.rem_euclid(self.milliseconds())
    }

    pub(super) fn milliseconds(self) -> i64 {
        self.select([900_000, 3_600_000, 86_400_000])
    }

    pub(super) fn select<T>(self, [quarter_hour, hour, day]: [T; 3]) -> T {
        match self {
            Self::QuarterHour => quarter_hour,
            Self::Hour => hour,
            Self::Day => day,
        }
    }
}

/// A value, with its device time and the id of its document.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Reading(pub(super) f64, pub(super) i64, pub(super) i64);

/// How far after its arrival a reading can keep a series' latest value.
const LEAD_MAX: i64 = 300_000;

impl Reading {
    /// Whether it replaces `other` as the latest value. One time from the future must not hide the
    /// readings that follow. An id is the arrival time in microseconds.
    pub(super) fn supersedes(self, other: Self) -> bool {
        let key = |Self(_, time, id)| (time.min(id / 1000 + LEAD_MAX), time, id);
        key(self) > key(other)
    }

    /// Of two readings with the same time, the one that arrived later is the later one.
    fn is_later_than(self, other: Self) -> bool {
        (self.1, self.2) > (other.1, other.2)
    }
}

/// One or more readings.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(from = "Compact", into = "Compact")]
pub(super) struct Summary {
    pub(super) count: i64,
    pub(super) min: f64,
    pub(super) max: f64,
    pub(super) sum: f64,
    pub(super) last: Reading,
    /// The lowest and highest id of their documents.
    pub(super) min_id: i64,
    pub(super) max_id: i64,
}

type Compact = (i64, f64, f64, f64, Reading, i64, i64);

impl Summary {
    pub(super) fn of(reading @ Reading(value, _, id): Reading) -> Self {
        (1, value, value, value, reading, id, id).into()
    }

    pub(super) fn time(&self) -> i64 {
        self.last.1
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
    fn from((count, min, max, sum, last, min_id, max_id): Compact) -> Self {
        Self {
            count,
            min,
            max,
            sum,
            last,
            min_id,
            max_id,
        }
    }
}

impl From<Summary> for Compact {
    fn from(it: Summary) -> Self {
        (
            it.count, it.min, it.max, it.sum, it.last, it.min_id, it.max_id,
        )
    }
}

//! Decides when a series is evaluated in the order of arrival, because its times cannot be trusted.
//!
//! Late readings can then end an excursion, so it takes evidence that they are current: their times
//! advance no faster than a clock. It ends with a reading that is later than all others, or that is
//! late even by the wrong clock. The state is stored as a run that is no excursion.

use serde::{Deserialize, Serialize};

use super::upload::MIXED_PAUSE_MS_MAX;
use crate::series::summary::Reading;

/// After a backlog, times must keep the pace of a clock for this long.
const STEADY_MS_MIN: i64 = 300_000;
/// No backlog takes longer. Without this limit, a device with random times could never end an alert.
const BACKLOG_MS_MAX: i64 = 6 * 3_600_000;
/// Readings that arrive within this time are one upload.
pub(super) const UPLOAD_MS: i64 = 1000;
/// Times that go back by more than this are a backlog, or another step of the clock.
const JITTER_MS_MAX: i64 = 60_000;

/// The bounds of the wait for readings that are too slow for a backlog.
const SLOW_WAIT_MS_MIN: i64 = 2000;
const SLOW_WAIT_MS_MAX: i64 = 10_000;

/// What is known about the clock of one series.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Clock {
    /// The id after the last reading that was evaluated by arrival, or 0.
    pub(super) first_id: i64,
    pub(super) latest: Option<Reading>,
    /// Whether readings are evaluated by arrival.
    pub(super) is_wrong: bool,
    /// The highest time since the clock has been wrong.
    wrong_time_max: Option<i64>,
    pub(super) backlog: Option<Backlog>,
    /// When a current reading last showed that slow late readings were a backlog.
    pub(super) mixed_at: i64,
}

/// The readings that have arrived after the latest one.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Backlog {
    pub(super) first_id: i64,
    /// The start of the run that follows the first of them, which they may extend.
    pub(super) next_start: Option<Reading>,
    all: Uploads,
    /// Those since the times last moved faster than a clock.
    steady: Uploads,
}

/// The range of device times and of arrivals of consecutive readings.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Uploads {
    time_min: i64,
    time_max: i64,
    last_arrival: i64,
    elapsed_ms: i64,
    pause_ms_max: i64,
    count: u32,
}

impl Clock {
    /// Takes back that the clock is wrong, if new readings are late even by that clock.
    pub(super) fn check_order(&mut self, readings: &[Reading]) {
        if let Some(max) = self.wrong_time_max
            && readings
                .iter()
                .any(|reading| reading.time < max - JITTER_MS_MAX)
        {
            self.is_wrong = false;
        }
        if !self.is_wrong {
            self.wrong_time_max = None;
        }
    }

    /// Records a reading that is later than all others.
    pub(super) fn record_latest(&mut self, latest: Reading, for_seconds: u64) {
        let was_overdue = self
            .backlog
            .take()
            .is_some_and(|backlog| backlog.is_overdue(for_seconds));
        if self.is_wrong || was_overdue {
            self.mixed_at = latest.id / 1000;
        }
        self.is_wrong = false;
    }

    /// Whether a current reading is likely to follow the late ones. `is_pending` says that they would
    /// end a run that has yet to fire, so waiting delays no notification.
    pub(super) fn awaits_current_reading(&self, arrival: i64, is_pending: bool) -> bool {
        let since = match self.latest {
            Some(latest) if is_pending => latest.id / 1000,
            Some(_) | None => self.mixed_at,
        };
        arrival - since < MIXED_PAUSE_MS_MAX
    }

    /// Records readings that are evaluated by arrival.
    pub(super) fn record_wrong_times(&mut self, readings: &[Reading]) {
        self.wrong_time_max = readings
            .iter()
            .map(|reading| reading.time)
            .chain(self.wrong_time_max)
            .max();
    }

    /// Whether the last reading was late.
    pub(super) fn is_irregular(&self) -> bool {
        self.is_wrong || self.backlog.is_some()
    }
}

impl Backlog {
    pub(super) fn new(first: Reading, arrival: i64, next_start: Option<Reading>) -> Self {
        Self {
            first_id: first.id,
            next_start,
            all: Uploads::new(first.time, arrival),
            steady: Uploads::new(first.time, arrival),
        }
    }

    pub(super) fn add(&mut self, time: i64, arrival: i64) {
        self.all.add(time, arrival);
        self.steady.add(time, arrival);
        if !self
            .steady
            .fits_in(self.steady.elapsed_ms.max(STEADY_MS_MIN))
        {
            self.steady = Uploads::new(time, arrival);
        }
    }

    /// Whether the times advance too slowly for a device that is catching up. A pause in a fast
    /// backlog does not make it slow.
    pub(super) fn is_slow(&self) -> bool {
        let all = self.all;
        let duration_ms = if all == self.steady {
            all.elapsed_ms.min(2 * all.active_ms())
        } else {
            all.active_ms()
        };
        all.fits_in(duration_ms)
    }

    /// Whether the readings must be taken for current ones.
    pub(super) fn is_overdue(&self, for_seconds: u64) -> bool {
        let Self { all, steady, .. } = self;
        if !self.is_slow() {
            return all.active_ms() >= BACKLOG_MS_MAX
                || (steady.active_ms() >= STEADY_MS_MIN && steady.fits_in(steady.active_ms()));
        }
        if all.time_max == all.time_min {
            // A device can send the first reading of a backlog again for a while.
            let wait = (for_seconds.cast_signed() * 1000).clamp(SLOW_WAIT_MS_MIN, STEADY_MS_MIN);
            return all.count > 2 && all.elapsed_ms >= wait;
        }
        // Half of `for_seconds` passes before the readings can form an excursion in the past.
        let wait = (for_seconds.cast_signed() * 500).clamp(SLOW_WAIT_MS_MIN, SLOW_WAIT_MS_MAX);
        all.elapsed_ms >= wait
    }
}

impl Uploads {
    fn new(time: i64, arrival: i64) -> Self {
        Self {
            time_min: time,
            time_max: time,
            last_arrival: arrival,
            elapsed_ms: 0,
            pause_ms_max: 0,
            count: 1,
        }
    }

    fn add(&mut self, time: i64, arrival: i64) {
        self.time_min = self.time_min.min(time);
        self.time_max = self.time_max.max(time);
        let pause = arrival - self.last_arrival;
        if pause.abs() >= UPLOAD_MS {
            self.last_arrival = arrival;
            self.elapsed_ms += pause.max(0);
            self.pause_ms_max = self.pause_ms_max.max(pause);
            self.count = self.count.saturating_add(1);
        }
    }

    /// The longest pause is left out, because the device may have been offline.
    fn active_ms(&self) -> i64 {
        self.elapsed_ms - self.pause_ms_max
    }

    /// Whether a clock at up to twice the right speed can show these times within a duration.
    fn fits_in(&self, duration_ms: i64) -> bool {
        self.time_max - self.time_min <= 2 * duration_ms
    }
}

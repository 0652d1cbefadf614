//! Decides when a series is evaluated in the order of arrival, because its times cannot be trusted.
//!
//! That begins when only late readings have arrived for some time, and ends with a reading that is
//! later than all others. The state is stored as a run that is no excursion.

use serde::{Deserialize, Serialize};

use crate::series::summary::Reading;

/// Unless they make progress, late readings count as a backlog for this long and this many uploads.
const BACKLOG_MS_MAX: i64 = 300_000;
const BACKLOG_UPLOADS_MAX: u32 = 2;
/// A fast clock that was set back also makes progress, so that counts only for this long.
const PROGRESS_MS_MAX: i64 = 6 * 3_600_000;
/// Readings that arrive within this time are one upload.
const UPLOAD_MS: i64 = 1000;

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
    pub(super) backlog: Option<Backlog>,
}

/// The readings that have arrived after the latest one.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Backlog {
    pub(super) first_id: i64,
    /// The start of the run that follows the first of them, which they may extend.
    pub(super) next_start: Option<Reading>,
    time_min: i64,
    time_max: i64,
    first_upload: i64,
    last_upload: i64,
    /// The time of the first reading in the last upload.
    #[serde(default)]
    upload_time: i64,
    /// For how long after the first upload the backlog is known to have made progress.
    #[serde(default)]
    progress_ms: i64,
    /// The number of uploads from then on.
    uploads: u32,
    /// Those of them that moved quickly forward in time, minus those that moved quickly back.
    #[serde(default)]
    direction: i64,
}

impl Clock {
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
            time_min: first.time,
            time_max: first.time,
            first_upload: arrival,
            last_upload: arrival,
            upload_time: first.time,
            progress_ms: 0,
            uploads: 1,
            direction: 0,
        }
    }

    pub(super) fn add(&mut self, time: i64, arrival: i64) {
        self.time_min = self.time_min.min(time);
        self.time_max = self.time_max.max(time);
        self.first_upload = self.first_upload.min(arrival);
        if (arrival - self.last_upload).abs() >= UPLOAD_MS {
            self.add_upload(time, arrival);
        }
    }

    /// A backlog makes progress if its uploads move quickly, and mostly in one direction.
    fn add_upload(&mut self, time: i64, arrival: i64) {
        let step = time - self.upload_time;
        if step.abs() > 2 * (arrival - self.last_upload) {
            self.direction += step.signum();
        }
        let makes_progress = 3 * self.direction.abs() >= 2 * i64::from(self.uploads);
        self.upload_time = time;
        self.last_upload = arrival;
        self.uploads = self.uploads.saturating_add(1);

        let elapsed = arrival - self.first_upload;
        if makes_progress && self.needs_progress() && elapsed < PROGRESS_MS_MAX {
            self.progress_ms = elapsed;
            self.uploads = 1;
            self.direction = 0;
        }
    }

    fn needs_progress(&self) -> bool {
        self.uploads > BACKLOG_UPLOADS_MAX
            && self.last_upload - self.first_upload - self.progress_ms >= BACKLOG_MS_MAX
    }

    /// Whether the times advance too slowly for a device that is catching up.
    pub(super) fn is_slow(&self) -> bool {
        self.time_max - self.time_min <= 2 * (self.last_upload - self.first_upload)
    }

    /// Whether the readings have been late for too long to be a backlog.
    pub(super) fn is_overdue(&self, for_seconds: u64) -> bool {
        let elapsed = self.last_upload - self.first_upload;
        let keeps_sending = self.uploads > BACKLOG_UPLOADS_MAX;
        if !self.is_slow() {
            return self.needs_progress();
        }
        // Half of `for_seconds` passes before the readings can form an excursion in the past.
        let wait = (for_seconds.cast_signed() * 500).clamp(SLOW_WAIT_MS_MIN, SLOW_WAIT_MS_MAX);
        // A single repeat can be a redelivery.
        elapsed >= wait && (keeps_sending || self.time_max > self.time_min)
    }
}

//! Decides when a series is evaluated in the order of arrival, because its times cannot be trusted.
//!
//! That begins when only late readings have arrived for some time, and ends with a reading that is
//! later than all others. The state is stored as a run that is no excursion.

use serde::{Deserialize, Serialize};

use crate::series::summary::Reading;

/// Late readings count as a backlog for this long at most, and for this many uploads.
const BACKLOG_MS_MAX: i64 = 300_000;
const BACKLOG_UPLOADS_MAX: u8 = 2;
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
    uploads: u8,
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
            uploads: 1,
        }
    }

    pub(super) fn add(&mut self, time: i64, arrival: i64) {
        self.time_min = self.time_min.min(time);
        self.time_max = self.time_max.max(time);
        self.first_upload = self.first_upload.min(arrival);
        if (arrival - self.last_upload).abs() >= UPLOAD_MS {
            self.last_upload = arrival;
            self.uploads = self.uploads.saturating_add(1);
        }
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
            return keeps_sending && elapsed >= BACKLOG_MS_MAX;
        }
        // Half of `for_seconds` passes before the readings can form an excursion in the past.
        let wait = (for_seconds.cast_signed() * 500).clamp(SLOW_WAIT_MS_MIN, SLOW_WAIT_MS_MAX);
        // A single repeat can be a redelivery.
        elapsed >= wait && (keeps_sending || self.time_max > self.time_min)
    }
}

//! Recognizes a device's complete log by its evenly spaced times.
//!
//! Readings that are adjacent in such a log were measured one after another, even if the series has
//! others between them, as after a clock has restarted at the same date.

use serde::{Deserialize, Serialize};

/// Fewer readings can be evenly spaced by chance.
const COUNT_MIN: u32 = 8;
/// This many suffice if their intervals differ by at most 1 %.
const EXACT_COUNT_MIN: u32 = 5;

/// The evenly spaced readings that have arrived last. This is part of the stored format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Cadence {
    last_time: i64,
    interval: i64,
    count: u32,
    has_jitter: bool,
    /// Without one, the readings may be separate events, such as defrosting.
    has_reading_in_range: bool,
    is_last_out_of_range: bool,
    /// The time that its last consecutive readings out of range span.
    out_of_range_ms: i64,
}

impl Cadence {
    pub(super) fn add(&mut self, time: i64, is_out_of_range: bool) {
        let interval = time - self.last_time;
        if interval == 0 && is_out_of_range == self.is_last_out_of_range {
            return;
        }
        let jitter = (interval - self.interval).abs();
        self.has_jitter |= jitter > self.interval.abs() / 100;
        if jitter >= self.interval.abs() / 4 {
            self.has_jitter = false;
            self.interval = interval;
            self.count = 1;
            self.has_reading_in_range = !self.is_last_out_of_range;
            self.out_of_range_ms = 0;
        }
        match (self.is_last_out_of_range, is_out_of_range) {
            (true, true) => self.out_of_range_ms += interval.abs(),
            (false, true) => self.out_of_range_ms = 0,
            (_, false) => self.has_reading_in_range = true,
        }
        self.count = self.count.saturating_add(1);
        self.last_time = time;
        self.is_last_out_of_range = is_out_of_range;
    }

    /// Returns for how long the log was last out of range, or 0 if the readings may be no log.
    pub(super) fn out_of_range_ms(&self) -> i64 {
        let count_min = if self.has_jitter {
            COUNT_MIN
        } else {
            EXACT_COUNT_MIN
        };
        if self.count >= count_min && self.has_reading_in_range {
            self.out_of_range_ms
        } else {
            0
        }
    }
}

//! Distinguishes a clock that was set back from a late backlog.
//!
//! Both give readings that precede the latest one. A backlog catches up or is mixed with current
//! readings, whereas such a clock stays equally far behind. The readings and runs from before its
//! step are then left out of the evaluation.
//!
//! The state is stored as a run that is no excursion. It ends with the latest reading before the
//! step, so it is read whenever an earlier run can be.

use serde::{Deserialize, Serialize};

use crate::series::summary::Reading;

/// For how long readings must stay equally late.
const STEADY_MS_MIN: i64 = 10_000;
/// Their lateness may vary by this much, plus a tenth of the time between them.
const JITTER_MS_MAX: i64 = 2000;

/// What is known about the clock of one series.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Clock {
    /// The first document after the last step, or 0.
    pub(super) first_id: i64,
    /// The latest reading since that step.
    pub(super) latest: Option<Reading>,
    late: Option<LateReading>,
}

/// A reading that has arrived after the latest one.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct LateReading {
    time: i64,
    arrival: i64,
    /// Whether an earlier one had the same time.
    is_repeated: bool,
}

impl Clock {
    /// Whether the clock has been set back, or may have been.
    pub(super) fn is_irregular(&self) -> bool {
        self.first_id > 0 || self.late.is_some()
    }

    /// Takes sorted new readings, the last arrival among them, and the series' latest reading.
    pub(super) fn observe(&mut self, readings: &[Reading], arrival: i64, stored: Reading) {
        let latest = if stored.id >= self.first_id {
            Some(stored)
        } else {
            readings
                .last()
                .copied()
                .into_iter()
                .chain(self.latest)
                .max_by_key(|reading| reading.order())
        };
        if std::mem::replace(&mut self.latest, latest) != latest {
            self.late = None;
        }
        let newest = readings.iter().max_by_key(|reading| reading.id);
        let Some(newest) = newest.filter(|own| latest.is_some_and(|latest| latest.id < own.id))
        else {
            return;
        };
        let new = LateReading {
            time: newest.time,
            arrival,
            is_repeated: false,
        };
        let old = *self.late.get_or_insert(new);
        let elapsed = arrival - old.arrival;
        let is_steady = (new.time - old.time - elapsed).abs() <= JITTER_MS_MAX + elapsed / 10;
        let has_stopped = readings.iter().all(|reading| reading.time == old.time);
        if !is_steady && !has_stopped {
            self.late = Some(new);
        } else if elapsed >= STEADY_MS_MIN {
            if is_steady || old.is_repeated {
                self.restart(readings);
            } else {
                // A single repeat can be a redelivery.
                self.late = Some(LateReading {
                    is_repeated: true,
                    ..new
                });
            }
        }
    }

    /// Records a step just before these sorted readings.
    pub(super) fn restart(&mut self, readings: &[Reading]) {
        *self = Self {
            first_id: readings.iter().map(|reading| reading.id).min().unwrap_or(0),
            latest: readings.last().copied(),
            late: None,
        };
    }
}

//! Finds devices whose clock is off.
//!
//! A time in the future shows that at once. A time in the past may belong to a backlog, so a clock
//! counts as behind only if its times advance at most twice as fast as their arrivals.

use std::collections::HashMap;
use std::time::Instant;

use menzil_documents::document::Row;
use menzil_documents::document::clock::is_local_time;
use menzil_documents::document::description::device_time;
use menzil_documents::series::DocumentReader;

use super::{RECENT_PERIOD, TOPIC_BYTES_MAX, TOPICS_MAX};
use crate::rules::ReadingRules;

const MINUTE_MS: u64 = 60_000;

/// A clock is off if it differs from the broker's by more than this.
pub(crate) const TOLERANCE_MS: u64 = 5 * MINUTE_MS;

/// A clock that is this far behind has probably never been set, even if its readings arrive together.
const UNSET_AGE_MS_MIN: u64 = 30 * 24 * 60 * MINUTE_MS;

/// For how long times are compared with their arrivals.
const COMPARISON_MS_MIN: u64 = 10_000;

/// The devices whose last reading was not made at about the time of its arrival.
#[derive(Clone, Default)]
pub struct Clocks {
    devices: HashMap<String, Observation>,
}

#[derive(Clone)]
struct Observation {
    /// The device's time minus the arrival time.
    offset_ms: i64,
    /// The arrival of the first reading of the comparison, and the range of the times since then.
    since_ms: u64,
    time_min: i64,
    time_max: i64,
    updated_at: Instant,
    is_off: bool,
    /// Whether the last time is very old. A long log from a correct clock ends with a recent one.
    is_unset: bool,
}

impl Clocks {
    /// Returns the devices whose clock is off, by topic, each with the milliseconds that it is ahead.
    pub fn offsets(&self) -> Vec<(&str, i64)> {
        let mut offsets: Vec<_> = self
            .devices
            .iter()
            .filter(|(_, seen)| {
                (seen.is_off || seen.is_unset) && seen.updated_at.elapsed() < RECENT_PERIOD
            })
            .map(|(topic, seen)| (topic.as_str(), seen.offset_ms))
            .collect();
        offsets.sort_unstable();
        offsets
    }

    /// Examines documents that have just been made.
    pub(super) fn observe(&mut self, rules: &ReadingRules, rows: &[Row]) {
        let now = Instant::now();
        if self.devices.len() >= TOPICS_MAX {
            self.devices
                .retain(|_, seen| now.duration_since(seen.updated_at) < RECENT_PERIOD);
        }
        for row in rows {
            let Some(time) = device_time(row) else {
                continue;
            };
            let offset_ms = time.saturating_sub(row.received_at.cast_signed());
            if offset_ms.unsigned_abs() > TOLERANCE_MS {
                let seen = Observation {
                    offset_ms,
                    since_ms: row.received_at,
                    time_min: time,
                    time_max: time,
                    updated_at: now,
                    is_off: offset_ms > 0,
                    is_unset: false,
                };
                self.add(&rules.reader(row), seen);
            } else if !self.devices.is_empty() {
                self.devices.remove(&*rules.reader(row).topic());
            }
        }
    }

    fn add(&mut self, reader: &DocumentReader<'_>, mut new: Observation) {
        let rule = reader.rule();
        let Some(time_field) = &rule.time_field else {
            return;
        };
        let lacks_zone = || {
            rule.clock.zone.is_none()
                && reader
                    .text_at(time_field)
                    .is_some_and(|text| is_local_time(&text))
        };
        new.is_unset = rule.clock.lateness_seconds_max.is_none()
            && new.offset_ms.unsigned_abs() >= UNSET_AGE_MS_MIN;
        let topic = reader.topic();
        if let Some(seen) = self.devices.get_mut(&*topic) {
            let elapsed_ms = new.since_ms.saturating_sub(seen.since_ms);
            let time_min = seen.time_min.min(new.time_min);
            let time_max = seen.time_max.max(new.time_max);
            new.is_off |= seen.is_off && (seen.offset_ms < 0) == (new.offset_ms < 0);
            if elapsed_ms < COMPARISON_MS_MIN {
                new = Observation {
                    since_ms: seen.since_ms,
                    time_min,
                    time_max,
                    ..new
                };
            } else {
                new.is_off |= (1..=2 * elapsed_ms).contains(&time_max.abs_diff(time_min))
                    && (rule.clock.lateness_seconds_max.is_none() || lacks_zone());
            }
            *seen = new;
        } else if self.devices.len() < TOPICS_MAX && topic.len() <= TOPIC_BYTES_MAX {
            new.is_off |= is_zone_offset(new.offset_ms) && lacks_zone();
            self.devices.insert(topic.into_owned(), new);
        }
    }
}

/// Whether an offset is within a minute of a multiple of half an hour, up to 12 hours.
fn is_zone_offset(offset_ms: i64) -> bool {
    let minutes = (offset_ms.unsigned_abs() + MINUTE_MS) / MINUTE_MS;
    minutes % 30 <= 1 && minutes / 30 <= 24
}

#[cfg(test)]
mod tests {
    use menzil_base::config::IngestRule;
    use menzil_documents::document::Source;

    use super::*;
    use crate::rules::Rules;

    /// Each reading is its arrival and its lateness, in seconds.
    fn is_off(max_lateness_seconds: Option<u64>, readings: &[(u64, u64)]) -> bool {
        let rule = IngestRule {
            topic: Some("#".to_owned()),
            time_field: Some("ts".to_owned()),
            max_lateness_seconds,
            ..IngestRule::default()
        };
        let rules = Rules::new(&[rule], "").reading_rules();
        let mut clocks = Clocks::default();
        for (arrival, lateness) in readings {
            let received_at = (1_800_000_000 + arrival) * 1000;
            let payload = format!(r#"{{"_time":{}}}"#, received_at - lateness * 1000);
            let row = Row::new(1, received_at, Source::Topic(b"a"), payload.as_bytes());
            clocks.observe(&rules, &[row]);
        }
        !clocks.offsets().is_empty()
    }

    #[test]
    fn a_clock_that_is_behind_is_told_from_a_backlog() {
        assert!(is_off(None, &[(0, 1000), (60, 1001)]));
        assert!(is_off(None, &[(0, 1000), (60, 1001), (200, 1090)]));
        assert!(is_off(None, &[(0, 1015), (0, 1000), (20, 1015)]));
        assert!(is_off(None, &[(0, 1000), (60, 1061)]));
        assert!(is_off(None, &[(0, 90 * 86_400)]));
        assert!(!is_off(None, &[(0, 39 * 86_400), (0, 86_400)]));
        assert!(!is_off(Some(2000), &[(0, 1000), (60, 1001)]));
        assert!(!is_off(None, &[(0, 1000), (60, 1001), (120, 0)]));
        assert!(!is_off(
            None,
            &[(0, 3600), (0, 3599), (20, 3000), (40, 2400)]
        ));
        assert!(!is_off(None, &[(0, 0), (0, 900), (1800, 0), (1800, 900)]));
    }
}

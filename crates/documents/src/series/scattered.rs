//! Finds the readings of devices whose clocks give each message another date.
//!
//! Each such reading needs new rollups, which take many times the space of its document. If they do
//! not fit on the disk, the document gets the field `_scattered_time` before it is stored, and is
//! then not counted until a rebuild. Cluster members and backups therefore agree on it.
//!
//! Invariant: a backlog of the last year whose readings are close together is never marked, and neither
//! is a clock that is wrong but runs steadily.

use std::borrow::Cow;
use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};

use serde::Deserialize;

use super::{State, readings};
use crate::document::Row;
use crate::document::description::device_time;

const DAY_MS: u64 = 86_400_000;
const QUARTER_HOUR_MS: i64 = 900_000;

/// Only readings whose times are further than this from their arrival are examined.
const OFFSET_MS_MIN: u64 = DAY_MS;

/// No outage of a device explains a reading that is further than this from its arrival.
const REMOTE_MS: u64 = 366 * DAY_MS;

/// A reading continues a backlog if it is this near to one of its device's last two.
const NEAR_MS: u64 = 2 * DAY_MS;

/// A clock *jumps* if it goes back by more than this from one reading to the next.
const JUMP_MS: u64 = 45 * DAY_MS;

/// A clock is *broken* if it has jumped this often, less the readings that continued a backlog.
const JUMPS_MIN: u8 = 4;
const JUMPS_MAX: u8 = 2 * JUMPS_MIN;

/// While this many clocks are broken, the devices probably share a fault, and one jump is enough.
const SHARED_FAULT_CLOCKS_MIN: usize = 8;

/// This many scattered readings are always counted, so that a short history is complete. The first
/// limit is for each device, and the second for all devices on one day.
const FREE_READINGS_PER_DEVICE: usize = 2000;
const FREE_READINGS_PER_DAY: usize = 20_000;

const CLOCKS_MAX: usize = 100_000;

/// The number of devices that the state names.
const NAMED_DEVICES_MAX: usize = 5;

const KEY: &str = r#""_scattered_time":"#;

/// The recent examined readings of a collection's devices.
#[derive(Default)]
pub struct Clocks {
    hasher: RandomState,
    by_device: HashMap<u64, Clock>,
    broken_count: usize,
    /// The day of the last arrival, and the free readings that were used on it.
    day: u64,
    free_readings: usize,
}

struct Clock {
    /// The times of the last two readings, the last one first.
    times: [i64; 2],
    /// When the last reading arrived.
    arrival: i64,
    was_scattered: bool,
    jumps: u8,
    free_readings: usize,
}

/// The documents of a batch whose times are scattered.
#[derive(Default)]
pub struct Scattered {
    positions: Vec<usize>,
    /// The number of their readings, each of which needs new rollups.
    pub readings: usize,
}

impl Clocks {
    /// Examines new documents, in the order of their arrival.
    pub fn examine(&mut self, rows: &[Row], state: &State) -> Scattered {
        let mut scattered = Scattered::default();
        if state.details.scattered_after.is_none() {
            return scattered;
        }
        let mut path = String::new();
        for (position, row) in rows.iter().enumerate() {
            let arrival = row.received_at.cast_signed();
            let is_examined = |time: &i64| time.abs_diff(arrival) > OFFSET_MS_MIN;
            let Some(time) = device_time(row).filter(is_examined) else {
                continue;
            };
            let mut count = 0;
            readings::visit(row, state, &mut path, &mut |_, _| count += 1);
            let device = self.hasher.hash_one(readings::topic(row, state));
            if count > 0
                && self.is_scattered(device, time, arrival)
                && !self.take_free_readings(device, count, row.received_at / DAY_MS)
            {
                scattered.positions.push(position);
                scattered.readings += count;
            }
        }
        scattered
    }

    fn is_scattered(&mut self, device: u64, time: i64, arrival: i64) -> bool {
        let Some(clock) = self.by_device.get_mut(&device) else {
            self.add_clock(device, time, arrival);
            return false;
        };
        let [last, _] = clock.times;
        if time.div_euclid(QUARTER_HOUR_MS) == last.div_euclid(QUARTER_HOUR_MS) {
            // It needs the same rollups as the last reading.
            return clock.was_scattered;
        }
        let last_offset = last.saturating_sub(clock.arrival);
        let drift = time.saturating_sub(arrival).abs_diff(last_offset);
        let is_steady = drift <= QUARTER_HOUR_MS.cast_unsigned();
        clock.arrival = arrival;

        self.broken_count -= usize::from(clock.is_broken());
        let is_near = clock.advance(time);
        self.broken_count += usize::from(clock.is_broken());
        let shares_fault = self.broken_count >= SHARED_FAULT_CLOCKS_MIN && clock.jumps > 0;
        let keeps_jumping = !is_near && (clock.is_broken() || shares_fault);
        clock.was_scattered = !is_steady && (keeps_jumping || time.abs_diff(arrival) > REMOTE_MS);
        clock.was_scattered
    }

    /// Returns whether this many scattered readings of the device are still free.
    fn take_free_readings(&mut self, device: u64, count: usize, day: u64) -> bool {
        if day != self.day {
            self.day = day;
            self.free_readings = 0;
        }
        let Some(clock) = self.by_device.get_mut(&device) else {
            return false;
        };
        let are_free = clock.free_readings + count <= FREE_READINGS_PER_DEVICE
            && self.free_readings + count <= FREE_READINGS_PER_DAY;
        if are_free {
            clock.free_readings += count;
            self.free_readings += count;
        }
        are_free
    }

    fn add_clock(&mut self, device: u64, time: i64, arrival: i64) {
        if self.by_device.len() >= CLOCKS_MAX {
            self.by_device.clear();
            self.broken_count = 0;
        }
        let clock = Clock {
            times: [time; 2],
            arrival,
            was_scattered: false,
            jumps: 0,
            free_readings: 0,
        };
        self.by_device.insert(device, clock);
    }
}

impl Clock {
    /// Adds a reading, and returns whether it continues a backlog.
    fn advance(&mut self, time: i64) -> bool {
        let [last, _] = self.times;
        let is_near = self.times.iter().any(|own| own.abs_diff(time) <= NEAR_MS);
        if is_near {
            self.jumps = self.jumps.saturating_sub(1);
        } else if time < last && last.abs_diff(time) > JUMP_MS {
            self.jumps = JUMPS_MAX.min(self.jumps + 1);
        }
        self.times = [time, last];
        is_near
    }

    fn is_broken(&self) -> bool {
        self.jumps >= JUMPS_MIN
    }
}

impl Scattered {
    /// Marks the documents in the rows that were examined.
    pub fn mark(&self, rows: &mut Cow<'_, [Row]>) {
        for position in &self.positions {
            if let Some(row) = rows.to_mut().get_mut(*position)
                && let Some(members) = row.doc.strip_prefix('{')
                && !members.contains(KEY)
            {
                row.doc = format!("{{{KEY}true,{members}");
            }
        }
    }
}

/// Whether a document was marked since the last rebuild.
pub(super) fn is_marked(row: &Row, state: &State) -> bool {
    #[derive(Deserialize)]
    struct Marked {
        #[serde(rename = "_scattered_time")]
        is_scattered: bool,
    }

    let applies = state.details.scattered_after.is_some_and(|id| row.id > id);
    applies
        && row.doc.contains(KEY)
        && serde_json::from_str::<Marked>(&row.doc).is_ok_and(|marked| marked.is_scattered)
}

impl State {
    /// Returns some of the devices whose marked documents were not counted.
    pub fn scattered_devices(&self) -> impl Iterator<Item = &String> {
        self.details.scattered_devices.iter()
    }

    pub(super) fn add_scattered_device(&mut self, row: &Row) {
        if self.details.scattered_devices.len() < NAMED_DEVICES_MAX {
            let device = readings::topic(row, self).into_owned();
            self.details.scattered_devices.insert(device);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = DAY_MS.cast_signed();
    const NOW: i64 = 10_000 * DAY;

    /// Takes the ages of the readings in days.
    fn count_scattered(clocks: &mut Clocks, device: u64, ages: impl Iterator<Item = i64>) -> usize {
        ages.filter(|age| clocks.is_scattered(device, NOW - age * DAY, NOW))
            .count()
    }

    fn random_ages(count: i64, span: i64) -> impl Iterator<Item = i64> {
        (0..count).map(move |number| (number * number * 7919 + number * 104_729) % span)
    }

    #[test]
    fn a_clock_that_keeps_jumping_is_broken_until_it_recovers() {
        let mut clocks = Clocks::default();
        assert!(count_scattered(&mut clocks, 0, random_ages(1000, 359)) > 900);
        assert!(count_scattered(&mut clocks, 0, 0..100) <= 1);
        assert_eq!(clocks.broken_count, 0);

        let twice = random_ages(500, 359).flat_map(|age| [age; 2]);
        assert!(count_scattered(&mut clocks, 1, twice) > 900);
    }

    #[test]
    fn remote_readings_are_scattered_unless_their_clock_runs_steadily() {
        let mut clocks = Clocks::default();
        assert_eq!(count_scattered(&mut clocks, 0, 400..500), 99);
        assert_eq!(count_scattered(&mut clocks, 1, -500..-400), 99);
        for minute in 0..1000 {
            let time = minute * 60_000;
            assert!(!clocks.is_scattered(2, time, NOW + time));
        }
    }

    #[test]
    fn backlogs_are_not_scattered_even_beside_a_shared_fault() {
        let mut clocks = Clocks::default();
        for device in 100..200 {
            assert!(count_scattered(&mut clocks, device, random_ages(100, 9001)) > 80);
        }
        let monthly = (0..12).map(|month| month * 31);
        assert_eq!(count_scattered(&mut clocks, 0, monthly.clone()), 0);
        assert_eq!(count_scattered(&mut clocks, 1, monthly.rev()), 0);
        assert_eq!(count_scattered(&mut clocks, 2, random_ages(1000, 41)), 0);
        let two_uploads = (300..330).chain(0..30);
        assert_eq!(count_scattered(&mut clocks, 3, two_uploads), 0);
    }

    #[test]
    fn free_readings_are_limited_for_each_device_and_each_day() {
        let mut clocks = Clocks::default();
        let mut count_free = |device, day| {
            clocks.is_scattered(device, 0, NOW);
            (0..100)
                .filter(|_| clocks.take_free_readings(device, 100, day))
                .count()
        };
        let first_day: Vec<_> = (0..11).map(|device| count_free(device, 1)).collect();
        assert_eq!(first_day, [20, 20, 20, 20, 20, 20, 20, 20, 20, 20, 0]);
        assert_eq!([count_free(0, 2), count_free(10, 2)], [0, 20]);
    }
}

//! Finds the readings of devices whose clocks give each message another date.
//!
//! Each such reading needs new rollups, which take many times the space of its document. If they do
//! not fit on the disk, the document gets the field `_scattered_time` before it is stored, and is
//! then not counted until a rebuild. Cluster members and backups therefore agree on it.
//!
//! Invariant: a backlog whose readings are in order, in either direction, is never marked.

use std::borrow::Cow;
use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};

use serde::Deserialize;

use super::{State, readings};
use crate::document::Row;
use crate::document::description::device_time;

const DAY_MS: u64 = 86_400_000;

/// A reading is *late* if it is older than this when it arrives. Only those are examined.
const LATE_MS: u64 = DAY_MS;

/// A reading continues a backlog if it is this near to one of its device's last two late readings.
const NEAR_MS: u64 = 2 * DAY_MS;

/// A clock *jumps* if it goes back by more than this from one late reading to the next.
const JUMP_MS: u64 = 45 * DAY_MS;

/// A clock is *broken* if it has jumped this often, less the readings that continued a backlog.
const JUMPS_MIN: u8 = 4;
const JUMPS_MAX: u8 = 2 * JUMPS_MIN;

/// While this many clocks are broken, the devices probably share a fault, and one jump is enough.
const SHARED_FAULT_CLOCKS_MIN: usize = 8;

const CLOCKS_MAX: usize = 100_000;

/// The number of devices that the state names.
const NAMED_DEVICES_MAX: usize = 5;

const KEY: &str = r#""_scattered_time":"#;

/// The recent late readings of a collection's devices.
#[derive(Default)]
pub struct Clocks {
    hasher: RandomState,
    by_device: HashMap<u64, Clock>,
    broken_count: usize,
}

struct Clock {
    /// The times of the last two late readings, the last one first.
    times: [i64; 2],
    jumps: u8,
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
            let Some(time) = device_time(row).filter(|time| is_late(row, *time)) else {
                continue;
            };
            let mut count = 0;
            readings::visit(row, state, &mut path, &mut |_, _| count += 1);
            let device = self.hasher.hash_one(readings::topic(row, state));
            if count > 0 && self.is_scattered(device, time) {
                scattered.positions.push(position);
                scattered.readings += count;
            }
        }
        scattered
    }

    fn is_scattered(&mut self, device: u64, time: i64) -> bool {
        let Some(clock) = self.by_device.get_mut(&device) else {
            self.add_clock(device, time);
            return false;
        };
        self.broken_count -= usize::from(clock.is_broken());
        let is_near = clock.advance(time);
        self.broken_count += usize::from(clock.is_broken());
        let shares_fault = self.broken_count >= SHARED_FAULT_CLOCKS_MIN && clock.jumps > 0;
        !is_near && (clock.is_broken() || shares_fault)
    }

    fn add_clock(&mut self, device: u64, time: i64) {
        if self.by_device.len() >= CLOCKS_MAX {
            self.by_device.clear();
            self.broken_count = 0;
        }
        let clock = Clock {
            times: [time; 2],
            jumps: 0,
        };
        self.by_device.insert(device, clock);
    }
}

impl Clock {
    /// Adds a late reading, and returns whether it continues a backlog.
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

fn is_late(row: &Row, time: i64) -> bool {
    time < row.received_at.saturating_sub(LATE_MS).cast_signed()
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

    fn count_scattered(clocks: &mut Clocks, device: u64, days: impl Iterator<Item = i64>) -> usize {
        days.filter(|day| clocks.is_scattered(device, day * DAY))
            .count()
    }

    fn random_days(count: i64, span: i64) -> impl Iterator<Item = i64> {
        (0..count).map(move |number| (number * number * 7919 + number * 104_729) % span)
    }

    #[test]
    fn a_clock_that_keeps_jumping_is_broken_until_it_recovers() {
        let mut clocks = Clocks::default();
        assert!(count_scattered(&mut clocks, 0, random_days(1000, 9001)) > 980);
        assert!(count_scattered(&mut clocks, 0, 0..100) <= 1);
        assert_eq!(clocks.broken_count, 0);
    }

    #[test]
    fn backlogs_are_not_scattered_even_beside_a_shared_fault() {
        let mut clocks = Clocks::default();
        for device in 100..200 {
            assert!(count_scattered(&mut clocks, device, random_days(100, 9001)) > 80);
        }
        let monthly = (0..100).map(|month| month * 31);
        assert_eq!(count_scattered(&mut clocks, 0, monthly.clone()), 0);
        assert_eq!(count_scattered(&mut clocks, 1, monthly.rev()), 0);
        assert_eq!(count_scattered(&mut clocks, 2, random_days(1000, 41)), 0);
        let two_uploads = (0..30).chain(400..430);
        assert_eq!(count_scattered(&mut clocks, 3, two_uploads), 0);
    }
}

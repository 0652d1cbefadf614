//! Keeps late readings from taking the disk space of all series.
//!
//! A reading in another quarter hour needs new rollups, which can take many times the space of its
//! document. If they do not fit on the disk, the document may get the field `_scattered_time` before it
//! is stored, and is then not counted until a rebuild. Cluster members therefore agree on it.
//!
//! A broken clock's readings are *scattered*, and are marked almost at once. Those of any other device
//! are marked only beyond its *share* for the day, or once the disk has no space for the shares. The series
//! would otherwise stay paused, retention would wait, and the collection would be blocked for every device.
//!
//! Invariant: nothing is marked while its rollups fit, and neither are the readings of a clock that is wrong
//! but runs steadily.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};

use serde::{Deserialize, Serialize};

use super::{State, readings};
use crate::document::Row;
use crate::document::description::device_time;

const DAY_MS: u64 = 86_400_000;
const QUARTER_HOUR_MS: i64 = 900_000;

/// Only readings whose times are further than this from their arrival are examined.
const OFFSET_MS_MIN: u64 = 3_600_000;

/// No outage of a device explains a reading that is further than this from its arrival.
const REMOTE_MS: u64 = 366 * DAY_MS;

/// A reading continues a backlog if it is this near to one of its device's last two.
const NEAR_MS: u64 = 2 * DAY_MS;

/// Within a quarter hour, a clock must keep pace for this long to count as steady.
const STEADY_MS_MIN: u64 = 1000;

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

/// The approximate space of a reading that needs new rollups.
const READING_BYTES: u64 = 256;

const CLOCKS_MAX: usize = 100_000;
const SEEN_MAX: usize = 200_000;

/// The number of devices that the state names.
const NAMED_DEVICES_MAX: usize = 5;

const KEY: &str = r#""_scattered_time":"#;

/// The recent examined readings of a collection's devices.
#[derive(Default)]
pub struct Clocks {
    hasher: RandomState,
    by_device: HashMap<u64, Clock>,
    /// The hashes of the device, the quarter hour and the fields of recent documents.
    seen: HashSet<u64>,
    broken_count: usize,
    /// The day of the last arrival, and the free readings and the shares that were used on it.
    day: u64,
    free_readings: usize,
    used_share_bytes: u64,
}

struct Clock {
    /// The times of the last two readings, the last one first.
    times: [i64; 2],
    /// When the last reading arrived.
    arrival: i64,
    /// The time and the arrival of the last reading, even if it was not the first of its quarter hour.
    previous: [i64; 2],
    /// How the first reading of the last quarter hour followed the previous one.
    step: Step,
    was_marked: bool,
    jumps: u8,
    free_readings: usize,
    used_share_bytes: u64,
}

/// The range of the marked documents that no rebuild has counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MarkedRange {
    pub(super) first_id: u64,
    pub(super) last_id: u64,
    /// The latest time of their readings, but no later than their arrival.
    last_time: i64,
    /// Whether some had expired at a rebuild, which has forgotten their devices.
    has_any_device: bool,
}

/// The readings of a document.
#[derive(Clone, Copy, Default)]
struct Fields {
    count: usize,
    /// The sum of the hashes of their names.
    hash: u64,
}

/// The disk space for the rollups of late readings.
pub struct RollupSpace {
    /// What is left for any reading. [`Clocks::mark`] deducts what it leaves unmarked.
    pub bytes: u64,
    /// What each device may take beyond that.
    pub share_bytes: u64,
    /// What all devices together may take beyond it.
    pub joint_bytes: u64,
    /// The number of documents that [`Clocks::mark`] has left unmarked in backlogs that do not fit.
    pub backlog_documents: usize,
}

/// How a reading follows the previous one of its device.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    /// It needs the same rollups.
    SameQuarterHour,
    /// The clock has advanced as much as the real time.
    Steady,
    Backlog,
    Scattered,
}

impl Clocks {
    /// Examines new documents in the order of their arrival, and marks those that get no rollups.
    /// Returns their ids.
    pub fn mark(
        &mut self,
        rows: &mut Cow<'_, [Row]>,
        state: &State,
        space: &mut RollupSpace,
    ) -> Vec<u64> {
        if state.details.scattered_after.is_none() {
            return Vec::new();
        }
        let mut path = String::new();
        let mut marked = Vec::new();
        for (position, row) in rows.iter().enumerate() {
            let arrival = row.received_at.cast_signed();
            let time = device_time(row).unwrap_or(arrival);
            if time.abs_diff(arrival) <= OFFSET_MS_MIN {
                continue;
            }
            let mut fields = Fields::default();
            readings::visit(row, state, &mut path, &mut |name, _| {
                fields.count += 1;
                fields.hash = fields.hash.wrapping_add(self.hasher.hash_one(name));
            });
            let device = self.hasher.hash_one(readings::topic(row, state));
            if fields.count > 0 && self.must_mark(device, [time, arrival], fields, space) {
                marked.push(position);
            }
        }
        let mut ids = Vec::new();
        for position in marked {
            if let Some(row) = rows.to_mut().get_mut(position) {
                mark_as_scattered(row);
                ids.push(row.id);
            }
        }
        ids
    }

    /// Decides on a document, given its time and its arrival.
    fn must_mark(
        &mut self,
        device: u64,
        [time, arrival]: [i64; 2],
        fields: Fields,
        space: &mut RollupSpace,
    ) -> bool {
        let count = fields.count;
        let bytes = count as u64 * READING_BYTES;
        let step = self.step(device, [time, arrival], fields);
        let fits = bytes <= space.bytes;
        self.set_day(arrival.cast_unsigned() / DAY_MS);
        let is_free = step == Step::Scattered && !fits && self.take_free_readings(device, count);
        let Some(clock) = self.by_device.get_mut(&device) else {
            return false;
        };
        clock.was_marked = match step {
            Step::SameQuarterHour => clock.was_marked,
            Step::Steady => false,
            Step::Backlog | Step::Scattered if fits => {
                space.bytes -= bytes;
                clock.used_share_bytes = 0;
                self.used_share_bytes = 0;
                false
            }
            Step::Backlog => {
                let is_in_share = clock.used_share_bytes + bytes <= space.share_bytes
                    && self.used_share_bytes + bytes <= space.joint_bytes;
                if is_in_share {
                    clock.used_share_bytes += bytes;
                    self.used_share_bytes += bytes;
                    space.backlog_documents += 1;
                }
                !is_in_share
            }
            Step::Scattered => !is_free,
        };
        clock.was_marked
    }

    /// A document with other fields needs rollups of its own, so it takes the same step as the first one
    /// of its quarter hour.
    fn step(&mut self, device: u64, [time, arrival]: [i64; 2], fields: Fields) -> Step {
        if self.seen.len() >= SEEN_MAX {
            self.seen.clear();
        }
        let key = (device, time.div_euclid(QUARTER_HOUR_MS), fields.hash);
        let has_new_fields = self.seen.insert(self.hasher.hash_one(key));
        let step = self.advance(device, time, arrival);
        let Some(clock) = self.by_device.get_mut(&device) else {
            return step;
        };
        if step != Step::SameQuarterHour {
            clock.step = step;
        }
        if has_new_fields { clock.step } else { step }
    }

    fn advance(&mut self, device: u64, time: i64, arrival: i64) -> Step {
        let Some(clock) = self.by_device.get_mut(&device) else {
            self.add_clock(device, time, arrival);
            return Step::Backlog;
        };
        let [last, _] = clock.times;
        let previous = std::mem::replace(&mut clock.previous, [time, arrival]);
        if time.div_euclid(QUARTER_HOUR_MS) == last.div_euclid(QUARTER_HOUR_MS) {
            // The first reading of a clock in another time zone looks like the start of a backlog.
            let is_steady = clock.step == Step::Backlog
                && (keeps_pace([last, clock.arrival], [time, arrival])
                    || keeps_pace(previous, [time, arrival]));
            return if is_steady {
                Step::Steady
            } else {
                Step::SameQuarterHour
            };
        }
        let drift = drift_ms([last, clock.arrival], [time, arrival]);
        let elapsed = arrival.abs_diff(clock.arrival);
        clock.arrival = arrival;

        self.broken_count -= usize::from(clock.is_broken());
        let is_near = clock.advance(time);
        self.broken_count += usize::from(clock.is_broken());
        let shares_fault = self.broken_count >= SHARED_FAULT_CLOCKS_MIN && clock.jumps > 0;
        let offset = time.abs_diff(arrival);
        let keeps_jumping = !is_near && offset > DAY_MS && (clock.is_broken() || shares_fault);
        // The last reading is the first of its quarter hour, so a backlog passes one in almost no time.
        if drift <= (2 * elapsed).min(QUARTER_HOUR_MS.cast_unsigned()) {
            Step::Steady
        } else if keeps_jumping || offset > REMOTE_MS {
            Step::Scattered
        } else {
            Step::Backlog
        }
    }

    /// Renews the limits that apply to one day.
    fn set_day(&mut self, day: u64) {
        if std::mem::replace(&mut self.day, day) != day {
            self.free_readings = 0;
            self.used_share_bytes = 0;
            for clock in self.by_device.values_mut() {
                clock.used_share_bytes = 0;
            }
        }
    }

    /// Returns whether this many scattered readings of the device are still free.
    fn take_free_readings(&mut self, device: u64, count: usize) -> bool {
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
            previous: [time, arrival],
            step: Step::Backlog,
            was_marked: false,
            jumps: 0,
            free_readings: 0,
            used_share_bytes: 0,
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

/// Returns how much a clock's offset has changed between two readings, each with its time and its arrival.
fn drift_ms(earlier: [i64; 2], later: [i64; 2]) -> u64 {
    let offset = |[time, arrival]: [i64; 2]| time.saturating_sub(arrival);
    offset(later).abs_diff(offset(earlier))
}

fn keeps_pace(earlier: [i64; 2], later: [i64; 2]) -> bool {
    let [[_, earlier_arrival], [_, later_arrival]] = [earlier, later];
    let elapsed = later_arrival.abs_diff(earlier_arrival);
    elapsed >= STEADY_MS_MIN && drift_ms(earlier, later) <= elapsed / 2
}

/// Adds the field `_scattered_time` to a document.
pub fn mark_as_scattered(row: &mut Row) {
    if let Some(members) = row.doc.strip_prefix('{') {
        row.doc = format!("{{{KEY}true,{members}");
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

    /// Returns the marked documents, if one of them may have a reading of the device from `time` on.
    pub(super) fn marked_since(&self, device: &str, time: i64) -> Option<MarkedRange> {
        let named = &self.details.scattered_devices;
        let range = self.details.marked_range?;
        let has_device =
            range.has_any_device || named.len() >= NAMED_DEVICES_MAX || named.contains(device);
        (has_device && range.last_time >= time).then_some(range)
    }

    /// Begins a rebuild, which counts the marked documents after `deleted_id`. Alerts must still know
    /// that the earlier ones are missing.
    pub(super) fn forget_marks(&mut self, deleted_id: u64) {
        self.details.scattered_devices.clear();
        let range = &mut self.details.marked_range;
        range.take_if(|range| range.first_id > deleted_id);
        if let Some(range) = range {
            range.last_id = range.last_id.min(deleted_id);
            range.has_any_device = true;
        }
    }

    /// Records a marked document whose readings have this time.
    pub(super) fn add_marked(&mut self, row: &Row, time: i64) {
        let last_time = time.min(row.received_at.cast_signed());
        let range = self.details.marked_range.get_or_insert(MarkedRange {
            first_id: row.id,
            last_id: row.id,
            last_time,
            has_any_device: false,
        });
        range.last_id = range.last_id.max(row.id);
        range.last_time = range.last_time.max(last_time);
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

    /// The readings of a document that gets none free.
    const WIDE: Fields = Fields {
        count: FREE_READINGS_PER_DEVICE + 1,
        hash: 0,
    };
    const NARROW: Fields = Fields { count: 1, hash: 0 };

    fn no_space(share_bytes: u64) -> RollupSpace {
        RollupSpace {
            bytes: 0,
            share_bytes,
            joint_bytes: share_bytes.saturating_mul(2),
            backlog_documents: 0,
        }
    }

    /// Takes the ages of the readings in days.
    fn count_scattered(clocks: &mut Clocks, device: u64, ages: impl Iterator<Item = i64>) -> usize {
        ages.filter(|age| {
            clocks.must_mark(
                device,
                [NOW - age * DAY, NOW],
                WIDE,
                &mut no_space(u64::MAX),
            )
        })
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
            assert!(!clocks.must_mark(2, [time, NOW + time], WIDE, &mut no_space(1 << 20)));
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
    fn a_backlog_takes_the_space_that_is_left_and_then_its_share() {
        let mut clocks = Clocks::default();
        let mut space = RollupSpace {
            bytes: 100 * READING_BYTES,
            ..no_space(50 * READING_BYTES)
        };
        let mut count_unmarked = |device| {
            let times = (0..1000).map(|number| NOW - 30 * DAY + number * QUARTER_HOUR_MS);
            times
                .filter(|time| !clocks.must_mark(device, [*time, NOW], NARROW, &mut space))
                .count()
        };
        assert_eq!([count_unmarked(0), count_unmarked(1)], [150, 50]);
        assert_eq!(space.backlog_documents, 100);
    }

    #[test]
    fn all_backlogs_together_have_a_limit_for_each_day() {
        let mut clocks = Clocks::default();
        let mut space = no_space(50 * READING_BYTES);
        let mut count_unmarked = |device, arrival| {
            let times = (0..40).map(|number| arrival - DAY / 2 + number * QUARTER_HOUR_MS);
            times
                .filter(|time| !clocks.must_mark(device, [*time, arrival], NARROW, &mut space))
                .count()
        };
        let first_day: Vec<_> = (0..4).map(|device| count_unmarked(device, NOW)).collect();
        assert_eq!(first_day, [40, 40, 20, 0]);
        assert_eq!(count_unmarked(0, NOW + DAY), 40);
    }

    #[test]
    fn a_clock_in_another_time_zone_loses_only_its_first_reading() {
        let mut clocks = Clocks::default();
        let marks = [0, 10_000, 20_000].map(|elapsed| {
            let times = [NOW - DAY / 4 + elapsed, NOW + elapsed];
            clocks.must_mark(0, times, NARROW, &mut no_space(0))
        });
        assert_eq!(marks, [true, false, false]);

        let after_backlog = [[0, 0], [60_000, 0], [70_000, 10_000]].map(|[time, elapsed]| {
            let times = [NOW - DAY / 4 + time, NOW + elapsed];
            clocks.must_mark(1, times, NARROW, &mut no_space(0))
        });
        assert_eq!(after_backlog, [true, true, false]);
    }

    #[test]
    fn each_set_of_fields_in_a_quarter_hour_takes_a_part_of_the_share_once() {
        let mut clocks = Clocks::default();
        let mut space = no_space(50 * READING_BYTES);
        let mut unmarked_count = 0;
        for number in 0..1000 {
            let time = NOW - 30 * DAY + number * QUARTER_HOUR_MS / 3;
            for hash in 0..10 {
                let fields = Fields { count: 1, hash };
                unmarked_count += u32::from(!clocks.must_mark(0, [time, NOW], fields, &mut space));
            }
        }
        assert_eq!(unmarked_count, 150);
    }

    #[test]
    fn free_readings_are_limited_for_each_device_and_each_day() {
        let mut clocks = Clocks::default();
        let mut count_free = |device, day| {
            clocks.advance(device, 0, NOW);
            clocks.set_day(day);
            (0..100)
                .filter(|_| clocks.take_free_readings(device, 100))
                .count()
        };
        let first_day: Vec<_> = (0..11).map(|device| count_free(device, 1)).collect();
        assert_eq!(first_day, [20, 20, 20, 20, 20, 20, 20, 20, 20, 20, 0]);
        assert_eq!([count_free(0, 2), count_free(10, 2)], [0, 20]);
    }
}

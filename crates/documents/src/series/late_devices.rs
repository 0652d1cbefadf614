//! Keeps one device's late readings from using up the disk space of a collection's series.
//!
//! A reading is *late* if its time is more than a day before its arrival. A device with a broken clock
//! can give each reading new rollups, which take many times the space of its documents. If that would
//! stop other devices, its further late readings are *excluded*: they are not counted until a rebuild.
//! The exclusions are part of the state, so every copy of the series counts the same.

use std::collections::{BTreeMap, BTreeSet};

use super::fold::TOPIC_BYTES_MAX;
use super::tables::Tables;
use super::{Series, State, readings};
use crate::Error;
use crate::document::Row;

const LATE_MS: i64 = 86_400_000;
const QUARTER_HOUR_MS: u64 = 900_000;

/// The readings of a backlog follow each other more closely than this. Others are *scattered*.
const GAP_MS_MAX: u64 = 6 * 3_600_000;

/// While disk space is short, a device is excluded once its scattered readings need this many rollups.
const SCATTERED_ROLLUPS_MIN: u64 = 10_000;
/// If the series would pause, all its late readings count, and a lower limit applies.
const WAITING_ROLLUPS_MIN: u64 = 2000;

/// The limits on the documents that are examined at each end of the uncounted ones.
const PAGES_MAX: usize = 4;
const PAGE_ROWS_MAX: u64 = 2000;

/// The newest documents are those of this period. An id is the arrival time in microseconds.
const NEWEST_MICROSECONDS: u64 = 60_000_000;

const EXCLUSIONS_MAX: usize = 100;
const SENDERS_MAX: usize = 10_000;

/// For a topic of series or of documents, the id after which its late readings are excluded.
pub(super) type Exclusions = BTreeMap<String, u64>;

/// Estimates the rollups that the late readings of each device need.
#[derive(Default)]
pub struct LateReadings {
    devices: BTreeMap<String, Estimate>,
    /// The topics whose documents name their devices.
    gateways: BTreeMap<String, Estimate>,
    /// Some of the devices that have readings which are not late.
    timely_devices: BTreeSet<String>,
}

struct Estimate {
    first_time: i64,
    last_time: i64,
    previous_time: i64,
    fields_max: u64,
    /// The readings that are in another quarter hour than the previous ones.
    new_count: u64,
    scattered_count: u64,
}

impl Series<'_> {
    /// Excludes the devices whose waiting late readings keep those of others from being counted.
    /// Returns the new state, or `None` if there is no such device.
    pub fn exclude_waiting_devices(self) -> Result<Option<State>, Error> {
        self.write_even_if_full(|tables, _| {
            let state = tables.existing_state()?;
            let last_id = tables.db.cursor(self.name)?.last_id;
            let mut late = LateReadings::default();
            let read_id = late.add_stored(tables, &state, state.counted_id, last_id)?;
            let newest_id = read_id.max(last_id.saturating_sub(NEWEST_MICROSECONDS));
            late.add_stored(tables, &state, newest_id, last_id)?;
            let causes = late.causes(WAITING_ROLLUPS_MIN, |estimate| estimate.new_count);
            exclude(tables, &causes)
        })
    }

    /// Like [`Self::exclude_waiting_devices`], for the devices that have sent too many scattered readings.
    pub fn exclude_scattered_devices(self, late: &LateReadings) -> Result<Option<State>, Error> {
        let causes = late.causes(SCATTERED_ROLLUPS_MIN, |estimate| estimate.scattered_count);
        if causes.is_empty() {
            return Ok(None);
        }
        self.write_even_if_full(|tables, _| exclude(tables, &causes))
    }
}

fn exclude(tables: &mut Tables<'_>, topics: &[&str]) -> Result<Option<State>, Error> {
    let before = tables.existing_state()?;
    let mut state = before.clone();
    let exclusions = &mut state.details.exclusions;
    for topic in topics {
        if exclusions.len() < EXCLUSIONS_MAX {
            exclusions
                .entry((*topic).to_owned())
                .or_insert(before.counted_id);
        }
    }
    if state == before {
        return Ok(None);
    }
    tables.save_if_changed(&before, state).map(Some)
}

impl State {
    /// Returns the topics or devices whose late readings are excluded.
    pub fn late_devices(&self) -> impl Iterator<Item = &String> {
        self.details.exclusions.keys()
    }
}

/// Whether the readings of a document are late and excluded.
pub(super) fn is_excluded(row: &Row, state: &State) -> bool {
    let exclusions = &state.details.exclusions;
    let excludes = |topic: &str| exclusions.get(topic).is_some_and(|after| row.id > *after);
    let time = || readings::visit_all(row, state, &mut String::new(), &mut |_, _| {});
    !exclusions.is_empty()
        && (excludes(&row.topic) || excludes(&readings::topic(row, state)))
        && is_late(row, time())
}

fn is_late(row: &Row, time: i64) -> bool {
    time < row.received_at.cast_signed() - LATE_MS
}

impl LateReadings {
    /// Adds the readings of a document, unless they are excluded already.
    pub fn add(&mut self, row: &Row, state: &State) {
        let mut count = 0;
        let time = readings::visit(row, state, &mut String::new(), &mut |_, _| count += 1);
        let device = readings::topic(row, state);
        if count == 0 || device.len() > TOPIC_BYTES_MAX {
            return;
        }
        if is_late(row, time) {
            add_to(&mut self.devices, &device, time, count);
            if device != row.topic {
                add_to(&mut self.gateways, &row.topic, time, count);
            }
        } else if self.timely_devices.len() <= EXCLUSIONS_MAX {
            self.timely_devices.insert(device.into_owned());
        }
    }

    /// Forgets the devices that have been excluded, and keeps the estimates of the others.
    pub fn remove_excluded(&mut self, state: &State) {
        for topic in state.late_devices() {
            self.devices.remove(topic);
        }
        // Their sums include those devices.
        self.gateways.clear();
    }

    /// Adds a bounded number of the documents after the id `after`. Returns the last id that it read.
    fn add_stored(
        &mut self,
        tables: &mut Tables<'_>,
        state: &State,
        mut after: u64,
        last_id: u64,
    ) -> Result<u64, Error> {
        for _ in 0..PAGES_MAX {
            let (rows, page_end) = tables.read_documents(after, last_id, PAGE_ROWS_MAX, None)?;
            for row in &rows {
                self.add(row, state);
            }
            after = page_end;
        }
        Ok(after)
    }

    /// Returns the topics to exclude. A gateway can invent names, so it is a cause if its devices
    /// together have twice the limit and none has reached it. Nobody is excluded unless another device
    /// is sending.
    fn causes(&self, rollups_min: u64, count: impl Fn(&Estimate) -> u64) -> Vec<&str> {
        let mut causes = Vec::new();
        for (estimates, limit) in [
            (&self.devices, rollups_min),
            (&self.gateways, 2 * rollups_min),
        ] {
            if causes.is_empty() {
                let exceeding = estimates
                    .iter()
                    .filter(|(_, estimate)| count(estimate).min(estimate.rollups_max()) >= limit);
                causes.extend(exceeding.map(|(topic, _)| topic.as_str()));
            }
        }
        let is_other = |device: &String| !causes.contains(&device.as_str());
        if !self.timely_devices.iter().any(is_other) {
            causes.clear();
        }
        causes
    }
}

fn add_to(estimates: &mut BTreeMap<String, Estimate>, topic: &str, time: i64, count: u64) {
    if let Some(estimate) = estimates.get_mut(topic) {
        estimate.add(time, count);
    } else if estimates.len() < SENDERS_MAX {
        estimates.insert(topic.to_owned(), Estimate::new(time, count));
    }
}

impl Estimate {
    fn new(time: i64, count: u64) -> Self {
        Self {
            first_time: time,
            last_time: time,
            previous_time: time,
            fields_max: count,
            new_count: count,
            scattered_count: 0,
        }
    }

    fn add(&mut self, time: i64, count: u64) {
        let period = |time: i64| time.unsigned_abs() / QUARTER_HOUR_MS;
        if period(time) != period(self.previous_time) {
            self.new_count += count;
        }
        if time.abs_diff(self.previous_time) > GAP_MS_MAX {
            self.scattered_count += count;
        }
        self.first_time = self.first_time.min(time);
        self.last_time = self.last_time.max(time);
        self.previous_time = time;
        self.fields_max = self.fields_max.max(count);
    }

    /// A shuffled backlog returns to the same quarter hours.
    fn rollups_max(&self) -> u64 {
        (self.last_time.abs_diff(self.first_time) / QUARTER_HOUR_MS + 1) * self.fields_max
    }
}

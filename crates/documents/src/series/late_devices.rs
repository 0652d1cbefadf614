//! Keeps one device's late readings from using up the disk space of a collection's series.
//!
//! A reading is *late* if its time is more than a day before its arrival. A device with a broken clock
//! can give each reading new rollups, which take many times the space of its documents. If that pauses
//! the series of other devices, its further late readings are *excluded*: they are not counted until
//! a rebuild. The exclusions are part of the state, so every copy of the series counts the same.

use std::collections::{BTreeMap, BTreeSet};

use super::summary::Resolution;
use super::tables::Tables;
use super::{Series, State, readings};
use crate::Error;
use crate::document::Row;

const LATE_MS: i64 = 86_400_000;

/// A device is excluded if its late readings in the examined documents need this many rollups.
const ROLLUPS_MIN: usize = 2000;

/// The limits on the documents that are examined at each end of the uncounted ones.
const PAGES_MAX: usize = 4;
const PAGE_ROWS_MAX: u64 = 2000;

/// The newest documents are those of this period. An id is the arrival time in microseconds.
const NEWEST_MICROSECONDS: u64 = 60_000_000;

const EXCLUSIONS_MAX: usize = 100;

/// For a topic of series or of documents, the id after which its late readings are excluded.
pub(super) type Exclusions = BTreeMap<String, u64>;

/// What some uncounted documents would add to the series.
#[derive(Default)]
struct Sample {
    /// For each topic of series and of documents, the rollups that its late readings need.
    rollup_counts: BTreeMap<Sender, usize>,
    /// The quarter hours of each device's late readings.
    periods: BTreeSet<(String, i64)>,
    /// The devices that have readings which are not late.
    timely_devices: BTreeSet<String>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Sender {
    Device(String),
    /// A topic whose documents name their devices.
    Gateway(String),
}

impl Series<'_> {
    /// Excludes the late readings of the devices that keep the readings of others from being counted.
    /// Returns the new state, or `None` if there is no such device.
    pub fn exclude_late_devices(self) -> Result<Option<State>, Error> {
        self.write_even_if_full(|tables, _| {
            let before = tables.existing_state()?;
            let last_id = tables.db.cursor(self.name)?.last_id;
            let mut sample = Sample::default();
            let read_id = sample.add_documents(tables, &before, before.counted_id, last_id)?;
            let newest_id = read_id.max(last_id.saturating_sub(NEWEST_MICROSECONDS));
            sample.add_documents(tables, &before, newest_id, last_id)?;

            let mut state = before.clone();
            let exclusions = &mut state.details.exclusions;
            let room = EXCLUSIONS_MAX.saturating_sub(exclusions.len());
            for topic in sample.causes().into_iter().take(room) {
                exclusions
                    .entry(topic.to_owned())
                    .or_insert(before.counted_id);
            }
            if state == before {
                return Ok(None);
            }
            tables.save_if_changed(&before, state).map(Some)
        })
    }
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

impl Sample {
    /// Adds a bounded number of the documents after the id `after`. Returns the last id that it read.
    fn add_documents(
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

    fn add(&mut self, row: &Row, state: &State) {
        let mut count = 0;
        let time = readings::visit(row, state, &mut String::new(), &mut |_, _| count += 1);
        let device = readings::topic(row, state).into_owned();
        if count == 0 || device.len() > super::fold::TOPIC_BYTES_MAX {
            return;
        }
        let period = Resolution::QuarterHour.period_start(time);
        if !is_late(row, time) {
            self.timely_devices.insert(device);
        } else if self.periods.insert((device.clone(), period)) {
            if device != row.topic {
                let gateway = Sender::Gateway(row.topic.clone());
                *self.rollup_counts.entry(gateway).or_default() += count;
            }
            *self
                .rollup_counts
                .entry(Sender::Device(device))
                .or_default() += count;
        }
    }

    /// Returns the topics to exclude. A gateway is a cause only if no single device is, because it can
    /// invent names. Nobody is excluded unless another device is waiting.
    fn causes(&self) -> Vec<&str> {
        let mut devices = Vec::new();
        let mut gateways = Vec::new();
        for (sender, count) in &self.rollup_counts {
            match sender {
                Sender::Device(topic) if *count >= ROLLUPS_MIN => devices.push(topic.as_str()),
                Sender::Gateway(topic) if *count >= ROLLUPS_MIN => gateways.push(topic.as_str()),
                Sender::Device(_) | Sender::Gateway(_) => {}
            }
        }
        let causes = if devices.is_empty() {
            gateways
        } else {
            devices
        };
        let is_other = |device: &String| !causes.contains(&device.as_str());
        if self.timely_devices.iter().any(is_other) {
            causes
        } else {
            Vec::new()
        }
    }
}

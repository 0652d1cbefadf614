//! Time series of the numbers in a collection's documents (ADR 0035).
//!
//! A *reading* is one number in a document, and a *series* has the readings of one topic and field.
//! A series stores its latest reading and its *rollups*, each of which summarizes a quarter hour,
//! hour or day. *Counting* a document adds its readings to the series. In a cluster, a node's
//! series have a *gap* if documents were deleted before the node could count them.
//!
//! Documents are counted in the order of their ids. Invariant: the series include each reading of
//! the documents up to [`State::counted_id`] exactly once. A rollup accepts a document only if its
//! id is higher than every id in the rollup, so counting a document again changes nothing.

pub mod alerts;
mod arrivals;
pub mod correction;
mod fold;
mod limits;
mod progress;
mod query;
mod reading_rule;
mod readings;
mod repeats;
mod scattered;
mod size;
mod state;
mod step;
mod summary;
mod tables;
mod transfer;

use std::time::Instant;

use menzil_model::CollectionName;

use self::fold::Aggregator;
pub use self::fold::SkippedReadings;
pub use self::limits::topic_series_max;
pub use self::progress::Progress;
pub use self::query::{Bucket, LatestReading, Plan, Range};
pub use self::reading_rule::{FieldRange, ReadingRule};
pub use self::readings::{DocumentReader, Skip};
pub use self::repeats::Repeats;
pub use self::scattered::{Clocks, RollupSpace, mark_as_scattered};
pub use self::state::{Settings, State};
pub use self::step::{Step, parse_duration};
pub use self::summary::Resolution;
use self::tables::Tables;
pub use self::transfer::{Page, Position, Rewind, StablePages};
use crate::Error;
use crate::control::{CHECK_INTERVAL, QueryControl};
use crate::document::Row;
use crate::sink::pool::READ_TIMEOUT;
use crate::sink::transaction::Database;
use crate::sink::{Cursor, Retention};

/// The limits on the documents that one call of [`Series::backfill`] counts.
const BACKFILL_PAGES_MAX: usize = 6;
const BACKFILL_BYTES_MAX: usize = 4 * tables::PAGE_BYTES;

/// A transaction stops counting at the document with which it reaches this many *updates*. An update
/// changes a series' latest reading, or its rollups for one quarter hour.
const UPDATES_MAX: usize = 200_000;

/// The updates of a typical document. A backfill reads no larger pages than it is likely to count.
const DOCUMENT_UPDATES: usize = 10;

/// The series of one collection.
#[derive(Clone, Copy)]
pub struct Series<'a> {
    database: &'a dyn Database,
    name: &'a CollectionName,
    updates_max: usize,
}

impl<'a> Series<'a> {
    /// Creates a handle on a collection's series, without any I/O.
    pub fn new(database: &'a dyn Database, name: &'a CollectionName) -> Self {
        Self {
            database,
            name,
            updates_max: UPDATES_MAX,
        }
    }

    /// Lowers the number of latest readings and quarter hours that one transaction updates. With 0,
    /// an append leaves its documents to a backfill.
    #[must_use]
    pub fn with_updates_max(self, updates_max: usize) -> Self {
        Self {
            updates_max: updates_max.min(UPDATES_MAX),
            ..self
        }
    }

    /// Reads the state. Returns `None` if the collection has never had series.
    pub fn state(self) -> Result<Option<State>, Error> {
        #[expect(
            clippy::redundant_closure_for_method_calls,
            reason = "the method is not generic over the lifetime"
        )]
        self.read(Instant::now() + READ_TIMEOUT, |tables| tables.state())
    }

    /// Reads the state on the node that writes the series, and creates missing tables. Returns
    /// `None` if the collection has never had series.
    ///
    /// The gap flag is cleared, because that node has every document that is still uncounted.
    /// Unlike [`Series::state`], this also works while a lost SQLite file is being fetched from
    /// other nodes.
    pub fn open(self) -> Result<Option<State>, Error> {
        self.write_even_if_full(|tables, _| {
            let Some(before) = tables.state()? else {
                return Ok(None);
            };
            let mut state = before.clone();
            state.has_gap = false;
            state.forget_unreached_limits();
            if !tables.all_exist()? {
                return tables.create(state).map(Some);
            }
            tables.save_if_changed(&before, state).map(Some)
        })
    }

    /// Waits until the series have counted the documents that are stored now. `is_enabled` says
    /// whether series are configured for the collection. If they are not, nothing counts the
    /// documents, so the call fails instead of waiting.
    pub fn wait_until_aggregated(
        self,
        is_enabled: bool,
        deadline: Instant,
    ) -> Result<State, Error> {
        let name = self.name;
        let mut target_id = None;
        loop {
            let (state, is_correcting) = self.read(Instant::now() + READ_TIMEOUT, |tables| {
                let last_id = tables.db.cursor(name)?.last_id;
                target_id.get_or_insert(last_id);
                Ok((tables.state()?, correction::is_running(tables)?))
            })?;
            match state {
                Some(_) if is_correcting && Instant::now() >= deadline => {
                    return Err(tables::being_corrected());
                }
                Some(_) if is_correcting => {}
                Some(state) if Some(state.counted_id) >= target_id => return Ok(state),
                None if !is_enabled => return Err(tables::series_not_found(name)),
                Some(_) if !is_enabled => {
                    return Err(Error::Invalid(format!(
                        "the series of collection {name} lack its latest documents: set series = \
                         true in its ingest rule again"
                    )));
                }
                Some(_) | None if Instant::now() >= deadline => {
                    return Err(Error::Unavailable(format!(
                        "the series of collection {name} are being filled from its documents, and \
                         have reached _id {} of {}: try again later",
                        state.map_or(0, |state| state.counted_id),
                        target_id.unwrap_or(0)
                    )));
                }
                Some(_) | None => {}
            }
            std::thread::sleep(CHECK_INTERVAL / 2);
            QueryControl::current().check_not_stopped()?;
        }
    }

    /// Creates the series if they are missing. The settings apply to the documents not yet counted.
    pub fn configure(self, settings: &Settings) -> Result<State, Error> {
        self.write_even_if_full(|tables, _| {
            let before = tables.state_or_create()?;
            let mut state = before.clone();
            if settings.series_max != state.details.series_max {
                tables.end_limits(&mut state)?;
            }
            state.configure(settings);
            tables.save_if_changed(&before, state)
        })
    }

    /// Stores rows like [`crate::sink::Sink::append`]. It counts them in the same transaction,
    /// unless earlier documents are still to be counted. Rows beyond the limit on updates are left
    /// to [`Series::backfill`].
    pub fn append(
        self,
        rows: &[Row],
        from: Cursor,
        to: Cursor,
    ) -> Result<(State, SkippedReadings), Error> {
        self.write(|tables| {
            tables.db.append(self.name, rows, from, to)?;
            let before = tables.existing_state()?;
            let mut aggregator = Aggregator::new(before.clone());
            if before.counted_id >= from.last_id {
                aggregator.count(tables, rows, to.last_id, self.updates_max)?;
            }
            let (state, skipped) = aggregator.finish(tables)?;
            Ok((tables.save_if_changed(&before, state)?, skipped))
        })
    }

    /// Adds the readings of a bounded number of stored documents to the series, up to the id
    /// `until`. Returns the new state, and the readings that a limit excluded.
    pub fn backfill(self, until: u64) -> Result<(State, SkippedReadings), Error> {
        self.write_even_if_full(|tables, rows_max| {
            let before = tables.existing_state()?;
            let mut until = until.min(tables.db.cursor(self.name)?.last_id);
            // Alerts compare new readings with the rollups, which must first have the earlier ones.
            if let Some(alerts) = before.alerts()
                && alerts.checked_id > before.counted_id
            {
                until = until.min(alerts.checked_id);
            }
            let mut aggregator = Aggregator::new(before.clone());
            let rows_max = rows_max.min(self.updates_max.div_ceil(DOCUMENT_UPDATES) as u64);
            let mut bytes = 0;
            for _ in 0..BACKFILL_PAGES_MAX {
                let is_full =
                    bytes >= BACKFILL_BYTES_MAX || aggregator.updates() >= self.updates_max;
                if aggregator.state.counted_id >= until || is_full {
                    break;
                }
                // `None` selects the documents of all topics.
                let (rows, last) =
                    tables.read_documents(aggregator.state.counted_id, until, rows_max, None)?;
                bytes += rows.iter().map(|row| row.doc.len()).sum::<usize>();
                aggregator.count(tables, &rows, last, self.updates_max)?;
            }
            let (state, skipped) = aggregator.finish(tables)?;
            Ok((tables.save_if_changed(&before, state)?, skipped))
        })
    }

    /// Deletes a bounded number of documents up to the id `id_max`, and returns that number.
    pub fn trim_documents(self, retention: Retention, id_max: u64) -> Result<u64, Error> {
        let id_max = i64::try_from(id_max).unwrap_or(i64::MAX);
        self.write_even_if_full(|tables, rows_max| {
            tables.db.trim(self.name, retention, rows_max, id_max)
        })
    }

    /// Deletes a bounded number of the rollups that begin before their cutoff time, and returns
    /// that number. `starts` has the cutoffs for quarter hours, hours and days.
    pub fn trim_rollups(self, starts: [i64; 3]) -> Result<u64, Error> {
        self.write_even_if_full(|tables, rows_max| {
            let before = tables.existing_state()?;
            let mut state = before.clone();
            let mut cutoffs = starts.into_iter().zip(before.details.starts);
            if cutoffs.any(|(new, old)| new < old) {
                tables.end_limits(&mut state)?;
            }
            state.details.starts = starts;
            let deleted = tables.delete_expired(&mut state, rows_max)?;
            tables.save_if_changed(&before, state)?;
            Ok(deleted)
        })
    }

    fn read<T>(
        self,
        deadline: Instant,
        mut work: impl FnMut(&mut Tables<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut result = None;
        self.database.run_read(deadline, &mut |db| {
            result = Some(work(&mut Tables::new(db, self.name))?);
            Ok(())
        })?;
        result.ok_or_else(|| tables::series_not_found(self.name))
    }

    /// Runs a transaction that stores documents or rollups.
    fn write<T>(
        self,
        mut work: impl FnMut(&mut Tables<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut result = None;
        self.database.run_write(&mut |db| {
            result = Some(work(&mut Tables::new(db, self.name))?);
            Ok(())
        })?;
        result.ok_or_else(|| tables::series_not_found(self.name))
    }

    /// Runs a transaction that must also work on a full disk. `work` gets the number of rows that
    /// it may change.
    fn write_even_if_full<T>(
        self,
        mut work: impl FnMut(&mut Tables<'_>, u64) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut result = None;
        self.database.run_deletion(&mut |db, rows_max| {
            result = Some(work(&mut Tables::new(db, self.name), rows_max)?);
            Ok(())
        })?;
        result.ok_or_else(|| tables::series_not_found(self.name))
    }
}

//! Copies series to another node or to a backup, page by page while they change.
//!
//! A series has the numbers, or readings, of one topic and field. A rollup summarizes one series
//! for one period. Counting a document adds its readings to the rollups. A node's series have a gap
//! if documents were deleted before the node counted them.
//!
//! The pages of one transfer cover every document that the source had counted at its first page,
//! and some rollups also cover later ones. The receiver counts the later documents again, and each
//! rollup skips those that it already has.

mod stable;

use std::time::Instant;

use serde::{Deserialize, Serialize};

pub use self::stable::StablePages;
use super::Series;
use super::alerts::AlertPage;
use super::arrivals::Arrival;
use super::state::State;
use super::summary::{Resolution, Summary};
use super::tables::{
    self, Entry, LATEST_COLUMNS, LATEST_SELECT_LIST, RollupRow, SUMMARY_COLUMNS,
    SUMMARY_SELECT_LIST, Tables,
};
use crate::Error;
use crate::sink::pool::READ_TIMEOUT;

/// The rows that one page examines. With the longest names, a page is smaller than 8 MiB.
const PAGE_ROWS: usize = 4000;

/// Where a transfer continues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The receiver has counted the documents up to this id.
    since: u64,
    /// The last id that the source had counted at the first page, or `None` before that page.
    counted_id: Option<u64>,
    /// The table that is being read: 0 for the latest values, and 1 to 3 for the rollups of quarter
    /// hours, hours and days.
    table: usize,
    /// The time and series of the last row.
    after: Option<(i64, i64)>,
}

/// A part of a transfer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Page {
    source: State,
    position: Position,
    /// The topic, field and summary of each row. Names are sent because each copy numbers its
    /// series separately.
    rows: Vec<(String, String, Summary)>,
    /// The position of the next page, or `None` in the last page.
    pub next: Option<Position>,
    /// In a backup, the series are followed by pages that contain only alerts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    alerts: Option<Box<AlertPage>>,
}

/// Adjusts the pages of a backup for a restore to an earlier time, the restore point. It removes
/// the rollups that include later documents.
pub struct Rewind {
    /// The ids of the restored documents.
    first_id: i64,
    last_id: i64,
    /// The documents after this id are to be counted again.
    counted_id: i64,
    /// Whether a rollup keeps later readings, because its earlier documents have been deleted.
    pub is_inexact: bool,
}

impl Position {
    /// Returns the start of a transfer to a receiver with the given state. `None` means that the
    /// receiver has no series yet.
    pub fn start(receiver: Option<&State>) -> Self {
        let since = receiver.map_or(0, |state| state.counted_id);
        Self {
            since,
            ..Self::default()
        }
    }

    fn resolution(self) -> Option<Resolution> {
        Resolution::ALL.get(self.table.checked_sub(1)?).copied()
    }

    /// Returns the start of the next table, or `None` after the last.
    fn next_table(self) -> Option<Self> {
        if self.table >= Resolution::ALL.len() {
            return None;
        }
        Some(Self {
            table: self.table + 1,
            after: None,
            ..self
        })
    }

    /// Returns the statement that reads the page. The columns of a summary or a reading are
    /// followed by the time, the series, the topic and the field. A latest reading has its series'
    /// highest document id in place of the time.
    fn statement(self, tables: &Tables<'_>, arrival_id: &str) -> String {
        let series = &tables.series;
        // The default sorts before every row.
        let (time, number) = self.after.unwrap_or((i64::MIN + 1, 0));
        match self.resolution() {
            Some(resolution) => format!(
                "SELECT {SUMMARY_SELECT_LIST}, time, series, topic, field FROM {} CROSS JOIN {series} USING (series) \
                 WHERE (time, series) > ({time}, {number}) ORDER BY time, series LIMIT {PAGE_ROWS}",
                tables.rollups(resolution)
            ),
            None => format!(
                "SELECT {LATEST_SELECT_LIST}, {arrival_id}, series, topic, field FROM {series} AS own \
                 WHERE series > {number} ORDER BY series LIMIT {PAGE_ROWS}"
            ),
        }
    }
}

impl From<AlertPage> for Page {
    fn from(alerts: AlertPage) -> Self {
        Self {
            source: State::default(),
            position: Position::default(),
            rows: Vec::new(),
            next: Some(Position::default()),
            alerts: Some(alerts.into()),
        }
    }
}

impl Page {
    /// Returns the state of the series from which the page was read.
    pub fn source(&self) -> &State {
        &self.source
    }

    /// Whether the page need not be sent, because it is empty and not the last.
    pub fn is_redundant(&self) -> bool {
        self.rows.is_empty() && self.next.is_some()
    }

    /// The highest id of a document that the page can cover.
    fn last_id(&self) -> u64 {
        self.source.counted_id.max(self.source.replay_id)
    }
}

impl Rewind {
    /// Creates the rewind of a collection whose restored documents have the ids from `first_id` to
    /// `last_id`.
    pub fn new(first_id: u64, last_id: u64) -> Self {
        Self {
            first_id: first_id.cast_signed(),
            last_id: last_id.cast_signed(),
            counted_id: last_id.cast_signed(),
            is_inexact: false,
        }
    }

    /// Removes the readings after the restore point from a page. Call it with each page in order.
    pub fn apply(&mut self, page: &mut Page) {
        if let Some(alerts) = &mut page.alerts {
            alerts.rewind(self.last_id);
        }
        let has_latest_readings = page.position.resolution().is_none();
        page.rows.retain_mut(|(_, _, summary)| {
            // The rollups supply the last arrival before the restore point.
            if has_latest_readings && summary.max_id > self.last_id {
                summary.max_id = summary.min_id;
            }
            if summary.max_id <= self.last_id {
                return true;
            }
            if summary.min_id > self.last_id {
                return false;
            }
            // The rollup spans the restore point. If its earlier documents are all restored, the
            // rollup is dropped and they are counted again. Otherwise it cannot be rebuilt, and is
            // kept.
            if summary.min_id >= self.first_id {
                self.counted_id = self.counted_id.min(summary.min_id - 1);
                false
            } else {
                self.is_inexact = true;
                true
            }
        });
        // The restored series may count documents again, under other limits.
        page.source.details.earlier_limits.clear();
        let counted_id = &mut page.position.counted_id;
        *counted_id = counted_id.map(|id| id.min(self.counted_id.cast_unsigned()));
    }
}

impl Series<'_> {
    /// Reads a page. Returns `None` if the collection has no series.
    pub fn read_page(self, position: Position) -> Result<Option<Page>, Error> {
        self.read(Instant::now() + READ_TIMEOUT, |tables| {
            let Some(source) = tables.state()? else {
                return Ok(None);
            };
            let counted_id = position.counted_id.or(Some(source.counted_id));
            let position = Position {
                counted_id,
                ..position
            };
            let arrival_id = tables.arrival_id_sql()?;
            let select = position.statement(tables, &arrival_id);

            let mut rows = Vec::new();
            let mut count = 0;
            let mut after = None;
            tables.db.select(&select, None, &mut |row| {
                let (summary, time_column) = match position.resolution() {
                    Some(_) => (tables::summary_from_row(row)?, SUMMARY_COLUMNS),
                    None => (
                        Summary {
                            max_id: row.integer(LATEST_COLUMNS)?,
                            ..Summary::from_reading(tables::reading_from_row(row, 0)?)
                        },
                        LATEST_COLUMNS,
                    ),
                };
                count += 1;
                after = Some((row.integer(time_column)?, row.integer(time_column + 1)?));
                // Omit the rows whose documents the receiver has already counted.
                if summary.max_id.cast_unsigned() > position.since {
                    let topic = row.text(time_column + 2)?;
                    let field = row.text(time_column + 3)?;
                    rows.push((topic.to_owned(), field.to_owned(), summary));
                }
                Ok(())
            })?;

            let has_more_rows = count == PAGE_ROWS && position.table <= Resolution::ALL.len();
            let next = if has_more_rows {
                Some(Position { after, ..position })
            } else {
                position.next_table()
            };
            Ok(Some(Page {
                source,
                position,
                rows,
                next,
                alerts: None,
            }))
        })
    }

    /// Stores one page and returns the new state. Call it with the pages of a transfer in order.
    pub fn write_page(self, page: &Page) -> Result<State, Error> {
        if let Some(alerts) = &page.alerts {
            return self.write_alert_page(alerts);
        }
        self.write(|tables| {
            let before = tables.state_or_create()?;
            let mut state = before.clone();
            let entries = page.rows.iter().map(|(topic, field, summary)| Entry {
                topic,
                field,
                latest: summary.last,
                first_id: summary.min_id,
                arrival: Arrival::from_id(summary.max_id),
                gateway: None,
            });
            // The source has already applied the limit on the number of series.
            let numbers =
                tables.upsert_series(&mut state, &entries.collect::<Vec<_>>(), u64::MAX)?;
            if let Some(resolution) = page.position.resolution() {
                let mut rollups = Vec::new();
                for ((_, _, summary), number) in page.rows.iter().zip(numbers) {
                    if let Some(number) = number {
                        rollups.push(RollupRow::new(resolution, number, *summary));
                    }
                }
                tables.replace_rollups(resolution, &rollups)?;
            }

            for (_, _, summary) in &page.rows {
                state.include_time(summary.time());
            }
            if !page.rows.is_empty() {
                state.replay_id = state.replay_id.max(page.last_id());
            }
            // The last page completes the transfer, unless the receiver has now counted fewer
            // documents than when the transfer began. That happens if its SQLite file was replaced
            // meanwhile, and it then lacks the rows that the transfer omitted.
            let is_last_page = page.next.is_none();
            let has_lost_progress = before.counted_id < page.position.since;
            if is_last_page && !has_lost_progress {
                state.copy_settings_from(&page.source);
                let counted_id = page.position.counted_id.unwrap_or(0);
                state.counted_id = state.counted_id.max(counted_id);
                state.has_gap = false;
                if let Some((first, _)) = page.source.details.times {
                    state.include_time(first);
                }
            }
            tables.save_if_changed(&before, state)
        })
    }

    /// Counts a bounded number of a follower's documents, to approach the leader's state `source`.
    ///
    /// Returns the follower's new state, and whether to call this again. If the final state has a
    /// gap, the follower needs a transfer.
    pub fn catch_up_step(self, source: &State) -> Result<(State, bool), Error> {
        let mut may_count = true;
        let (state, deleted) = self.write_even_if_full(|tables, rows_max| {
            let before = tables.state_or_create()?;
            let mut state = before.clone();
            state.copy_settings_from(source);
            if let (Some(own), Some(source)) = (&mut state.details.alerts, source.alerts()) {
                own.follow(source);
            }
            if state.counted_id >= source.counted_id {
                state.has_gap = false;
            }
            if let Some(limits) = state.limits_of_next_document() {
                state.details.series_max = limits.series_max;
            }
            let mut deleted = tables.delete_under_earlier_limits(&mut state, rows_max)?;
            // A later reading must not be added to a rollup that is still to be deleted.
            may_count = deleted == 0;
            if may_count {
                deleted = tables.delete_expired(&mut state, rows_max)?;
            }
            Ok((tables.save_if_changed(&before, state)?, deleted))
        })?;
        if !may_count || state.has_gap || state.counted_id >= source.counted_id {
            return Ok((state, deleted > 0));
        }
        let limits = state.limits_of_next_document();
        let until = limits.map_or(u64::MAX, |limits| limits.counted_id);
        let (filled, _) = self.backfill(until.min(source.counted_id))?;
        let has_advanced = filled.counted_id > state.counted_id;
        // Late readings can make rollups that have already expired, which the next step deletes.
        let can_expire = limits.is_some() || source.details.starts != [0; 3];
        let has_more = has_advanced && (can_expire || filled.counted_id < source.counted_id);
        Ok((filled, has_more || deleted > 0))
    }
}

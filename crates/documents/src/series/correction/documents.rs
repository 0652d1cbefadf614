//! The steps of a correction that read documents. The first deletes the selected documents and
//! marks their rollups as stale. The second counts the remaining documents of those rollups.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use super::rollups::Source;
use super::{Action, Corrector, Key, Step, sql_list};
use crate::Error;
use crate::document::Row;
use crate::series::arrivals::Arrival;
use crate::series::summary::{Reading, Summary};
use crate::series::{Resolution, readings, tables};
use crate::sink::compact_json_bytes;

/// How long one step evaluates a filter.
const FILTER_TIME_MAX: Duration = Duration::from_millis(100);

/// A step ends with the document that reaches this size, which limits its number of readings.
const STEP_BYTES_MAX: usize = 256 << 10;

/// A reading with the number of its series.
struct SeriesReading {
    series: i64,
    reading: Reading,
}

impl SeriesReading {
    fn key(&self, resolution: Resolution) -> Key {
        Key {
            time: resolution.period_start(self.reading.time),
            series: self.series,
        }
    }
}

impl Corrector<'_, '_> {
    pub(super) fn delete_documents(&mut self, after: u64) -> Result<Step, Error> {
        let Action::DeleteDocuments(selection) = self.run.correction.action.clone() else {
            return Ok(Step::Finished);
        };
        let selector = selection.parse()?;
        let last_id = selection.last_id.min(self.run.correction.position.last_id);
        let (rows, mut reached_id) = self.read_page(after, last_id)?;
        let began = Instant::now();
        let mut selected = Vec::new();
        for row in rows {
            let id = row.id;
            match selector.has_document(&row, &self.state, None) {
                Ok(true) => selected.push(row),
                // The preview has reported such errors. Here, one would stop the collection.
                Ok(false) | Err(Error::Invalid(_)) => {}
                Err(error) => return Err(error),
            }
            if began.elapsed() >= FILTER_TIME_MAX {
                reached_id = id;
                break;
            }
        }

        if !selected.is_empty() {
            let first_id = tables::first_id(self.tables)?.cast_unsigned();
            self.delete_rows(&selected)?;
            self.advance_series_deletions(first_id)?;
            if self.run.correction.position.has_series() {
                let readings = self.readings_of(&selected)?;
                self.mark_stale(&readings)?;
                self.keep_arrivals(&selected, &readings)?;
                self.tables.mark_runs(&mut self.state, &selected)?;
            }
        }
        Ok(if reached_id < last_id {
            Step::DeleteDocuments { after: reached_id }
        } else if self.run.recount_ids.is_empty() {
            self.first_step_of(Resolution::QuarterHour)
        } else {
            Step::Recount {
                after: (self.run.recount_ids.first - 1).cast_unsigned(),
            }
        })
    }

    pub(super) fn recount(&mut self, after: u64) -> Result<Step, Error> {
        let last_id = self.run.recount_ids.last.cast_unsigned();
        let (rows, reached_id) = self.read_page(after, last_id)?;
        let readings = self.readings_of(&rows)?;
        for resolution in Resolution::ALL {
            let keys = readings.iter().map(|reading| reading.key(resolution));
            let mut rollups = self.load_rollups(resolution, keys.collect())?;
            rollups.retain(|key, rollup| {
                rollup.is_stale
                    && self.source(resolution, *key, &rollup.summary) == Source::Documents
            });
            for found in &readings {
                // An earlier document belongs to a deleted series of the same name.
                if let Some(rollup) = rollups.get_mut(&found.key(resolution))
                    && found.reading.id >= rollup.summary.min_id
                {
                    let summary = Summary::from_reading(found.reading);
                    if rollup.summary.count == 0 {
                        rollup.summary = summary;
                    } else {
                        rollup.summary.merge(&summary);
                    }
                }
            }
            self.store_rollups(resolution, &rollups)?;
        }
        Ok(if reached_id < last_id {
            Step::Recount { after: reached_id }
        } else {
            self.first_step_of(Resolution::QuarterHour)
        })
    }

    /// Returns the documents of one step, and the id after which the next step starts.
    fn read_page(&mut self, after: u64, last_id: u64) -> Result<(Vec<Row>, u64), Error> {
        let (mut rows, mut reached_id) =
            self.tables
                .read_documents(after, last_id, self.rows_max, None)?;
        let mut bytes = 0;
        for row in &rows {
            bytes += row.doc.len();
            if bytes >= STEP_BYTES_MAX {
                reached_id = row.id;
                break;
            }
        }
        rows.retain(|row| row.id <= reached_id);
        Ok((rows, reached_id))
    }

    fn delete_rows(&mut self, rows: &[Row]) -> Result<(), Error> {
        let name = self.tables.name;
        let db = &mut *self.tables.db;
        let table = db.table(name.as_str());
        let ids = sql_list(rows.iter().map(|row| row.id));
        let count = db.execute(&format!("DELETE FROM {table} WHERE id IN ({ids})"))?;
        let bytes: u64 = rows.iter().map(|row| compact_json_bytes(&row.doc)).sum();
        let collections = db.table("_collections");
        // A valid name contains no quotes.
        db.execute(&format!(
            "UPDATE {collections} SET count = CASE WHEN count > {count} THEN count - {count} ELSE 0 END, \
             bytes = CASE WHEN bytes > {bytes} THEN bytes - {bytes} ELSE 0 END WHERE name = '{name}'"
        ))?;
        self.run.outcome.documents += count;
        Ok(())
    }

    /// Keeps alerts from taking the deletion of the oldest documents for their expiry. `previous_id` was
    /// the lowest id before it.
    fn advance_series_deletions(&mut self, previous_id: u64) -> Result<(), Error> {
        let first_id = tables::first_id(self.tables)?.cast_unsigned();
        let first_id = first_id.min(self.run.correction.position.last_id + 1);
        for deletion in &mut self.state.details.deletions {
            if deletion.first_id >= previous_id {
                deletion.first_id = first_id;
            }
        }
        Ok(())
    }

    /// Records when deleted readings arrived, because their devices were not silent then.
    fn keep_arrivals(&mut self, rows: &[Row], readings: &[SeriesReading]) -> Result<(), Error> {
        if self.state.alerts().is_none() {
            return Ok(());
        }
        let by_id: HashMap<_, _> = rows
            .iter()
            .map(Arrival::from_row)
            .map(|arrival| (arrival.id, arrival))
            .collect();
        let last_arrivals = readings
            .iter()
            .filter_map(|found| Some((found.series, *by_id.get(&found.reading.id)?)))
            .collect();
        self.tables.save_arrivals(&last_arrivals)
    }

    /// Marks the rollups that include these readings, and empties those to be counted again.
    fn mark_stale(&mut self, readings: &[SeriesReading]) -> Result<(), Error> {
        for resolution in Resolution::ALL {
            let keys = readings.iter().map(|reading| reading.key(resolution));
            let mut rollups = self.load_rollups(resolution, keys.collect())?;
            let mut marked = BTreeMap::new();
            for found in readings {
                let key = found.key(resolution);
                if let Some(rollup) = rollups.get_mut(&key)
                    && !rollup.is_stale
                    && (rollup.summary.min_id..=rollup.summary.max_id).contains(&found.reading.id)
                {
                    rollup.is_stale = true;
                    if self.source(resolution, key, &rollup.summary) == Source::Documents {
                        rollup.summary.count = 0;
                        self.run.recount_ids.include(rollup.summary.min_id);
                        self.run.recount_ids.include(rollup.summary.max_id);
                    }
                    self.run.times.include(found.reading.time);
                    self.run.numbers.include(key.series);
                    marked.insert(key, *rollup);
                }
            }
            self.store_rollups(resolution, &marked)?;
        }
        Ok(())
    }

    /// Returns the readings that belong to existing series, in the order of their documents.
    fn readings_of(&mut self, rows: &[Row]) -> Result<Vec<SeriesReading>, Error> {
        let topics: Vec<_> = rows
            .iter()
            .map(|row| readings::topic(row, &self.state))
            .collect();
        let distinct: BTreeSet<&str> = topics.iter().map(|topic| &**topic).collect();
        let select = format!(
            "SELECT topic, field, series FROM {} WHERE topic",
            self.tables.series
        );
        let mut numbers = HashMap::<String, HashMap<String, i64>>::new();
        self.tables
            .db
            .select(&select, Some(&Vec::from_iter(distinct)), &mut |row| {
                let fields = numbers.entry(row.text(0)?.to_owned()).or_default();
                fields.insert(row.text(1)?.to_owned(), row.integer(2)?);
                Ok(())
            })?;

        let mut found = Vec::new();
        let mut path = String::new();
        for (row, topic) in rows.iter().zip(&topics) {
            let Some(fields) = numbers.get(&**topic) else {
                continue;
            };
            let mut values = BTreeMap::new();
            let time = readings::visit(row, &self.state, &mut path, &mut |field, value| {
                if let Some(number) = fields.get(field) {
                    values.entry(*number).or_insert(value);
                }
            });
            let id = row.id.cast_signed();
            found.extend(values.into_iter().map(|(series, value)| SeriesReading {
                series,
                reading: Reading { value, time, id },
            }));
        }
        Ok(found)
    }
}

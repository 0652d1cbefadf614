//! Reads the rollups of the series that a query has selected.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

use super::{BUFFERED_CELLS_MAX, Reader};
use crate::Error;
use crate::series::step::Step;
use crate::series::summary::{Resolution, Summary};
use crate::series::tables::{self, SUMMARY_COLUMNS, SUMMARY_SELECT_LIST, Tables};

/// The most rollups that one statement looks up, unless a single period has more.
const STATEMENT_ROLLUPS_MAX: usize = 4 * BUFFERED_CELLS_MAX;

/// The same for a search, which ends at its first result.
const SEARCH_ROLLUPS_MAX: usize = 1024;

/// The most periods that one statement names.
const PERIODS_MAX: usize = 2000;

/// Coarser rollups that replace deleted ones, although they do not align with the buckets.
pub(super) struct Fallback {
    pub(super) resolution: Resolution,
    /// The time up to which they are used. It is the start of one of their periods.
    pub(super) end: i64,
}

impl Reader<'_> {
    /// Returns the fallbacks for the time that `source` no longer covers, the coarsest first. Their
    /// periods are not longer than the step.
    pub(super) fn choose_fallbacks(
        &self,
        source: Resolution,
        step: Step,
        bounds: &[i64],
    ) -> Vec<Fallback> {
        let mut fallbacks = Vec::new();
        let mut covered_since = self.complete_since(source, bounds);
        for resolution in Resolution::ALL {
            let length = resolution.milliseconds();
            let since = self.complete_since(resolution, bounds);
            if since < covered_since && length <= step.milliseconds() {
                let end = resolution.period_start(covered_since + length - 1);
                fallbacks.insert(0, Fallback { resolution, end });
                covered_since = since;
            }
        }
        fallbacks
    }

    /// Returns the time that decides which bucket gets a fallback's rollup. It is the middle of the
    /// period, unless all readings are known to be on one side of that.
    pub(super) fn representative_time(&self, resolution: Resolution, summary: &Summary) -> i64 {
        let middle = resolution.period_start(summary.time()) + resolution.milliseconds() / 2;
        let first = self.state.details.times.map_or(0, |(first, _)| first);
        middle.max(first).min(summary.time())
    }

    /// Returns the time of the selected series' first reading, as precisely as the rollups have it.
    pub(super) fn first_time(&self) -> Result<Option<i64>, Error> {
        let Some((first, last)) = self.state.time_range() else {
            return Ok(None);
        };
        let mut found = None;
        let mut times = first..last + 1;
        let longest_kept = self.longest_kept_resolution();
        // Each resolution narrows the search to one of its periods.
        for resolution in Resolution::ALL.into_iter().rev() {
            let is_complete = resolution.select(self.state.details.deleted_before) <= times.start;
            let is_usable = resolution == longest_kept || (found.is_some() && is_complete);
            if is_usable && let Some(start) = self.first_period(resolution, times.clone())? {
                times = start.max(first)..start + resolution.milliseconds();
                found = Some(times.start);
            }
        }
        Ok(found)
    }

    /// Returns the time of the selected series' last reading.
    pub(super) fn last_time(&self) -> Result<Option<i64>, Error> {
        let Some(mut last) = self.members.iter().map(|(series, _)| series.time).max() else {
            return Ok(None);
        };
        // A reading from the future need not be its series' latest value.
        let resolution = self.longest_kept_resolution();
        self.read_rollups(resolution, &[last + 1, i64::MAX], &mut |_, summary| {
            last = last.max(summary.time());
        })?;
        Ok(Some(last))
    }

    /// Reads the rollups that overlap the buckets.
    pub(super) fn read_rollups(
        &self,
        resolution: Resolution,
        bounds: &[i64],
        each: &mut dyn FnMut(usize, &Summary),
    ) -> Result<(), Error> {
        let (Some(from), Some(to)) = (bounds.first(), bounds.last()) else {
            return Ok(());
        };
        self.scan(
            resolution,
            *from..*to,
            STATEMENT_ROLLUPS_MAX,
            &mut |group, summary| {
                each(group, summary);
                ControlFlow::Continue(())
            },
        )
    }

    /// Returns the resolution that reaches back furthest, and the coarsest in a tie.
    fn longest_kept_resolution(&self) -> Resolution {
        self.choose_resolution(&[]).unwrap_or(Resolution::Day)
    }

    /// Returns the start of the first period that overlaps `times` and has a rollup.
    fn first_period(
        &self,
        resolution: Resolution,
        times: Range<i64>,
    ) -> Result<Option<i64>, Error> {
        let mut first = None;
        self.scan(resolution, times, SEARCH_ROLLUPS_MAX, &mut |_, summary| {
            let start = resolution.period_start(summary.time());
            first = Some(start.min(first.unwrap_or(start)));
            ControlFlow::Break(())
        })?;
        Ok(first)
    }

    /// Reads the rollups that overlap `times`, with statements of about `rollups_max` lookups that
    /// follow each other in time. If `each` breaks, the current statement is still read to its end.
    fn scan(
        &self,
        resolution: Resolution,
        times: Range<i64>,
        rollups_max: usize,
        each: &mut dyn FnMut(usize, &Summary) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let Some((first, last)) = self.state.time_range() else {
            return Ok(());
        };
        let from = times.start.max(first);
        let to = times.end.min(last + 1);
        if self.members.is_empty() || from >= to {
            return Ok(());
        }

        let groups: BTreeMap<_, _> = self
            .members
            .iter()
            .map(|(series, group)| (series.number, *group))
            .collect();
        let numbers = join_with_commas(groups.keys().copied());
        let length = resolution.milliseconds();
        let batch_size = (rollups_max / groups.len()).clamp(1, PERIODS_MAX);
        let mut remaining = Some(resolution.period_start(from));
        while let Some(from) = remaining.take() {
            self.check_deadline_and_cancellation()?;
            self.series.read(self.deadline, |tables| {
                let table = tables.rollups(resolution);
                // One wrong clock can leave decades without rollups, which are skipped here.
                let Some(start) = first_stored_time(tables, &table, from..to)? else {
                    return Ok(());
                };
                let mut periods =
                    (start / length..=(to - 1) / length).map(|period| period * length);
                let times = join_with_commas(periods.by_ref().take(batch_size));
                remaining = periods.next();
                let select = format!(
                    "SELECT {SUMMARY_SELECT_LIST}, series FROM {table} \
                     WHERE time IN ({times}) AND series IN ({numbers})"
                );
                tables.db.select(&select, None, &mut |row| {
                    if let Some(group) = groups.get(&row.integer(SUMMARY_COLUMNS)?)
                        && each(*group, &tables::summary_from_row(row)?).is_break()
                    {
                        remaining = None;
                    }
                    Ok(())
                })
            })?;
        }
        Ok(())
    }
}

/// Returns the first of `times` at which any series has a rollup.
fn first_stored_time(
    tables: &mut Tables<'_>,
    table: &str,
    times: Range<i64>,
) -> Result<Option<i64>, Error> {
    let Range { start, end } = times;
    let select = format!("SELECT time FROM {table} WHERE time >= {start} ORDER BY time LIMIT 1");
    let mut first = None;
    tables.db.select(&select, None, &mut |row| {
        first = Some(row.integer(0)?);
        Ok(())
    })?;
    Ok(first.filter(|time| *time < end))
}

fn join_with_commas(numbers: impl Iterator<Item = i64>) -> String {
    numbers
        .map(|number| number.to_string())
        .collect::<Vec<_>>()
        .join(",")
}

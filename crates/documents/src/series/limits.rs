//! Limits the number of a collection's series. Earlier limits are remembered, so that a cluster
//! member that is behind counts and deletes what the leader did. Counting a document adds its
//! readings to the series.
//!
//! Invariant: earlier limits delete only rollups that the leader has deleted.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

use super::size::select_integer;
use super::tables::{Entry, Tables, topic_literal};
use super::{Resolution, State};
use crate::Error;
use crate::sink::Dialect;

/// The number of earlier limits that are kept.
const HISTORY_MAX: usize = 16;

/// Limits that ended because `series_max` changed or a retention was lengthened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EarlierLimits {
    /// The last document that was counted under these limits.
    pub(super) counted_id: u64,
    pub(super) series_max: u64,
    /// For each resolution, the time before which all rollups had been deleted.
    starts: [i64; 3],
}

/// Returns how many of a collection's `series_max` series one topic or device may have.
pub fn topic_series_max(series_max: u64) -> u64 {
    (series_max / 2)
        .clamp(100, 1000)
        .max(series_max / 100)
        .min(series_max)
}

/// Counts the series of *gateways*, which are topics whose messages name their devices. A gateway can
/// invent names, so it gets the last tenth of `series_max` only within the share of one device.
#[derive(Default)]
pub(super) struct GatewayCounts<'a> {
    /// The stored series of each gateway, up to the share.
    stored: HashMap<&'a str, u64>,
    /// The series that are not stored yet, by topic.
    added: BTreeMap<&'a str, u64>,
}

impl<'a> GatewayCounts<'a> {
    pub(super) fn add(&mut self, topic: &'a str) {
        *self.added.entry(topic).or_default() += 1;
    }

    /// Whether the entry's gateway may have no further series.
    pub(super) fn refuses(
        &mut self,
        tables: &mut Tables<'_>,
        state: &State,
        entry: &Entry<'a>,
    ) -> Result<bool, Error> {
        let series_max = state.details.series_max;
        let reserve = series_max - series_max / 10..series_max;
        let Some(gateway) = entry.gateway else {
            return Ok(false);
        };
        if !reserve.contains(&state.details.series_count) {
            return Ok(false);
        }
        let share = topic_series_max(series_max);
        // `0` is the character after `/`.
        let start = format!("{gateway}/");
        let end = format!("{gateway}0");
        let stored = match self.stored.get(gateway) {
            Some(count) => *count,
            None => tables.count_series(&start, &end, share)?,
        };
        let mut count = stored;
        let is_full = count >= share
            || self
                .added
                .range(start.as_str()..end.as_str())
                .any(|(_, added)| {
                    count += added;
                    count >= share
                });
        // A full gateway need not be counted again.
        self.stored
            .insert(gateway, if is_full { share } else { stored });
        Ok(is_full)
    }
}

impl State {
    /// Assigns a number to a series that begins with the document `id`, unless a limit prevents
    /// that. `topic_count` counts the series of its topic.
    pub(super) fn admit_series(
        &mut self,
        series_max: u64,
        topic_count: &mut u64,
        id: u64,
    ) -> Option<i64> {
        let details = &mut self.details;
        let exceeds_share = details.shares_after.is_some_and(|after| id > after)
            && *topic_count >= topic_series_max(series_max);
        if exceeds_share || details.series_count >= series_max {
            return None;
        }
        *topic_count += 1;
        details.series_count += 1;
        details.last_series += 1;
        Some(details.last_series)
    }

    /// Whether the limits have changed since the document with this id was counted.
    pub fn has_changed_limits_since(&self, id: u64) -> bool {
        let last = self.details.earlier_limits.last();
        last.is_some_and(|limits| limits.counted_id >= id)
    }

    /// Returns the limits for the next document, unless the current ones apply to it.
    pub(super) fn limits_of_next_document(&self) -> Option<EarlierLimits> {
        let mut history = self.details.earlier_limits.iter().copied();
        history.find(|limits| limits.counted_id > self.counted_id)
    }

    /// Forgets the limits that this node has not reached, when it begins to write the series.
    pub(super) fn forget_unreached_limits(&mut self) {
        let history = &mut self.details.earlier_limits;
        history.retain(|limits| limits.counted_id <= self.counted_id);
    }
}

impl Tables<'_> {
    /// Counts at most `limit` of the series whose topics are from `start` to before `end`.
    fn count_series(&mut self, start: &str, end: &str, limit: u64) -> Result<u64, Error> {
        let topic = match self.db.dialect() {
            Dialect::Sqlite => "topic",
            Dialect::Postgres => r#"topic COLLATE "C""#,
        };
        let select = format!(
            "SELECT count(*) FROM (SELECT 1 FROM {} WHERE {topic} >= {} AND {topic} < {} \
             LIMIT {limit}) AS found",
            self.series,
            topic_literal(start),
            topic_literal(end)
        );
        Ok(select_integer(self, &select)?.cast_unsigned())
    }

    /// Adds the current limits to the earlier ones. Call it before changing them.
    pub(super) fn end_limits(&mut self, state: &mut State) -> Result<(), Error> {
        let ended = EarlierLimits {
            counted_id: state.counted_id,
            series_max: state.details.series_max,
            starts: self.applied_cutoffs(state)?,
        };
        let history = &mut state.details.earlier_limits;
        let is_repetition = history
            .last()
            .is_some_and(|last| last.counted_id == ended.counted_id && last.starts == ended.starts);
        if ended.counted_id > 0 && !is_repetition {
            history.push(ended);
            history.drain(..history.len().saturating_sub(HISTORY_MAX));
        }
        Ok(())
    }

    /// Returns cutoffs that exclude the rollups that retention has yet to delete.
    pub(super) fn applied_cutoffs(&mut self, state: &State) -> Result<[i64; 3], Error> {
        let mut starts = state.details.starts;
        for (resolution, start) in Resolution::ALL.into_iter().zip(&mut starts) {
            let table = self.rollups(resolution);
            let select = format!("SELECT time FROM {table} ORDER BY time LIMIT 1");
            self.db.select(&select, None, &mut |row| {
                *start = row.integer(0)?.min(*start);
                Ok(())
            })?;
        }
        Ok(starts)
    }

    /// Deletes at most `rows_max` rollups under the limits that ended at this node's last counted
    /// document. A node with a gap skips the later documents, so it also applies their limits.
    pub(super) fn delete_under_earlier_limits(
        &mut self,
        state: &mut State,
        rows_max: u64,
    ) -> Result<u64, Error> {
        for limits in state.details.earlier_limits.clone() {
            let id = limits.counted_id;
            if id == state.counted_id || (state.has_gap && id > state.counted_id) {
                let deleted = self.delete_before(state, limits.starts, Some(id), rows_max)?;
                if deleted > 0 {
                    return Ok(deleted);
                }
            }
        }
        Ok(0)
    }
}

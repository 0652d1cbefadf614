//! Describes how far counting and retention have got in a collection, and brings a restored
//! collection to the same point. Counting a document adds its readings to the series.

use serde::{Deserialize, Serialize};

use super::tables::{self, Tables};
use super::{Series, State};
use crate::Error;
use crate::sink::Retention;

/// What a collection had counted and deleted at one moment. The journal stores it as JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Progress {
    /// The last id that had been assigned. Later documents are not described.
    pub(super) last_id: u64,
    /// The documents up to this id had been deleted.
    pub(super) deleted_id: u64,
    /// The documents that arrived before this time had been deleted. After a step of the clock,
    /// they need not be those with the lowest ids.
    received_at_min: u64,
    pub(super) series: Option<State>,
}

impl Progress {
    /// The last id that had been assigned.
    pub fn last_id(&self) -> u64 {
        self.last_id
    }

    /// The last id that had been counted, or `None` if the collection had no series.
    pub fn counted_id(&self) -> Option<u64> {
        self.series.as_ref().map(|state| state.counted_id)
    }

    /// Whether the collection had series, even if they were turned off.
    pub fn has_series(&self) -> bool {
        self.series.is_some()
    }
}

impl Series<'_> {
    /// Reads the progress on the node that writes the collection.
    pub fn progress(self) -> Result<Progress, Error> {
        // Unlike a read, this transaction does not compete with queries for a connection.
        self.write_even_if_full(|tables, _| {
            let last_id = tables.db.cursor(self.name)?.last_id;
            let first_id = tables::first_id(tables)?.cast_unsigned();
            let table = tables.db.table(self.name.as_str());
            let select = format!("SELECT received_at FROM {table} ORDER BY received_at LIMIT 1");
            let mut received_at_min = 0;
            tables.db.select(&select, None, &mut |row| {
                received_at_min = row.integer(0)?.cast_unsigned();
                Ok(())
            })?;
            Ok(Progress {
                last_id,
                deleted_id: first_id.saturating_sub(1).min(last_id),
                received_at_min,
                series: applied_state(tables)?,
            })
        })
    }

    /// Counts documents and deletes rollups until the series have reached `progress`. Series that
    /// are past it do not change.
    pub fn repeat_counting(self, progress: &Progress) -> Result<(), Error> {
        let Some(source) = &progress.series else {
            return Ok(());
        };
        if self
            .state()?
            .is_some_and(|state| state.counted_id > source.counted_id)
        {
            return Ok(());
        }
        let state = self.write(|tables| {
            let before = tables.state_or_create()?;
            let mut state = before.clone();
            state.copy_settings_from(source);
            state.has_gap = false;
            let times = state.details.deleted_before.iter_mut();
            for (time, own) in times.zip(before.details.deleted_before) {
                *time = own.max(*time);
            }
            tables.save_if_changed(&before, state)
        })?;
        if let Some(alerts) = source.alerts()
            && state.counted_id < source.counted_id
        {
            let definitions: Vec<_> = alerts.definitions().cloned().collect();
            // An id is the arrival time in microseconds.
            self.define_alerts(&definitions, 0, state.counted_id.cast_signed() / 1000)?;
            self.repeat_ends_of_silences(source.counted_id)?;
        }
        self.count_all(source.counted_id, source.retention_cutoffs())
    }

    /// Deletes the documents that had been deleted at `progress`.
    pub fn repeat_deletions(self, progress: &Progress) -> Result<(), Error> {
        let by_id = Retention {
            documents_max: Some(0),
            ..Retention::default()
        };
        while self.trim_documents(by_id, progress.deleted_id)? > 0 {}
        let by_age = Retention {
            received_at_min: Some(progress.received_at_min),
            ..Retention::default()
        };
        while self.trim_documents(by_age, progress.last_id)? > 0 {}
        Ok(())
    }

    /// Counts all documents up to the id `until`, and deletes all rollups before their `cutoffs`.
    pub fn count_all(self, until: u64, cutoffs: [i64; 3]) -> Result<(), Error> {
        let mut previous_id = None;
        loop {
            // Expired series are deleted first, so that they do not count towards `series_max`.
            while self.trim_rollups(cutoffs)? > 0 {}
            let (state, _) = self.backfill(until)?;
            if previous_id.replace(state.counted_id) == Some(state.counted_id) {
                return Ok(());
            }
        }
    }
}

/// Reads the state, with cutoffs that exclude the rollups that retention has yet to delete.
fn applied_state(tables: &mut Tables<'_>) -> Result<Option<State>, Error> {
    let Some(mut state) = tables.state()? else {
        return Ok(None);
    };
    state.details.starts = tables.applied_cutoffs(&state)?;
    // The journal has a separate record of each earlier limit.
    state.details.earlier_limits.clear();
    Ok(Some(state))
}

//! Decides when a collection's series look for a device whose late readings use up the disk.

use std::time::{Duration, Instant};

use menzil_documents::Error;
use menzil_documents::document::Row;
use menzil_documents::series::{LateReadings, State};
use menzil_documents::sink::Cursor;

use crate::writer::Target;

/// How often paused series examine their waiting documents.
const SEARCH_INTERVAL: Duration = Duration::from_secs(3);

/// The estimates begin again after this time, so that a few late readings a day never add up.
const ESTIMATE_PERIOD: Duration = Duration::from_hours(24);

#[derive(Default)]
pub(super) struct LateDeviceSearch {
    /// When the waiting documents were last examined, and the id of the last document then.
    last_search: Option<(Instant, u64)>,
    /// The readings since some time at which disk space was short.
    recent: Option<(Instant, LateReadings)>,
}

impl LateDeviceSearch {
    /// Examines new documents while disk space is short. Returns the new state if it excludes a device.
    pub(super) fn observe(
        &mut self,
        target: &Target<'_>,
        rows: &[Row],
        state: &State,
    ) -> Result<Option<State>, Error> {
        self.recent
            .take_if(|(since, _)| since.elapsed() >= ESTIMATE_PERIOD);
        let (_, late) = self
            .recent
            .get_or_insert_with(|| (Instant::now(), LateReadings::default()));
        for row in rows {
            late.add(row, state);
        }
        let changed = target.series()?.exclude_scattered_devices(late)?;
        if let Some(state) = &changed {
            late.remove_excluded(state);
        }
        Ok(changed)
    }

    /// Examines the documents of series that would pause. Returns the new state if it excludes a device.
    pub(super) fn search_waiting(
        &mut self,
        target: &Target<'_>,
        cursor: Cursor,
    ) -> Result<Option<State>, Error> {
        let is_due = self
            .last_search
            .is_none_or(|(time, id)| id != cursor.last_id && time.elapsed() >= SEARCH_INTERVAL);
        if !is_due {
            return Ok(None);
        }
        let changed = target.series()?.exclude_waiting_devices()?;
        self.last_search = changed.is_none().then(|| (Instant::now(), cursor.last_id));
        if let Some(state) = &changed
            && let Some((_, late)) = &mut self.recent
        {
            late.remove_excluded(state);
        }
        Ok(changed)
    }
}

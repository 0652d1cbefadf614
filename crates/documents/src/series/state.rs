//! The progress and the settings of a collection's series, which are stored with them.
//!
//! A series has the numbers, or readings, of one topic and field. A rollup summarizes one series
//! for one period, and a resolution is a length of that period. A document is counted once its
//! readings are in the rollups.

use serde::{Deserialize, Serialize};

use super::limits::EarlierLimits;

/// The number of earlier values of `time_fields` that are kept. Queries need them when they compute
/// their result from old documents instead of rollups.
const HISTORY_MAX: usize = 16;

/// The settings of a collection's series, which come from its ingest rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The paths of the fields in which a device reports the time of its readings, for documents
    /// without `_time`. These fields get no series.
    pub time_fields: Vec<String>,
    /// The limit on the number of series.
    pub series_max: u64,
}

/// The state of one collection's series. It is a row of the table `_rollups`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The documents up to this id are counted.
    pub counted_id: u64,
    /// Some rollups may already have the documents up to this id, because the rollups were copied
    /// from elsewhere or remained when another table was lost.
    pub(super) replay_id: u64,
    /// Whether this node may lack documents that it has not counted. It must then get the rollups
    /// from another node.
    pub has_gap: bool,
    pub(super) details: Details,
}

/// The part of the state that is stored as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Details {
    /// The history of [`Settings::time_fields`]. Each element has a document id, and the fields
    /// that apply to the documents after that id.
    pub(super) time_fields: Vec<(u64, Vec<String>)>,
    pub(super) series_max: u64,
    pub(super) series_count: u64,
    /// The highest identifier that has been assigned to a series.
    pub(super) last_series: i64,
    /// The earliest and the latest time of a reading.
    pub(super) times: Option<(i64, i64)>,
    /// For each resolution, the time before which retention deletes rollups.
    pub(super) starts: [i64; 3],
    /// For each resolution, the time before which rollups have been deleted. Unlike `starts`, it
    /// does not move back when the retention is lengthened.
    pub(super) deleted_before: [i64; 3],
    /// The limits that have ended, the oldest first. Release 0.3.0 ignores them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) earlier_limits: Vec<EarlierLimits>,
}

impl State {
    /// The earliest and the latest time for which there can be rollups.
    pub fn time_range(&self) -> Option<(i64, i64)> {
        let start = self.details.starts.into_iter().min()?;
        let (first, last) = self.details.times?;
        (start <= last).then_some((first.max(start), last))
    }

    /// Whether rollups were lost, and are about to be made again.
    pub fn is_rebuilding(&self) -> bool {
        self.counted_id == 0 && self.replay_id > 0
    }

    /// For each resolution, the time before which retention deletes rollups.
    pub fn retention_cutoffs(&self) -> [i64; 3] {
        self.details.starts
    }

    pub(super) fn configure(&mut self, settings: &Settings) {
        let Details { time_fields, .. } = &mut self.details;
        if time_fields.last().map(|(_, fields)| fields) != Some(&settings.time_fields) {
            // Drop the settings under which no document was counted.
            time_fields.retain(|(after, _)| *after < self.counted_id);
            time_fields.drain(..time_fields.len().saturating_sub(HISTORY_MAX));
            time_fields.push((self.counted_id, settings.time_fields.clone()));
        }
        self.details.series_max = settings.series_max;
        self.has_gap = false;
    }

    /// Copies the settings and the retention times from the state on another node or in a backup.
    pub(super) fn copy_settings_from(&mut self, source: &Self) {
        self.details
            .time_fields
            .clone_from(&source.details.time_fields);
        self.details.series_max = source.details.series_max;
        self.details.starts = source.details.starts;
        self.details.deleted_before = source.details.deleted_before;
        self.details
            .earlier_limits
            .clone_from(&source.details.earlier_limits);
    }

    /// Returns the time fields that apply to the document with this id.
    pub(super) fn time_fields(&self, id: u64) -> &[String] {
        let history = &self.details.time_fields;
        let found = history.iter().rfind(|(after, _)| *after < id);
        found
            .or_else(|| history.first())
            .map_or(&[], |(_, fields)| fields)
    }

    pub(super) fn include_time(&mut self, time: i64) {
        let (first, last) = self.details.times.unwrap_or((time, time));
        self.details.times = Some((first.min(time), last.max(time)));
    }
}

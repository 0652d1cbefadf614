//! The progress and the settings of a collection's series, which are stored with them.
//!
//! A series has the numbers, or readings, of one topic and field. A rollup summarizes one series
//! for one period, and a resolution is a length of that period. A document is counted once its
//! readings are in the rollups.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::alerts::AlertState;
use super::correction::Selection;
use super::limits::EarlierLimits;
use super::reading_rule::{ReadingRule, RuleHistory};
use super::scattered::MarkedRange;

/// The number of earlier values of `time_fields` that are kept. Queries need them when they compute
/// their result from old documents instead of rollups.
const HISTORY_MAX: usize = 16;

/// The settings of a collection's series, which come from its ingest rules.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The paths of the fields in which a device reports the time of its readings, for documents
    /// without `_time`. These fields get no series.
    pub time_fields: Vec<String>,
    /// How documents are read, or `None` while a member runs release 0.3.0.
    pub rules: Option<Vec<ReadingRule>>,
    /// The limit on the number of series.
    pub series_max: u64,
    /// Whether new documents are checked for [repeats](super::Repeats).
    pub drops_repeats: bool,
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
    /// The history of [`Settings::rules`].
    #[serde(default, skip_serializing_if = "RuleHistory::is_empty")]
    pub(super) rules: RuleHistory,
    pub(super) series_max: u64,
    pub(super) series_count: u64,
    /// The document after which each topic gets only a share of `series_max`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) shares_after: Option<u64>,
    /// Whether documents may have been marked as repeats.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) skips_repeats: bool,
    /// The document after which those that are marked as scattered are not counted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) scattered_after: Option<u64>,
    /// Some devices of such documents.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) scattered_devices: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) marked_range: Option<MarkedRange>,
    /// The deletions of series, each with the documents that were stored at its time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) deletions: Vec<Selection>,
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
    /// The alerts, which are copied separately from the settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) alerts: Option<AlertState>,
}

impl State {
    /// Returns the state of the alerts, or `None` if the collection has never had any.
    pub fn alerts(&self) -> Option<&AlertState> {
        self.details.alerts.as_ref()
    }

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
        if let Some(rules) = &settings.rules {
            self.details.rules.set(self.counted_id, rules);
        }
        self.details.series_max = settings.series_max;
        self.details.skips_repeats |= settings.drops_repeats;
        // The settings have rules once no member runs release 0.3.0, which has no shares and
        // counts scattered readings.
        if settings.rules.is_some() {
            self.details.shares_after.get_or_insert(self.counted_id);
            self.details.scattered_after.get_or_insert(0);
        }
        self.has_gap = false;
    }

    /// Makes the settings apply to all documents. The time of those up to `last_id` is then read
    /// from their time field again, instead of `_time`.
    pub(super) fn reinterpret(&mut self, settings: &Settings, last_id: u64) {
        self.details.time_fields = vec![(0, settings.time_fields.clone())];
        self.details.skips_repeats = settings.drops_repeats;
        if let Some(rules) = &settings.rules {
            self.details.scattered_after = Some(last_id);
            self.details.rules.replace(rules, last_id);
        }
    }

    /// Whether the topic of a series can differ from that of its documents.
    pub(super) fn has_devices(&self) -> bool {
        self.details.rules.has_devices()
    }

    /// Copies the settings and the retention times from the state on another node or in a backup.
    pub(super) fn copy_settings_from(&mut self, source: &Self) {
        self.details
            .time_fields
            .clone_from(&source.details.time_fields);
        self.details.rules.clone_from(&source.details.rules);
        self.details.series_max = source.details.series_max;
        self.details.shares_after = source.details.shares_after;
        self.details.skips_repeats = source.details.skips_repeats;
        self.details.scattered_after = source.details.scattered_after;
        self.details
            .scattered_devices
            .clone_from(&source.details.scattered_devices);
        self.details.marked_range = source.details.marked_range;
        self.details.deletions.clone_from(&source.details.deletions);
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

//! Finds the time that a device has stated, if its series cannot be sorted by that time.

use std::ops::Range;

use crate::document::description::SENML_TIME_FIELD;
use crate::document::{Row, leaves};
use crate::series::reading_rule::ReadingRule;
use crate::series::state::State;

/// The stated times that are compared: those from the year 1900 to the year 9999.
const TIMES: Range<i64> = -2_208_988_800_000..253_370_764_800_000;

#[derive(Default)]
pub(super) struct StatedTimes {
    rules: Vec<ReadingRule>,
    time_fields: Vec<String>,
    has_zone: bool,
}

impl StatedTimes {
    pub(super) fn new(state: &State) -> Self {
        let rules = state.details.rules.rules_of(u64::MAX).unwrap_or_default();
        let mut time_fields = state.time_fields(u64::MAX).to_vec();
        if rules.iter().any(|rule| rule.senml == Some(true)) {
            time_fields.push(SENML_TIME_FIELD.to_owned());
        }
        Self {
            rules: rules.to_vec(),
            time_fields,
            has_zone: rules.iter().any(|rule| rule.clock.zone.is_some()),
        }
    }

    /// Returns the stated time of a document that is stored with `time`, if the arrival time has
    /// replaced it, or if it is a local time that occurs twice.
    pub(super) fn find_doubtful(&self, row: &Row, time: i64) -> Option<i64> {
        if time == row.received_at.cast_signed() {
            return self.find_replaced(row);
        }
        let is_ambiguous = self.has_zone
            && ReadingRule::find(&self.rules, row)?
                .clock
                .is_ambiguous(time, row.received_at);
        is_ambiguous.then_some(time)
    }

    fn find_replaced(&self, row: &Row) -> Option<i64> {
        if self.time_fields.is_empty() || !row.doc.contains("\"_time_error\"") {
            return None;
        }
        let clock = ReadingRule::find(&self.rules, row).map_or_default(|rule| rule.clock.clone());
        let mut time = None;
        leaves::for_each_leaf(&row.doc, &mut String::new(), &mut |path, leaf| {
            // A payload's own `_time` is moved to `_original`.
            let own_path = path.strip_prefix("_original.").unwrap_or(path);
            if path != "_time" && self.time_fields.iter().any(|field| field == own_path) {
                time = time.max(clock.parse(leaf, row.received_at));
            }
        });
        time.filter(|time| TIMES.contains(time))
    }
}

//! The options of ingest rules that decide which readings a stored document has.
//!
//! They are stored with the series, so that queries, cluster members and restores read each
//! document as it was first read.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use serde_json::Number;

use crate::document::clock::DeviceClock;
use crate::document::{Row, key_matches, leaves};

/// The number of earlier sets of rules that are kept.
const HISTORY_MAX: usize = 16;

/// How the documents of one ingest rule are read. An option that is `None` is off, and the values
/// that it would read are reported as skipped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReadingRule {
    /// The rule's topic filter, or its binding key in the form of one.
    pub filter: String,
    /// The exchange of a rule that has a binding key.
    pub exchange: Option<String>,
    /// The dotted path of the device's time.
    pub time_field: Option<String>,
    /// How that time is read.
    pub clock: DeviceClock,
    /// The dotted path of the device's name.
    pub device_field: Option<String>,
    /// The fields that hold topic levels, which are not readings.
    pub level_names: Vec<String>,
    /// The fields that have series. If there are none, all fields do.
    pub fields: Vec<FieldRange>,
    /// Whether the rule splits at a path.
    pub has_split_path: bool,
    /// Whether documents are records of RFC 8428.
    pub senml: Option<bool>,
    /// Whether a number in a string is a reading.
    pub text_numbers: Option<bool>,
    /// Whether a boolean is a reading.
    pub booleans: Option<bool>,
    /// Whether the elements of a short array are readings.
    pub arrays: Option<bool>,
}

/// A field that has series, with the limits of its valid values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldRange {
    /// A dotted path, which includes the fields nested in it, or `*` for all others.
    pub name: String,
    /// The lowest valid value.
    pub min: Option<Number>,
    /// The highest valid value.
    pub max: Option<Number>,
}

/// The rules under which documents were counted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RuleHistory {
    /// Each element has a document id, and the rules of the documents after that id. Earlier
    /// documents are read as release 0.3.0 reads them.
    changes: Vec<(u64, Vec<ReadingRule>)>,
    /// The documents up to this id may have got their `_time` from other rules.
    pub(super) outdated_id: u64,
    /// How documents were split and named before rebuilds, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    replaced: Vec<(RangeInclusive<u64>, Vec<ReadingRule>)>,
}

impl ReadingRule {
    /// Finds the rule of a document, in the way in which the rule of its message is found.
    pub(super) fn find<'a>(rules: &'a [Self], row: &Row) -> Option<&'a Self> {
        let exchange_rules = || rules.iter().filter(|rule| rule.exchange.is_some());
        if let Some(first) = exchange_rules().next()
            && row.doc.contains(r#""_exchange":"#)
        {
            if rules.len() == 1 {
                return Some(first);
            }
            if let Some(exchange) = leaves::text_at(&row.doc, "_exchange") {
                return exchange_rules().min_by_key(|rule| {
                    (
                        rule.exchange.as_ref() != Some(&exchange),
                        !key_matches(&rule.filter, &row.topic),
                    )
                });
            }
        }
        rules
            .iter()
            .find(|rule| rule.exchange.is_none() && rule.matches(&row.topic))
    }

    /// Returns the options that split messages and name devices, and no others.
    fn naming(&self) -> Self {
        Self {
            filter: self.filter.clone(),
            exchange: self.exchange.clone(),
            device_field: self.device_field.clone(),
            has_split_path: self.has_split_path,
            senml: self.senml,
            ..Self::default()
        }
    }

    fn matches(&self, topic: &str) -> bool {
        crate::document::filter_matches(&self.filter, topic)
    }

    /// Describes the options that let a field have readings. Returns `None` if it has no series.
    pub fn options_for(&self, path: &str) -> Option<Vec<String>> {
        let is_reserved = self
            .time_field
            .iter()
            .chain(&self.level_names)
            .any(|name| name == path);
        if is_reserved || !self.selects(path) {
            return None;
        }
        let range = self.range_of(path);
        let limits = serde_json::json!({
            "min": range.map(|range| &range.min),
            "max": range.map(|range| &range.max),
        });
        let mut options = vec![limits.to_string()];
        for (name, option) in [
            ("text_numbers", self.text_numbers),
            ("booleans", self.booleans),
            ("arrays", self.arrays),
        ] {
            if option == Some(true) {
                options.push(name.to_owned());
            }
        }
        Some(options)
    }

    /// Whether the rule lets a field have series.
    pub fn selects(&self, path: &str) -> bool {
        self.fields.is_empty() || self.range_of(path).is_some()
    }

    /// Returns the most specific element of `fields` that includes a path.
    pub(super) fn range_of(&self, path: &str) -> Option<&FieldRange> {
        let includes_path = |field: &&FieldRange| {
            path.strip_prefix(&field.name)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        };
        self.fields
            .iter()
            .filter(includes_path)
            .max_by_key(|field| field.name.len())
            .or_else(|| self.fields.iter().find(|field| field.name == "*"))
    }
}

impl FieldRange {
    pub(super) fn contains(&self, value: f64) -> bool {
        let min = self.min.as_ref().and_then(Number::as_f64);
        let max = self.max.as_ref().and_then(Number::as_f64);
        min.is_none_or(|min| value >= min) && max.is_none_or(|max| value <= max)
    }
}

impl RuleHistory {
    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Makes `rules` apply to the documents after the id `counted_id`.
    pub(super) fn set(&mut self, counted_id: u64, rules: &[ReadingRule]) {
        if self.changes.last().is_some_and(|(_, last)| last == rules) {
            return;
        }
        self.changes.retain(|(after, _)| *after < counted_id);
        if self.changes.len() > HISTORY_MAX {
            // The oldest rules that remain replace those that are dropped.
            let (dropped_after, _) = self.changes.remove(0);
            if let Some((after, _)) = self.changes.first_mut() {
                *after = dropped_after;
            }
        }
        self.changes.push((counted_id, rules.to_vec()));
    }

    pub(super) fn rules_of(&self, id: u64) -> Option<&[ReadingRule]> {
        let (_, rules) = self.changes.iter().rfind(|(after, _)| *after < id)?;
        Some(rules)
    }

    /// Makes `rules` apply to all documents, of which `last_id` is the last.
    pub(super) fn replace(&mut self, rules: &[ReadingRule], last_id: u64) {
        let present: Vec<_> = rules.iter().map(ReadingRule::naming).collect();
        let ends = self.changes.iter().skip(1).map(|(after, _)| *after);
        for ((after, earlier), end) in self.changes.iter().zip(ends.chain([last_id])) {
            let earlier: Vec<_> = earlier.iter().map(ReadingRule::naming).collect();
            match self.replaced.last_mut() {
                Some((ids, last)) if *last == earlier && ids.end() == after => {
                    *ids = *ids.start()..=end;
                }
                _ if earlier == present => {}
                _ => self.replaced.push((after + 1..=end, earlier)),
            }
        }
        self.replaced
            .drain(..self.replaced.len().saturating_sub(HISTORY_MAX));
        self.changes = vec![(0, rules.to_vec())];
        self.outdated_id = last_id;
    }

    /// Returns the rules that a document had before rebuilds, the latest first.
    pub(super) fn replaced_rules_of(&self, id: u64) -> impl Iterator<Item = &[ReadingRule]> {
        self.replaced
            .iter()
            .rev()
            .filter(move |(ids, _)| ids.contains(&id))
            .map(|(_, rules)| rules.as_slice())
    }

    /// Whether the present rules may name devices differently from these.
    pub(super) fn may_rename(&self, earlier: &[ReadingRule]) -> bool {
        let present = self.rules_of(u64::MAX).unwrap_or_default();
        let [earlier, present] = [earlier, present].map(|rules| {
            rules
                .iter()
                .map(|rule| (&rule.filter, &rule.exchange, &rule.device_field))
        });
        earlier.ne(present)
    }

    pub(super) fn has_devices(&self) -> bool {
        self.changes
            .iter()
            .flat_map(|(_, rules)| rules)
            .chain(self.replaced.iter().flat_map(|(_, rules)| rules))
            .any(|rule| rule.device_field.is_some())
    }
}

//! The definition of an alert, as it is stored with a collection's series.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::renaming::Reader;
use crate::document::{Row, filter_matches, key_matches, leaves};

/// One condition of an ingest rule's alert. An alert with two limits has two definitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    /// The name of the ingest rule.
    pub rule: String,
    /// The name of the alert.
    pub name: String,
    /// The field. Only a silence can have none, and then applies to a whole device.
    pub field: Option<String>,
    /// What raises the alert.
    pub condition: Condition,
    /// How long readings must be out of range.
    pub for_seconds: u64,
    /// An MQTT topic filter for the series, or `None` for all.
    pub filter: Option<String>,
    /// The filter for the rule's messages. Unlike `filter`, it has no levels for devices.
    pub message_filter: Option<String>,
    /// Whether the topics are routing keys, whose dots count as slashes.
    pub has_routing_keys: bool,
    /// The exchanges that only other rules name, each with filters for the messages that it can
    /// pass on to this rule's exchange.
    pub other_exchanges: BTreeMap<String, BTreeSet<String>>,
    /// The rules that can read its messages, in the order of precedence. The last is its own.
    #[serde(default)]
    pub readers: Vec<Reader>,
}

/// What raises an alert.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// Readings above a limit.
    Above(f64),
    /// Readings below a limit.
    Below(f64),
    /// No reading arrives for this long.
    SilentSeconds(u64),
}

// Limits come from JSON, so they are never NaN.
impl Eq for Condition {}

impl Definition {
    /// The exchange that stands for MQTT topics, whose messages it also gets.
    pub const MQTT_EXCHANGE: &str = "amq.topic";

    pub(super) fn selects_field(&self, field: &str) -> bool {
        self.field.as_ref().is_none_or(|own| own == field)
    }

    pub(super) fn selects_topic(&self, topic: &str) -> bool {
        self.matches(self.filter.as_deref(), topic)
    }

    /// Whether a document belongs to this definition's rule.
    pub(super) fn selects_document(&self, row: &Row) -> bool {
        let exchange = if self.other_exchanges.is_empty() {
            None
        } else {
            leaves::text_at(&row.doc, "_exchange")
        };
        self.selects_message(
            exchange.as_deref().unwrap_or(Self::MQTT_EXCHANGE),
            &row.topic,
        )
    }

    pub(super) fn selects_message(&self, exchange: &str, topic: &str) -> bool {
        let is_routed = self
            .other_exchanges
            .get(exchange)
            .is_none_or(|filters| filters.iter().any(|filter| key_matches(filter, topic)));
        is_routed && self.matches(self.message_filter.as_deref(), topic)
    }

    fn matches(&self, filter: Option<&str>, topic: &str) -> bool {
        match filter {
            Some(filter) if self.has_routing_keys => key_matches(filter, topic),
            Some(filter) => filter_matches(filter, topic),
            None => true,
        }
    }

    /// Whether the rules that read a limit's messages give its field no series.
    pub fn is_field_excluded(&self) -> bool {
        let Some(own) = self.readers.last() else {
            return false;
        };
        let reads_all = |reader: &Reader| {
            reader.exchange == own.exchange
                && filter_matches(&reader.filter, &own.filter)
                && (reader.filter.ends_with('#') || !own.filter.ends_with('#'))
        };
        self.condition.silence_ms().is_none()
            && self
                .readers
                .iter()
                .take_while(|reader| reader.field_options.is_empty())
                .any(reads_all)
    }

    /// Whether the runs of an earlier definition continue under this one.
    pub(super) fn continues(&self, earlier: &Self) -> bool {
        self.rule == earlier.rule
            && self.name == earlier.name
            && self.field == earlier.field
            && self.condition == earlier.condition
            && self.for_seconds == earlier.for_seconds
    }
}

impl Condition {
    /// The length of a silence in milliseconds, or `None` for a limit.
    pub fn silence_ms(self) -> Option<i64> {
        match self {
            Self::SilentSeconds(seconds) => Some(seconds.saturating_mul(1000).cast_signed()),
            Self::Above(_) | Self::Below(_) => None,
        }
    }

    pub(super) fn is_out_of_range(self, value: f64) -> bool {
        match self {
            Self::Above(limit) | Self::Below(limit) => self.is_beyond(value, limit),
            Self::SilentSeconds(_) => false,
        }
    }

    /// Whether `value` lies further than `other` in the direction that raises the alert.
    pub(super) fn is_beyond(self, value: f64, other: f64) -> bool {
        match self {
            Self::Above(_) => value > other,
            Self::Below(_) => value < other,
            Self::SilentSeconds(_) => false,
        }
    }
}

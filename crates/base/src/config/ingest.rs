//! Ingest rules and their validation. The settings, the HTTP API and definitions share this format.
//!
//! A rule stores messages as documents in a *collection*, which is kept in a database, the *sink*.
//! The *backlog* is the messages that are not stored yet. A *series* is the values of one numeric
//! field of one topic over time, and a *rollup* summarises a series for each interval.

use std::collections::BTreeMap;

use menzil_model::{CollectionName, Name, TopicLevels};
use serde::{Deserialize, Deserializer, Serialize, de};
use serde_json::Value;

use super::ingest_field::{IngestField, check_fields, check_path};
use super::reading_alert::ReadingAlert;
use super::rules::Rule as ValidValues;
use super::text::parse_boolean;
use super::{Settings, Size};
use crate::topic_pattern::Pattern;

/// Stores the messages of a topic filter, or of an exchange and binding key, in a collection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IngestRule {
    /// The rule's virtual host. In the settings, the default is the virtual host of MQTT clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vhost: Option<String>,
    /// The rule's name. In the settings, the default is the name of the collection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The collection.
    pub collection: String,
    /// An MQTT topic filter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topic: Option<String>,
    /// An exchange, instead of `topic`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exchange: Option<String>,
    /// The binding key for `exchange`. Default `#`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub binding_key: Option<String>,
    /// Documents are deleted at this age.
    #[serde(default, deserialize_with = "deserialize_number")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_age_seconds: Option<u64>,
    /// The oldest documents beyond this number are deleted.
    #[serde(default, deserialize_with = "deserialize_number")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_documents: Option<u64>,
    /// The oldest documents beyond this size are deleted.
    #[serde(default, deserialize_with = "deserialize_size")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
    /// Messages that may wait for the sink. Default 1 000 000.
    #[serde(default, deserialize_with = "deserialize_number")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backlog_max: Option<u64>,
    /// What happens to new messages when the backlog is full. Default `refuse`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overflow: Option<IngestOverflow>,
    /// The dotted path of the field with the device's time, which becomes `_time`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_field: Option<String>,
    /// Names for the levels of the topic, which become fields, as in `site/{site}/{device}`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topic_levels: Option<String>,
    /// Whether documents get `_headers` and `_properties`.
    #[serde(default, deserialize_with = "deserialize_boolean")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_headers: Option<bool>,
    /// Whether each element of a JSON array becomes a document.
    #[serde(default, deserialize_with = "deserialize_boolean")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub split: Option<bool>,
    /// Whether each topic and numeric field of the collection is a series.
    #[serde(default, deserialize_with = "deserialize_boolean")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub series: Option<bool>,
    /// The limit on the number of series. Default 100,000.
    #[serde(default, deserialize_with = "deserialize_number")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub series_max: Option<u64>,
    /// Rollups by quarter of an hour are deleted at this age.
    #[serde(default, deserialize_with = "deserialize_number")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quarter_hour_max_age_seconds: Option<u64>,
    /// Rollups by hour are deleted at this age.
    #[serde(default, deserialize_with = "deserialize_number")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hour_max_age_seconds: Option<u64>,
    /// Rollups by day are deleted at this age.
    #[serde(default, deserialize_with = "deserialize_number")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub day_max_age_seconds: Option<u64>,
    /// The zone of a time without an offset, such as `Europe/Istanbul`. Default UTC.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timezone: Option<String>,
    /// A device's time that is older than this at its arrival is replaced by the arrival time.
    #[serde(default, deserialize_with = "deserialize_number")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_lateness_seconds: Option<u64>,
    /// The dotted path of the device's name, which is appended to the topic of its series.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device_field: Option<String>,
    /// The dotted path of an array whose elements become documents. It implies `split`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub split_path: Option<String>,
    /// Whether payloads are resolved as RFC 8428 describes. It implies `split`.
    #[serde(default, deserialize_with = "deserialize_boolean")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub senml: Option<bool>,
    /// Whether a number in a string is a reading.
    #[serde(default, deserialize_with = "deserialize_boolean")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text_numbers: Option<bool>,
    /// Whether a boolean is a reading of 1 or 0.
    #[serde(default, deserialize_with = "deserialize_boolean")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub booleans: Option<bool>,
    /// Whether each element of an array of up to 16 values is a reading.
    #[serde(default, deserialize_with = "deserialize_boolean")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub arrays: Option<bool>,
    /// The fields that have series, with their valid ranges. Default all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fields: Option<Vec<IngestField>>,
    /// Whether the series leave out a document that repeats a recent one.
    #[serde(default, deserialize_with = "deserialize_boolean")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drop_repeats: Option<bool>,
    /// The limits on the readings and the silence of each device.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alerts: Option<Vec<ReadingAlert>>,
}

/// What happens to a message when its collection's backlog is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IngestOverflow {
    /// The publish is refused.
    Refuse,
    /// The message is not stored in the collection, and is counted as dropped.
    Drop,
}

fn deserialize_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    deserialize_optional(deserializer, "a whole number above 0", |text| {
        text.parse().ok()
    })
}

fn deserialize_size<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    deserialize_optional(deserializer, super::size::SYNTAX_HINT, |text| {
        text.parse().ok().map(|Size(bytes)| bytes)
    })
}

fn deserialize_boolean<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<bool>, D::Error> {
    deserialize_optional(deserializer, "true or false", parse_boolean)
}

/// Reads an optional value, with or without quotes.
fn deserialize_optional<'de, D: Deserializer<'de>, T>(
    deserializer: D,
    expected: &str,
    parse: fn(&str) -> Option<T>,
) -> Result<Option<T>, D::Error> {
    let value = Value::deserialize(deserializer)?;
    if value.is_null() {
        return Ok(None);
    }
    let parsed = match value.as_str() {
        Some(text) => parse(text),
        None => parse(&value.to_string()),
    };
    if parsed.is_none() {
        return Err(de::Error::custom(format_args!("it must be {expected}")));
    }
    Ok(parsed)
}

const RULES_MAX: usize = 1000;
const SERIES_MAX: u64 = 1_000_000;

/// The largest value of a limit. Many JSON parsers cannot represent larger whole numbers exactly.
const LIMIT_MAX: u64 = 1 << 53;

impl IngestRule {
    /// Returns the rule's name, or an empty string if it has none.
    pub fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }

    /// Returns the binding key, which defaults to `#`. It applies only to a rule on an exchange.
    pub fn binding_key(&self) -> &str {
        self.binding_key.as_deref().unwrap_or("#")
    }

    /// Whether the rule sets an option for sensor readings, such as `time_field` or `series`.
    /// Release 0.2.0 cannot read a rule with these options.
    pub fn has_sensor_options(&self) -> bool {
        let texts = [&self.time_field, &self.topic_levels];
        let flags = [self.keep_headers, self.split, self.series];
        texts.iter().any(|text| text.is_some())
            || flags.iter().any(Option::is_some)
            || self.has_device_options()
            || self
                .series_limits()
                .iter()
                .any(|(_, limit)| limit.is_some())
    }

    /// Whether the rule sets an option that release 0.3.0 cannot read.
    pub fn has_device_options(&self) -> bool {
        self.has_payload_options() || self.drop_repeats.is_some() || self.alerts.is_some()
    }

    /// Whether the rule sets such an option that says how its payloads are read.
    pub fn has_payload_options(&self) -> bool {
        let texts = [&self.timezone, &self.device_field, &self.split_path];
        let flags = [self.senml, self.text_numbers, self.booleans, self.arrays];
        texts.iter().any(|text| text.is_some())
            || flags.iter().any(Option::is_some)
            || self.max_lateness_seconds.is_some()
            || self.fields.is_some()
    }

    /// Removes the options that release 0.3.0 cannot read.
    pub fn remove_device_options(&mut self) {
        self.timezone = None;
        self.max_lateness_seconds = None;
        self.device_field = None;
        self.split_path = None;
        self.senml = None;
        self.text_numbers = None;
        self.booleans = None;
        self.arrays = None;
        self.fields = None;
        self.drop_repeats = None;
        self.alerts = None;
    }

    /// Whether the elements of an array become documents.
    pub fn splits(&self) -> bool {
        self.split == Some(true) || self.split_path.is_some() || self.senml == Some(true)
    }

    /// Checks the rule on its own.
    pub fn check(&self) -> Result<(), String> {
        let name = self.name();
        if !(1..=Name::BYTES_MAX).contains(&name.len()) || name.contains(char::is_control) {
            return Err("name must be 1 to 255 bytes long, without control characters".to_owned());
        }
        self.collection.parse::<CollectionName>()?;
        match (&self.topic, &self.exchange, &self.binding_key) {
            (Some(topic), None, None) => {
                Pattern::without_placeholders(topic)?;
            }
            (None, Some(exchange), _) => {
                if exchange.len().max(self.binding_key().len()) > Name::BYTES_MAX {
                    return Err("exchange and binding_key must not exceed 255 bytes".to_owned());
                }
            }
            _ => return Err("specify either topic, or exchange and binding_key".to_owned()),
        }
        self.check_limits()?;
        self.check_document_fields()?;
        self.check_device_options()
    }

    fn check_device_options(&self) -> Result<(), String> {
        if let Some(zone) = &self.timezone
            && menzil_parse::time::parse_zone(zone).is_err()
        {
            return Err(format!(
                "timezone {zone:?} is unknown: use a name such as Europe/Istanbul, or an offset \
                 such as +03:00"
            ));
        }
        self.fields.as_deref().map_or(Ok(()), check_fields)?;
        let alerts = self.alerts.as_deref().unwrap_or_default();
        ReadingAlert::check_all(alerts)?;
        for alert in alerts {
            if let Some(limit) = alert.unreachable_limit(self.fields.as_deref().unwrap_or_default())
            {
                return Err(format!(
                    "alert {:?} cannot fire, because `fields` skips all values beyond {limit}: \
                     widen that range to what the sensor can measure",
                    alert.name
                ));
            }
        }

        let is_senml = self.senml == Some(true);
        let has_time_field = self.time_field.is_some();
        let conflict = if is_senml && (has_time_field || self.device_field.is_some()) {
            "senml reads the time and the device itself: omit time_field and device_field"
        } else if self.timezone.is_some() && !has_time_field {
            "timezone needs time_field"
        } else if self.max_lateness_seconds.is_some() && !has_time_field && !is_senml {
            "max_lateness_seconds needs time_field or senml"
        } else if self.split == Some(false) && self.splits() {
            "split_path and senml split arrays: omit split, or set it to true"
        } else if !alerts.is_empty() && self.series != Some(true) {
            "alerts need series: set series to true"
        } else {
            return Ok(());
        };
        Err(conflict.to_owned())
    }

    fn check_limits(&self) -> Result<(), String> {
        if self
            .series_max
            .is_some_and(|max| !(1..=SERIES_MAX).contains(&max))
        {
            return Err(format!(
                "series_max must be from 1 to {SERIES_MAX}, or omitted"
            ));
        }
        let lateness = ("max_lateness_seconds", self.max_lateness_seconds);
        for (key, limit) in self.limits().chain([lateness]) {
            if limit.is_some_and(|limit| !(1..=LIMIT_MAX).contains(&limit)) {
                return Err(format!("{key} must be from 1 to {LIMIT_MAX}, or omitted"));
            }
        }
        Ok(())
    }

    /// Checks the dotted paths and `topic_levels`.
    fn check_document_fields(&self) -> Result<(), String> {
        for (key, path) in [
            ("time_field", &self.time_field),
            ("device_field", &self.device_field),
            ("split_path", &self.split_path),
        ] {
            if let Some(path) = path {
                check_path(key, path)?;
            }
        }
        if self.device_field.as_deref() == Some("_id") {
            return Err(
                "device_field \"_id\" is the document's own number: write \"_original._id\" \
                        for the payload's field"
                    .to_owned(),
            );
        }
        if let Some(levels) = &self.topic_levels {
            let parsed: TopicLevels = levels
                .parse()
                .map_err(|error| format!("topic_levels: {error}"))?;
            if let Some(topic) = self
                .topic
                .as_ref()
                .filter(|topic| !parsed.can_extract_from(topic))
            {
                return Err(format!(
                    "topic_levels {levels:?} names no level of the topic {topic:?}: write the same \
                     levels in both"
                ));
            }
        }
        Ok(())
    }

    /// Checks the rules of one virtual host together. Limits apply to a whole collection, so its
    /// rules must not contradict each other.
    pub fn check_vhost_rules<'a>(rules: impl IntoIterator<Item = &'a Self>) -> Result<(), String> {
        let rules: Vec<_> = rules.into_iter().collect();
        for (index, rule) in rules.iter().enumerate() {
            let earlier = rules.iter().take(index).copied();
            rule.check_against_others(earlier)?;
        }
        Ok(())
    }

    /// Checks one rule against the others of its virtual host.
    pub fn check_against_others<'a>(
        &self,
        others: impl Iterator<Item = &'a Self>,
    ) -> Result<(), String> {
        // The count starts at 2, because it includes this rule and the first of the others.
        for (count, other) in (2..).zip(others) {
            if count > RULES_MAX {
                return Err(format!(
                    "a virtual host can have at most {RULES_MAX} ingest rules"
                ));
            }
            if let Some(conflict) = other.conflict_with(self) {
                let first = other.name();
                let second = self.name();
                return Err(format!("ingest rules {first:?} and {second:?} {conflict}"));
            }
        }
        Ok(())
    }

    /// Describes how the two rules contradict each other, or returns `None` if they do not.
    fn conflict_with(&self, other: &Self) -> Option<String> {
        let collection = &self.collection;
        if self.name == other.name {
            return Some("have the same name: rename one".to_owned());
        }
        if !collection.eq_ignore_ascii_case(&other.collection) {
            return None;
        }
        if *collection != other.collection {
            return Some("name collections that differ only in case: rename one".to_owned());
        }
        if self.splits() != other.splits() {
            return Some(format!(
                "give collection {collection} different values of split, which split_path and \
                 senml imply: use two collections, or delete the other rule and set it again with \
                 the same value"
            ));
        }
        let key = self.conflicting_key(other)?;
        Some(format!(
            "give collection {collection} different values of {key}: set it in only one of them"
        ))
    }

    /// The first option of the collection to which the two rules give different values.
    fn conflicting_key(&self, other: &Self) -> Option<&'static str> {
        for ((key, limit), (_, other_limit)) in self.limits().zip(other.limits()) {
            if are_set_and_differ(limit, other_limit) {
                return Some(key);
            }
        }
        if are_set_and_differ(self.overflow, other.overflow) {
            Some("overflow")
        } else if are_set_and_differ(self.series, other.series) {
            Some("series")
        } else if are_set_and_differ(self.drop_repeats, other.drop_repeats) {
            Some("drop_repeats")
        } else {
            None
        }
    }

    fn limits(&self) -> impl Iterator<Item = (&'static str, Option<u64>)> {
        let collection_limits = [
            ("max_age_seconds", self.max_age_seconds),
            ("max_documents", self.max_documents),
            ("max_bytes", self.max_bytes),
            ("backlog_max", self.backlog_max),
        ];
        collection_limits.into_iter().chain(self.series_limits())
    }

    fn series_limits(&self) -> [(&'static str, Option<u64>); 4] {
        [
            ("series_max", self.series_max),
            (
                "quarter_hour_max_age_seconds",
                self.quarter_hour_max_age_seconds,
            ),
            ("hour_max_age_seconds", self.hour_max_age_seconds),
            ("day_max_age_seconds", self.day_max_age_seconds),
        ]
    }
}

fn are_set_and_differ<T: PartialEq>(left: Option<T>, right: Option<T>) -> bool {
    matches!((left, right), (Some(left), Some(right)) if left != right)
}

impl Settings {
    /// Returns the rules of the settings `ingest_rules` and `ingest` by virtual host, each with a
    /// name. An error consists of the offending setting and a message that names the rule.
    pub fn all_ingest_rules(
        &self,
    ) -> Result<BTreeMap<String, Vec<IngestRule>>, (&'static str, String)> {
        let mut by_vhost = BTreeMap::new();
        for (number, rule) in (1..).zip(&self.ingest_rules) {
            let name = rule.name.as_ref().unwrap_or(&rule.collection);
            self.add_ingest_rule(&mut by_vhost, rule.clone())
                .map_err(|error| {
                    (
                        "ingest_rules",
                        format!("ingest rule {number} ({name:?}): {error}"),
                    )
                })?;
        }
        let texts = self.ingest.split(',').map(str::trim);
        for text in texts.filter(|text| !text.is_empty()) {
            parse_short_rule(text)
                .and_then(|rule| self.add_ingest_rule(&mut by_vhost, rule))
                .map_err(|error| ("ingest", format!("ingest rule {text:?}: {error}")))?;
        }
        for rules in by_vhost.values() {
            IngestRule::check_vhost_rules(rules).map_err(|error| ("ingest_rules", error))?;
        }
        Ok(by_vhost)
    }

    fn add_ingest_rule(
        &self,
        by_vhost: &mut BTreeMap<String, Vec<IngestRule>>,
        mut rule: IngestRule,
    ) -> Result<(), String> {
        // Check the collection first, because the default name of the rule is derived from it.
        rule.collection.parse::<CollectionName>()?;
        let vhost = match rule.vhost.take() {
            Some(vhost) => vhost,
            None if !self.mqtt_virtual_host.is_empty() => self.mqtt_virtual_host.clone(),
            None => self.virtual_hosts.first().cloned().unwrap_or_default(),
        };
        if !self.virtual_hosts.contains(&vhost) {
            return Err(format!("add its vhost {vhost:?} to virtual_hosts"));
        }

        let rules = by_vhost.entry(vhost).or_default();
        if rule.name.is_none() {
            // Use the first free name of `COLLECTION`, `COLLECTION-2`, `COLLECTION-3` and so on.
            let numbered = (2..=RULES_MAX + 1).map(|n| format!("{}-{n}", rule.collection));
            let mut names = std::iter::once(rule.collection.clone()).chain(numbered);
            rule.name = names.find(|name| rules.iter().all(|other| other.name() != name));
        }
        rule.check()?;
        rules.push(rule);
        Ok(())
    }
}

/// Parses `FILTER:COLLECTION`. The last colon separates them, because a topic level may contain a
/// colon, and a collection name may not.
fn parse_short_rule(text: &str) -> Result<IngestRule, String> {
    let (topic, collection) = text
        .rsplit_once(':')
        .ok_or("write FILTER:COLLECTION, such as sensors/#:readings")?;
    Ok(IngestRule {
        topic: Some(topic.trim().to_owned()),
        collection: collection.trim().to_owned(),
        ..IngestRule::default()
    })
}

/// Returns the valid values for a key of `[[ingest_rules]]`. The error for an unknown key lists the
/// valid keys.
pub(super) fn rule_for_key(key: &str) -> Result<ValidValues, String> {
    match key {
        "vhost" | "name" | "collection" | "topic" | "exchange" | "binding_key" | "time_field"
        | "topic_levels" | "timezone" | "device_field" | "split_path" => Ok(ValidValues::Text),
        "keep_headers" | "split" | "series" | "senml" | "text_numbers" | "booleans" | "arrays"
        | "drop_repeats" => Ok(ValidValues::Boolean),
        "fields" => Ok(ValidValues::Rules("ingest_rules.fields")),
        "alerts" => Ok(ValidValues::Rules("ingest_rules.alerts")),
        "max_bytes" => Ok(ValidValues::Bytes(1, LIMIT_MAX)),
        "series_max" => Ok(ValidValues::Number(1, SERIES_MAX)),
        "max_age_seconds"
        | "max_documents"
        | "backlog_max"
        | "max_lateness_seconds"
        | "quarter_hour_max_age_seconds"
        | "hour_max_age_seconds"
        | "day_max_age_seconds" => Ok(ValidValues::Number(1, LIMIT_MAX)),
        "overflow" => Ok(ValidValues::OneOf(&["refuse", "drop"])),
        _ => Err(
            "valid rule settings are name, vhost, collection, topic, exchange, binding_key, \
             max_age_seconds, max_documents, max_bytes, backlog_max, overflow, time_field, \
             topic_levels, keep_headers, split, timezone, max_lateness_seconds, device_field, \
             split_path, senml, text_numbers, booleans, arrays, fields, drop_repeats, alerts, \
             series, series_max, \
             quarter_hour_max_age_seconds, hour_max_age_seconds and day_max_age_seconds"
                .to_owned(),
        ),
    }
}

//! Applies the ingest rules of one collection (a table of documents) to its documents and series.
//!
//! A rule selects messages by MQTT topic filter, or by exchange and binding key. It can also shape
//! their documents, by naming a time field or topic levels, or by keeping headers. A series is the
//! history of one numeric field of the documents of one topic.

pub(crate) mod alerts;

use std::borrow::Cow;
use std::collections::BTreeSet;

use menzil_base::config::IngestRule;
use menzil_base::json_table::value_to_json;
use menzil_core::{Receipt, TopicNotes, matches, mqtt_properties_as_amqp};
use menzil_documents::document::clock::DeviceClock;
use menzil_documents::document::description::{
    DocumentMapping, IncomingMessage, PayloadWarning, SENML_DEVICE_FIELD, SENML_TIME_FIELD,
};
use menzil_documents::document::{Row, Source, key_matches};
use menzil_documents::series::{DocumentReader, FieldRange, ReadingRule, Resolution, Settings};
use menzil_documents::sink::Retention;
use menzil_model::{Message, Properties, TopicLevels, Value, text_of};
use serde_json::{Map, Value as Json, json};

const DEFAULT_SERIES_MAX: u64 = 100_000;

/// The rules of one collection.
pub struct Rules {
    rules: Vec<Rule>,
    /// Whether a rule has an option that release 0.3.0 lacks.
    has_device_options: bool,
}

/// An ingest rule, with the parsed form of the settings that shape documents.
struct Rule {
    config: IngestRule,
    mapping: DocumentMapping,
}

/// The options of a collection's rules that decide which readings a document has.
pub(crate) struct ReadingRules {
    rules: Vec<ReadingRule>,
    time_fields: Vec<String>,
}

impl ReadingRules {
    pub(crate) fn reader<'a>(&'a self, row: &'a Row) -> DocumentReader<'a> {
        DocumentReader::new(row, &self.rules, &self.time_fields)
    }

    pub(crate) fn has_time_fields(&self) -> bool {
        self.rules.iter().any(|rule| rule.time_field.is_some())
    }
}

/// A message that waits to be stored in a collection.
#[derive(Clone, Copy)]
pub(crate) struct Entry<'a> {
    /// When the message arrived, and whether a rule matched it by its MQTT topic name.
    pub(crate) receipt: Receipt,
    /// Whether a payload that is an array becomes one document for each element.
    pub(crate) splits_arrays: bool,
    pub(crate) message: &'a Message,
}

impl Rule {
    fn new(config: &IngestRule) -> Self {
        let is_senml = config.senml == Some(true);
        let mapping = DocumentMapping {
            time_field: if is_senml {
                Some(SENML_TIME_FIELD.to_owned())
            } else {
                config.time_field.clone()
            },
            clock: DeviceClock {
                zone: config.timezone.clone().map(Into::into),
                lateness_seconds_max: config.max_lateness_seconds,
            },
            split_path: config.split_path.clone(),
            is_senml,
            topic_levels: config
                .topic_levels
                .as_ref()
                .and_then(|text| text.parse().ok()),
        };
        Self {
            config: config.clone(),
            mapping,
        }
    }

    fn reading_rule(&self) -> ReadingRule {
        let Self { config, mapping } = self;
        let fields = config.fields.iter().flatten().map(|field| FieldRange {
            name: field.name.clone(),
            min: field.min.clone(),
            max: field.max.clone(),
        });
        let level_names = mapping.topic_levels.iter().flat_map(TopicLevels::names);
        ReadingRule {
            filter: self.message_filter(),
            exchange: self.exchange(),
            time_field: mapping.time_field.clone(),
            clock: mapping.clock.clone(),
            device_field: self.device_field().map(str::to_owned),
            level_names: level_names.map(str::to_owned).collect(),
            fields: fields.collect(),
            has_split_path: config.split_path.is_some(),
            senml: config.senml,
            text_numbers: config.text_numbers,
            booleans: config.booleans,
            arrays: config.arrays,
        }
    }

    fn device_field(&self) -> Option<&str> {
        if self.mapping.is_senml {
            return Some(SENML_DEVICE_FIELD);
        }
        self.config.device_field.as_deref()
    }

    fn exchange(&self) -> Option<String> {
        self.config
            .exchange
            .is_some()
            .then(|| text_of(self.exchange_name()))
    }

    fn message_filter(&self) -> String {
        match &self.config.topic {
            Some(topic) => topic.clone(),
            None => exact_filter(self.config.binding_key()),
        }
    }

    fn keeps_headers(&self) -> bool {
        self.config.keep_headers == Some(true)
    }

    fn shapes_documents(&self) -> bool {
        self.config.time_field.is_some()
            || self.config.topic_levels.is_some()
            || self.keeps_headers()
            || self.config.has_payload_options()
    }

    /// The name of the rule's exchange as messages carry it, which is empty for the default
    /// exchange.
    fn exchange_name(&self) -> &[u8] {
        match self.config.exchange.as_deref() {
            None | Some("amq.default") => b"",
            Some(name) => name.as_bytes(),
        }
    }

    fn extract_levels<'a>(&'a self, topic: &'a str, separator: char) -> Vec<(&'a str, &'a str)> {
        match &self.mapping.topic_levels {
            Some(levels) => levels.extract(topic, separator),
            None => Vec::new(),
        }
    }
}

impl Rules {
    /// Selects the rules of a collection from those of its virtual host.
    pub fn new(vhost_rules: &[IngestRule], collection: &str) -> Self {
        let mut rules: Vec<_> = vhost_rules
            .iter()
            .filter(|rule| rule.collection == collection)
            .map(Rule::new)
            .collect();
        // If several rules match a message, one that shapes documents takes precedence.
        rules.sort_by_key(|rule| !rule.shapes_documents());
        Self {
            has_device_options: rules.iter().any(|rule| rule.config.has_device_options()),
            rules,
        }
    }

    /// Returns the rules in the order of their precedence.
    pub fn iter(&self) -> impl Iterator<Item = &IngestRule> {
        self.rules.iter().map(|rule| &rule.config)
    }

    /// Returns the fields that the rules' alerts name.
    pub(crate) fn alert_fields(&self) -> BTreeSet<&str> {
        self.iter()
            .flat_map(|rule| rule.alerts.iter().flatten())
            .filter_map(|alert| alert.field.as_deref())
            .collect()
    }

    /// Whether any rule turns series on.
    pub fn has_series(&self) -> bool {
        self.iter().any(|rule| rule.series == Some(true))
    }

    /// Whether the series leave out repeated documents.
    pub fn drops_repeats(&self) -> bool {
        self.iter().any(|rule| rule.drop_repeats == Some(true))
    }

    /// The limit on the number of series.
    pub fn series_max(&self) -> u64 {
        self.iter()
            .find_map(|rule| rule.series_max)
            .unwrap_or(DEFAULT_SERIES_MAX)
    }

    /// The names that the rules give to topic levels, without duplicates.
    pub fn level_names(&self) -> Vec<&str> {
        let mut names = Vec::new();
        for rule in &self.rules {
            for name in rule
                .mapping
                .topic_levels
                .iter()
                .flat_map(TopicLevels::names)
            {
                if !names.contains(&name) {
                    names.push(name);
                }
            }
        }
        names
    }

    /// Returns the name and value of each named level in a series' topic name or routing key. If no
    /// rule matches, the first rule that names levels is used.
    pub fn named_levels<'a>(&'a self, topic: &'a str) -> Vec<(&'a str, &'a str)> {
        if let Some(rule) = self.rule_for_topic(topic.as_bytes()) {
            return rule.extract_levels(topic, '/');
        }
        // The topic of a series can end with a device, which the rule does not match.
        if self.rules.iter().any(|rule| rule.device_field().is_some()) {
            let names_devices = |rule: &&Rule| rule.device_field().is_some();
            let mut rest = topic;
            while let Some((start, _)) = rest.rsplit_once('/') {
                if let Some(rule) = self.rule_for_topic(start.as_bytes()).filter(names_devices) {
                    return rule.extract_levels(topic, '/');
                }
                rest = start;
            }
            if let Some(rule) = self
                .rule_for_key(None, rest.as_bytes())
                .filter(names_devices)
            {
                return rule.extract_levels(rest, '.');
            }
        }
        // A series does not record its exchange.
        if let Some(rule) = self.rule_for_key(None, topic.as_bytes()) {
            return rule.extract_levels(topic, '.');
        }
        self.rules
            .iter()
            .find(|rule| rule.mapping.topic_levels.is_some())
            .map_or_else(Vec::new, |rule| rule.extract_levels(topic, '/'))
    }

    /// Whether an MQTT topic filter selects a series. The dots of a routing key count as slashes.
    pub fn filter_matches_series(&self, filter: &str, topic: &str) -> bool {
        if matches(filter.as_bytes(), topic.as_bytes()) {
            return true;
        }
        let has_routing_keys = self.iter().any(|rule| rule.exchange.is_some());
        has_routing_keys
            && matches(
                binding_key_to_filter(filter).as_bytes(),
                topic.replace('.', "/").as_bytes(),
            )
    }

    /// The settings of the series, or `None` if they are off.
    pub fn series_settings(&self) -> Option<Settings> {
        self.has_series().then(|| Settings {
            rules: Some(self.reading_rules().rules),
            time_fields: self.time_fields(),
            series_max: self.series_max(),
            drops_repeats: self.drops_repeats(),
        })
    }

    fn time_fields(&self) -> Vec<String> {
        self.iter()
            .filter_map(|rule| rule.time_field.clone())
            .collect()
    }

    /// The result is the same for the rules of [`Rules::affecting_contents`], which a restore has.
    pub(crate) fn reading_rules(&self) -> ReadingRules {
        let has_shapes = self.rules.iter().any(Rule::shapes_documents);
        let rules = self.rules.iter().filter(|rule| {
            rule.shapes_documents()
                || rule.config.has_device_options()
                || (has_shapes && rule.config.exchange.is_some())
        });
        ReadingRules {
            rules: rules.map(Rule::reading_rule).collect(),
            time_fields: self.time_fields(),
        }
    }

    /// The limits on documents at the time `now_ms`.
    pub(crate) fn retention(&self, now_ms: u64) -> Retention {
        let age = self.iter().find_map(|rule| rule.max_age_seconds);
        Retention {
            received_at_min: age.map(|seconds| time_before(now_ms, seconds)),
            documents_max: self.iter().find_map(|rule| rule.max_documents),
            bytes_max: self.iter().find_map(|rule| rule.max_bytes),
        }
    }

    pub(crate) fn deletes_documents(&self) -> bool {
        self.iter().any(has_retention)
    }

    /// For each resolution, the start of the earliest period that is kept at the time `now_ms`.
    pub(crate) fn rollup_cutoffs(&self, now_ms: u64) -> [i64; 3] {
        Resolution::ALL.map(|resolution| {
            let max_age = self.iter().find_map(|rule| match resolution {
                Resolution::QuarterHour => rule.quarter_hour_max_age_seconds,
                Resolution::Hour => rule.hour_max_age_seconds,
                Resolution::Day => rule.day_max_age_seconds,
            });
            max_age.map_or(0, |seconds| {
                resolution.period_start(time_before(now_ms, seconds).cast_signed())
            })
        })
    }

    /// Returns the rules without those that only select messages. A plain exchange rule is included
    /// if any rule shapes documents, because it can fit a message better than that rule.
    pub(crate) fn affecting_contents(&self) -> impl Iterator<Item = &IngestRule> {
        let has_shapes = self.rules.iter().any(Rule::shapes_documents);
        self.iter().filter(move |rule| {
            rule.has_sensor_options()
                || has_retention(rule)
                || (has_shapes && rule.exchange.is_some())
        })
    }

    /// Appends the rows of an entry to `rows`, with ids that start at `id`. Problems with the
    /// payload are appended to `flaws`.
    pub(crate) fn append_rows(
        &self,
        id: u64,
        entry: Entry<'_>,
        rows: &mut Vec<Row>,
        flaws: &mut Vec<PayloadWarning>,
    ) {
        let Entry {
            receipt, message, ..
        } = entry;
        // A message from MQTT keeps its topic name and properties in its notes, which are metadata
        // that the broker stores with it.
        let notes = TopicNotes::read(message.notes());
        let exchange = message.exchange();
        let routing_key = message.routing_key();
        let (source, rule) = match &notes {
            Some(notes) if receipt.is_by_topic => {
                (Source::Topic(notes.topic), self.rule_for_topic(notes.topic))
            }
            Some(_) | None => (
                Source::Exchange {
                    exchange,
                    routing_key,
                },
                self.rule_for_key(Some(exchange), routing_key),
            ),
        };

        let payload = match message.chunks() {
            [] => Cow::Borrowed(message.inline_body()),
            chunks => Cow::Owned(chunks.concat()),
        };
        let keeps_headers = rule.is_some_and(Rule::keeps_headers);
        let headers = keeps_headers.then(|| match notes {
            // A message that reaches no AMQP queue has only its MQTT properties.
            Some(notes) if exchange.is_empty() && routing_key.is_empty() => {
                headers_to_json(&mqtt_properties_as_amqp(notes.properties))
            }
            Some(_) | None => headers_to_json(message.properties()),
        });

        let incoming = IncomingMessage {
            received_at: receipt.received_at,
            source,
            payload: menzil_core::plain_body(message.properties(), &payload),
            headers: headers.as_deref(),
            splits_arrays: entry.splits_arrays,
            marks_repeats: self.drops_repeats(),
        };
        match rule {
            Some(rule) => rule.mapping.append_rows(id, incoming, rows, flaws),
            None => DocumentMapping::default().append_rows(id, incoming, rows, flaws),
        }
    }

    /// Returns the rows of a message without headers, or none if no rule matches its topic.
    pub(crate) fn sample_rows(
        &self,
        topic: &str,
        payload: &[u8],
        now_ms: u64,
        flaws: &mut Vec<PayloadWarning>,
    ) -> Vec<Row> {
        let topic = topic.as_bytes();
        let mut rows = Vec::new();
        let (rule, source) = if let Some(rule) = self.rule_for_topic(topic) {
            (rule, Source::Topic(topic))
        } else if let Some(rule) = self.rule_for_key(None, topic) {
            (
                rule,
                Source::Exchange {
                    exchange: rule.exchange_name(),
                    routing_key: topic,
                },
            )
        } else {
            return rows;
        };
        let incoming = IncomingMessage {
            received_at: now_ms,
            source,
            payload,
            headers: rule
                .keeps_headers()
                .then_some(r#"{"_headers":{},"_properties":{}}"#),
            splits_arrays: rule.config.splits(),
            marks_repeats: self.drops_repeats(),
        };
        rule.mapping
            .append_rows(now_ms * 1000, incoming, &mut rows, flaws);
        rows
    }

    fn rule_for_topic(&self, topic: &[u8]) -> Option<&Rule> {
        let is_match = |filter: &String| matches(filter.as_bytes(), topic);
        self.rules
            .iter()
            .find(|rule| rule.config.topic.as_ref().is_some_and(is_match))
    }

    /// Returns the exchange rule that fits a message best, preferring a matching exchange to a
    /// matching key. The fit need not be exact: the message can have come through another exchange,
    /// and some exchanges ignore the binding key.
    fn rule_for_key(&self, exchange: Option<&[u8]>, key: &[u8]) -> Option<&Rule> {
        let mut candidates = self
            .rules
            .iter()
            .filter(|rule| rule.config.exchange.is_some());
        let has_several = candidates.clone().nth(1).is_some();
        if !has_several {
            return candidates.next();
        }
        let key = text_of(key);
        candidates.min_by_key(|rule| {
            let exchange_differs = exchange.is_some_and(|name| name != rule.exchange_name());
            let key_differs = if self.has_device_options {
                !key_matches(&rule.message_filter(), &key)
            } else {
                // Members and backups of release 0.3.0 must get the same documents.
                let filter = binding_key_to_filter(rule.config.binding_key());
                !matches(filter.as_bytes(), key.replace('.', "/").as_bytes())
            };
            (exchange_differs, key_differs)
        })
    }
}

fn has_retention(rule: &IngestRule) -> bool {
    rule.max_age_seconds
        .or(rule.max_documents)
        .or(rule.max_bytes)
        .is_some()
}

fn time_before(now_ms: u64, seconds: u64) -> u64 {
    now_ms.saturating_sub(seconds.saturating_mul(1000))
}

/// A binding key as an MQTT topic filter.
fn binding_key_to_filter(key: &str) -> String {
    key.replace('.', "/").replace('*', "+")
}

/// Like [`binding_key_to_filter`], but an asterisk inside a word stays as it is.
fn exact_filter(key: &str) -> String {
    let levels: Vec<_> = key
        .split('.')
        .map(|word| if word == "*" { "+" } else { word })
        .collect();
    levels.join("/")
}

/// The fields `_headers` and `_properties` as a JSON object.
fn headers_to_json(stored: &[u8]) -> String {
    let properties = Properties::of_stored(stored);
    let texts = [
        ("content_type", properties.content_type),
        ("content_encoding", properties.content_encoding),
        ("correlation_id", properties.correlation_id),
        ("reply_to", properties.reply_to),
        ("message_id", properties.message_id),
        ("type", properties.kind),
        ("user_id", properties.user_id),
        ("app_id", properties.app_id),
    ];
    let texts = texts.map(|(name, text)| (name, text.map(|text| text_of(text).into())));
    let numbers = [
        ("priority", properties.priority.map(Json::from)),
        ("timestamp", properties.timestamp.map(Json::from)),
    ];
    let fields: Map<_, _> = texts
        .into_iter()
        .chain(numbers)
        .filter_map(|(name, value)| Some((name.to_owned(), value?)))
        .collect();
    let headers = value_to_json(Value::Table(properties.header_fields()));
    json!({"_headers": headers, "_properties": fields}).to_string()
}

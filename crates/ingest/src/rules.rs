//! What the rules of one collection say about its documents and series.

use std::borrow::Cow;

use menzil_base::config::IngestRule;
use menzil_base::json_table::json_of_value;
use menzil_core::{Receipt, TopicNotes, matches, mqtt_properties_as_amqp};
use menzil_documents::document::description::{Arrival, Description, Flaw};
use menzil_documents::document::{Row, Source};
use menzil_documents::series::Settings;
use menzil_model::{Message, Properties, TopicLevels, Value, text_of};
use serde_json::{Map, Value as Json, json};

const SERIES_MAX: u64 = 100_000;

/// The rules of one collection.
pub struct Rules(Vec<(IngestRule, Description)>);

/// An entry of a backlog.
#[derive(Clone, Copy)]
pub(crate) struct Entry<'a> {
    pub(crate) receipt: Receipt,
    pub(crate) is_split: bool,
    pub(crate) message: &'a Message,
}

impl Rules {
    /// Picks them from the rules of a virtual host.
    pub fn new(all: &[IngestRule], collection: &str) -> Self {
        let described = all
            .iter()
            .filter(|rule| rule.collection == collection)
            .map(|rule| {
                let description = Description {
                    time_field: rule.time_field.clone(),
                    levels: rule
                        .topic_levels
                        .as_ref()
                        .and_then(|text| text.parse().ok()),
                };
                (rule.clone(), description)
            });
        let mut rules: Vec<_> = described.collect();
        // If several match, one that shapes documents applies.
        rules.sort_by_key(|(rule, _)| {
            rule.time_field.is_none()
                && rule.topic_levels.is_none()
                && rule.keep_headers != Some(true)
        });
        Self(rules)
    }

    /// In their order.
    pub fn iter(&self) -> impl Iterator<Item = &IngestRule> {
        self.0.iter().map(|(rule, _)| rule)
    }

    /// Whether one turns series on.
    pub fn has_series(&self) -> bool {
        self.iter().any(|rule| rule.series == Some(true))
    }

    /// The limit on the number of series.
    pub fn series_max(&self) -> u64 {
        self.iter()
            .find_map(|rule| rule.series_max)
            .unwrap_or(SERIES_MAX)
    }

    /// The names that they give to levels, each once.
    pub fn level_names(&self) -> Vec<&str> {
        let mut names = Vec::new();
        for name in self
            .0
            .iter()
            .flat_map(|(_, one)| &one.levels)
            .flat_map(TopicLevels::names)
        {
            names.extend((!names.contains(&name)).then_some(name));
        }
        names
    }

    /// The named levels of a series' topic name or routing key.
    pub fn levels<'a>(&'a self, topic: &'a str) -> Vec<(&'a str, &'a str)> {
        let by_topic = self.of_topic(topic.as_bytes()).map(|found| (found, '/'));
        let found = by_topic.or_else(|| Some((self.of_key(None, topic.as_bytes())?, '.')));
        let first = || {
            self.0
                .iter()
                .find(|(_, one)| one.levels.is_some())
                .map(|one| (one, '/'))
        };
        let levels = found
            .or_else(first)
            .and_then(|((_, one), separator)| Some(one.levels.as_ref()?.of(topic, separator)));
        levels.unwrap_or_default()
    }

    /// Whether an MQTT topic filter selects a series. The dots of a routing key count as slashes.
    pub fn selects(&self, filter: &str, topic: &str) -> bool {
        let has_keys = self.iter().any(|rule| rule.exchange.is_some());
        matches(filter.as_bytes(), topic.as_bytes())
            || has_keys
                && matches(
                    as_filter(filter).as_bytes(),
                    topic.replace('.', "/").as_bytes(),
                )
    }

    pub(crate) fn series_settings(&self) -> Option<Settings> {
        self.has_series().then(|| Settings {
            time_fields: self
                .iter()
                .filter_map(|rule| rule.time_field.clone())
                .collect(),
            series_max: self.series_max(),
        })
    }

    /// Appends the rows of an entry, from the id `id` on.
    pub(crate) fn rows(
        &self,
        id: u64,
        entry: Entry<'_>,
        rows: &mut Vec<Row>,
        flaws: &mut Vec<Flaw>,
    ) {
        let Entry {
            receipt, message, ..
        } = entry;
        let notes = TopicNotes::read(message.notes());
        let exchange = message.exchange();
        let routing_key = message.routing_key();
        let (source, rule) = match notes.as_ref().filter(|_| receipt.is_by_topic) {
            Some(notes) => (Source::Topic(notes.topic), self.of_topic(notes.topic)),
            None => (
                Source::Exchange {
                    exchange,
                    routing_key,
                },
                self.of_key(Some(exchange), routing_key),
            ),
        };
        let payload = match message.chunks() {
            [] => Cow::Borrowed(message.inline_body()),
            chunks => Cow::Owned(chunks.concat()),
        };
        let keeps_headers = rule.is_some_and(|(rule, _)| rule.keep_headers == Some(true));
        let headers = keeps_headers.then(|| match notes {
            // A message that reaches no AMQP queue has only its MQTT properties.
            Some(notes) if exchange.is_empty() && routing_key.is_empty() => {
                headers(&mqtt_properties_as_amqp(notes.properties))
            }
            Some(_) | None => headers(message.properties()),
        });
        let arrival = Arrival {
            received_at: receipt.received_at,
            source,
            payload: menzil_core::plain_body(message.properties(), &payload),
            headers: headers.as_deref(),
            splits: entry.is_split,
        };
        let plain = Description::default();
        rule.map_or(&plain, |(_, one)| one)
            .rows(id, arrival, rows, flaws);
    }

    fn of_topic(&self, topic: &[u8]) -> Option<&(IngestRule, Description)> {
        let is_match = |filter: &String| matches(filter.as_bytes(), topic);
        self.0
            .iter()
            .find(|(rule, _)| rule.topic.as_ref().is_some_and(is_match))
    }

    /// The first rule on an exchange that fits best. A message can have come through another
    /// exchange, and some exchanges ignore the binding key.
    fn of_key(&self, exchange: Option<&[u8]>, key: &[u8]) -> Option<&(IngestRule, Description)> {
        let mut own = self.0.iter().filter(|(rule, _)| rule.exchange.is_some());
        if own.clone().nth(1).is_none() {
            return own.next();
        }
        let topic = text_of(key).replace('.', "/");
        own.min_by_key(|(rule, _)| {
            let filter = as_filter(rule.binding_key());
            let name = rule
                .exchange
                .as_deref()
                .filter(|name| *name != "amq.default");
            let is_other = exchange.is_some_and(|it| it != name.unwrap_or_default().as_bytes());
            (is_other, !matches(filter.as_bytes(), topic.as_bytes()))
        })
    }
}

/// A binding key as an MQTT topic filter.
fn as_filter(key: &str) -> String {
    key.replace('.', "/").replace('*', "+")
}

/// The fields `_headers` and `_properties` as a JSON object.
fn headers(stored: &[u8]) -> String {
    let all = Properties::of_stored(stored);
    let texts = [
        ("content_type", all.content_type),
        ("content_encoding", all.content_encoding),
        ("correlation_id", all.correlation_id),
        ("reply_to", all.reply_to),
        ("message_id", all.message_id),
        ("type", all.kind),
        ("user_id", all.user_id),
        ("app_id", all.app_id),
    ];
    let texts = texts.map(|(name, text)| (name, text.map(|text| text_of(text).into())));
    let numbers = [
        ("priority", all.priority.map(Json::from)),
        ("timestamp", all.timestamp.map(Json::from)),
    ];
    let properties: Map<_, _> = texts
        .into_iter()
        .chain(numbers)
        .filter_map(|(name, value)| Some((name.to_owned(), value?)))
        .collect();
    json!({"_headers": json_of_value(Value::Table(all.header_fields())), "_properties": properties})
        .to_string()
}

//! Turns the alerts of ingest rules into definitions that select each rule's messages.
//!
//! A document records only where its message was published. Where that leaves the rule in doubt,
//! the alert applies.

use std::collections::{BTreeMap, BTreeSet};

use menzil_core::Topology;
use menzil_documents::series::alerts::{Condition, Definition, Reader};
use menzil_model::fact::{Destination, ExchangeDefinition, ExchangeKind};
use menzil_model::text_of;
use menzil_node::driver::shard_driver::ShardDriver;
use serde::{Deserialize, Serialize};
use serde_json::{Number, json};

use super::{Rule, Rules, exact_filter};

/// The number of bindings, and of exchanges, that are examined for one rule.
const EXAMINED_MAX: usize = 1000;

/// While messages wait to be stored, a silence is measured to this fraction of its length.
const SILENCE_TOLERANCE_DIVISOR: u64 = 20;
const SILENCE_TOLERANCE_MS_MIN: u64 = 2000;

/// Filters for routing keys, by the name of an exchange.
type Routes = BTreeMap<String, BTreeSet<String>>;

/// The scope of each rule that has alerts, by the rule's name.
pub(crate) type AlertScopes = BTreeMap<String, AlertScope>;

/// What selects a rule's messages and series. The fields are those of a [`Definition`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AlertScope {
    filter: Option<String>,
    message_filter: Option<String>,
    other_exchanges: Routes,
    /// The filters of the MQTT rules among the readers of an exchange rule.
    #[serde(default)]
    mqtt_filters: Vec<String>,
    #[serde(default)]
    ignores_key: bool,
}

impl Rules {
    /// Returns the scopes under the present exchanges and bindings.
    pub(crate) fn alert_scopes(&self, shard: &ShardDriver) -> AlertScopes {
        let mut scopes = AlertScopes::new();
        for rule in self
            .rules
            .iter()
            .filter(|rule| rule.config.alerts.is_some())
        {
            let has_key = rule.config.topic.is_some()
                || shard.inspect(|shard| {
                    shard
                        .topology()
                        .exchange(rule.exchange_name())
                        .is_some_and(compares_keys)
                });
            // All messages of a collection belong to its only rule, whatever their routing keys are.
            let has_filter = has_key && (rule.config.topic.is_some() || self.rules.len() > 1);
            let scope = AlertScope {
                ignores_key: !has_key,
                ..self.scope(rule, has_filter, self.other_exchanges(rule, shard))
            };
            scopes.insert(rule.config.name().to_owned(), scope);
        }
        scopes
    }

    /// Returns the alerts of all rules. Each applies to the messages of its own rule.
    pub(crate) fn alerts(&self, scopes: &AlertScopes) -> Vec<Definition> {
        let mut definitions = Vec::new();
        for rule in &self.rules {
            let Some(alerts) = &rule.config.alerts else {
                continue;
            };
            let unshared = self.scope(rule, rule.config.topic.is_some(), Routes::new());
            let scope = scopes.get(rule.config.name()).unwrap_or(&unshared);
            for alert in alerts {
                let conditions = [
                    alert
                        .above
                        .as_ref()
                        .and_then(Number::as_f64)
                        .map(Condition::Above),
                    alert
                        .below
                        .as_ref()
                        .and_then(Number::as_f64)
                        .map(Condition::Below),
                    alert.silent_seconds.map(Condition::SilentSeconds),
                ];
                let limited_field = match alert.silent_seconds {
                    Some(_) => None,
                    None => alert.field.as_deref(),
                };
                for condition in conditions.into_iter().flatten() {
                    definitions.push(Definition {
                        rule: rule.config.name().to_owned(),
                        name: alert.name.clone(),
                        field: alert.field.clone(),
                        condition,
                        for_seconds: alert.for_seconds.unwrap_or(0),
                        filter: scope.filter.clone(),
                        message_filter: scope.message_filter.clone(),
                        has_routing_keys: rule.config.exchange.is_some(),
                        other_exchanges: scope.other_exchanges.clone(),
                        readers: self.readers(rule, scope, limited_field),
                    });
                }
            }
        }
        definitions
    }

    /// Returns how far apart the arrivals in one batch may be, so that it hides no silence.
    pub(crate) fn silence_tolerance_ms(&self) -> Option<u64> {
        let seconds = self
            .iter()
            .flat_map(|rule| rule.alerts.iter().flatten())
            .filter_map(|alert| alert.silent_seconds)
            .min()?;
        Some(
            (seconds.saturating_mul(1000) / SILENCE_TOLERANCE_DIVISOR)
                .max(SILENCE_TOLERANCE_MS_MIN),
        )
    }

    /// Returns [`Definition::readers`].
    fn readers(&self, own: &Rule, scope: &AlertScope, field: Option<&str>) -> Vec<Reader> {
        // A restore lacks the rules that only select messages.
        let mqtt_readers = scope.mqtt_filters.iter().map(|filter| {
            self.rules
                .iter()
                .find(|rule| rule.shapes_documents() && rule.config.topic.as_ref() == Some(filter))
                .map_or_else(
                    || Reader {
                        filter: filter.clone(),
                        ..Reader::default()
                    },
                    |rule| rule.reader(field),
                )
        });
        let readers = self
            .rules
            .iter()
            .take_while(|rule| rule.config.name() != own.config.name())
            .filter(|rule| {
                rule.shapes_documents()
                    && rule.exchange() == own.exchange()
                    && may_overlap(&rule.message_filter(), &own.message_filter())
            })
            .map(|rule| rule.reader(field));
        let own = Reader {
            ignores_key: scope.ignores_key,
            ..own.reader(field)
        };
        mqtt_readers.chain(readers).chain([own]).collect()
    }

    /// Returns the filters of the MQTT rules that take precedence over a rule for `amq.topic`.
    fn mqtt_filters(&self, own: &Rule) -> Vec<String> {
        if own.config.exchange.as_deref() != Some(Definition::MQTT_EXCHANGE) {
            return Vec::new();
        }
        self.iter()
            .filter_map(|rule| rule.topic.clone())
            .filter(|filter| may_overlap(filter, &own.message_filter()))
            .collect()
    }

    fn scope(&self, rule: &Rule, has_filter: bool, other_exchanges: Routes) -> AlertScope {
        AlertScope {
            filter: has_filter.then(|| self.series_filter(rule.message_filter())),
            message_filter: has_filter.then(|| rule.message_filter()),
            other_exchanges,
            mqtt_filters: self.mqtt_filters(rule),
            ignores_key: false,
        }
    }

    /// Extends a filter to the devices, which another rule for the same messages can name too.
    fn series_filter(&self, message_filter: String) -> String {
        let has_devices = self.rules.iter().any(|rule| rule.device_field().is_some());
        if has_devices && !message_filter.ends_with('#') {
            return message_filter + "/#";
        }
        message_filter
    }

    fn other_exchanges(&self, own: &Rule, shard: &ShardDriver) -> Routes {
        let name = |rule: &Rule| {
            rule.exchange()
                .unwrap_or_else(|| Definition::MQTT_EXCHANGE.to_owned())
        };
        let own_name = name(own);
        let others: Routes = self
            .rules
            .iter()
            .filter(|rule| rule.config.exchange != own.config.exchange)
            .map(name)
            .filter(|other| *other != own_name)
            .map(|other| (other, BTreeSet::new()))
            .collect();
        if others.is_empty() {
            return others;
        }
        shard
            .inspect(|shard| add_routes(shard.topology(), &own_name, others))
            .unwrap_or_default()
    }
}

impl Rule {
    fn reader(&self, field: Option<&str>) -> Reader {
        Reader {
            filter: self.message_filter(),
            exchange: self.exchange(),
            ignores_key: false,
            naming: self.naming(),
            field_options: field
                .and_then(|field| self.field_options(field))
                .unwrap_or_default(),
        }
    }

    /// Returns [`Reader::naming`].
    fn naming(&self) -> Option<String> {
        self.device_field().map(|field| {
            let is_level = self
                .reading_rule()
                .level_names
                .iter()
                .any(|name| name == field);
            json!([
                field,
                self.splitting(),
                is_level.then_some(&self.config.topic_levels)
            ])
            .to_string()
        })
    }

    fn field_options(&self, field: &str) -> Option<BTreeSet<String>> {
        let options = self.reading_rule().options_for(field)?;
        // Another time zone moves the device's times, which must not count toward `for_seconds`.
        let zone = json!({ "timezone": self.config.timezone }).to_string();
        Some(
            options
                .into_iter()
                .chain([self.splitting(), zone])
                .collect(),
        )
    }

    fn splitting(&self) -> String {
        json!([
            self.config.split == Some(true),
            self.config.split_path,
            self.mapping.is_senml
        ])
        .to_string()
    }
}

/// Returns the scopes with which stored definitions were made.
pub(crate) fn scopes_of<'a>(definitions: impl Iterator<Item = &'a Definition>) -> AlertScopes {
    definitions
        .cloned()
        .map(|alert| {
            let scope = AlertScope {
                filter: alert.filter,
                message_filter: alert.message_filter,
                other_exchanges: alert.other_exchanges,
                ignores_key: alert.readers.last().is_some_and(|own| own.ignores_key),
                mqtt_filters: alert
                    .readers
                    .into_iter()
                    .filter(|reader| alert.has_routing_keys && reader.exchange.is_none())
                    .map(|reader| reader.filter)
                    .collect(),
            };
            (alert.rule, scope)
        })
        .collect()
}

/// Adds to each exchange of `routes` its keys that lead to `target`. Returns `None` if there are too
/// many bindings.
fn add_routes(topology: &Topology, target: &str, mut routes: Routes) -> Option<Routes> {
    let named = routes
        .keys()
        .filter_map(|name| topology.exchange(name.as_bytes()));
    let alternates: Vec<_> = named
        .chain(topology.exchanges())
        .take(EXAMINED_MAX)
        .filter_map(|source| Some((source, topology.alternate_of(source.id)?)))
        .collect();
    let mut pending = Vec::from_iter(topology.exchange(target.as_bytes()));
    let mut visited = BTreeSet::new();
    let mut remaining = EXAMINED_MAX;
    while let Some(exchange) = pending.pop() {
        if !visited.insert(&exchange.name) {
            continue;
        }
        let bound = topology
            .bindings_to(Destination::Exchange(exchange.id))
            .filter_map(|binding| {
                Some((
                    topology.exchange_by_id(binding.source)?,
                    binding.key.as_bytes(),
                ))
            });
        let unrouted = alternates
            .iter()
            .filter(|(_, alternate)| **alternate == exchange.name)
            .map(|(source, _)| (*source, b"#".as_slice()));
        for (source, key) in bound.chain(unrouted) {
            remaining = remaining.checked_sub(1)?;
            pending.push(source);
            if let Some(filters) = routes.get_mut(&text_of(source.name.as_bytes())) {
                let key = if compares_keys(source) { key } else { b"#" };
                filters.insert(exact_filter(&text_of(key)));
            }
        }
    }
    Some(routes)
}

fn may_overlap(filter: &str, other: &str) -> bool {
    filter
        .split('/')
        .zip(other.split('/'))
        .take_while(|(a, b)| *a != "#" && *b != "#")
        .all(|(a, b)| a == b || a == "+" || b == "+")
}

fn compares_keys(exchange: &ExchangeDefinition) -> bool {
    matches!(
        exchange.routes_as(),
        ExchangeKind::Direct | ExchangeKind::Topic
    )
}

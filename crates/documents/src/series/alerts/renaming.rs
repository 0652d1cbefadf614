//! Decides for each device what a change of the rules means for its alerts.
//!
//! Invariant: an old name can be silent until a later reading is known to come from its device.
//! Names are compared whole, and an expired document proves nothing.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use serde::{Deserialize, Serialize};

use super::definition::Definition;
use super::run::Run;
use super::silence::{DOCUMENTS_PER_SELECT, last_arrivals};
use super::table::sql_list;
use super::uncounted::RecentArrivals;
use crate::Error;
use crate::document::{Row, filter_matches, key_matches, leaves};
use crate::series::reading_rule::ReadingRule;
use crate::series::tables::Tables;
use crate::series::{State, readings};

/// The number of changes that are kept for each rule, and of rules beyond which removed ones are not.
const HISTORY_MAX: usize = 16;

/// How an ingest rule turns messages into the series of an alert.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reader {
    /// The rule's topic filter, or its binding key in the form of one.
    pub filter: String,
    /// The exchange of a rule that has a binding key.
    pub exchange: Option<String>,
    /// The options that name the devices within a topic, if it has any.
    pub naming: Option<String>,
    /// The options on which the readings of a limit's field can depend. If one is removed, the
    /// reading that ends an excursion may never come.
    pub field_options: BTreeSet<String>,
}

/// The earlier readers of each rule that has silences, with the last document that they read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NamingHistory(BTreeMap<String, Vec<(u64, Vec<Reader>)>>);

/// What a change of readers does to a series.
#[derive(PartialEq)]
enum Outcome {
    Unchanged,
    /// The rule no longer gets its messages.
    Unselected,
    /// Its messages are read differently.
    Changed {
        /// Whether its name was the topic of its messages, without a device.
        was_whole_topic: bool,
    },
}

/// Why a name cannot be silent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Forgotten {
    /// The rule no longer gets its messages.
    Unselected,
    /// Its device has reported under a new name.
    Renamed,
}

impl Reader {
    fn matches(&self, topic: &str) -> bool {
        if self.exchange.is_some() {
            key_matches(&self.filter, topic)
        } else {
            filter_matches(&self.filter, topic)
        }
    }

    fn continues(&self, earlier: &Self) -> bool {
        self.exchange == earlier.exchange
            && self.naming == earlier.naming
            && self.field_options.is_superset(&earlier.field_options)
    }
}

impl NamingHistory {
    pub(super) fn record(
        &mut self,
        earlier: &[(u64, Definition)],
        definitions: &[Definition],
        last_id: u64,
    ) {
        for (_, old) in earlier {
            let is_unchanged = definitions
                .iter()
                .any(|new| new.rule == old.rule && new.readers == old.readers);
            if is_unchanged || old.condition.silence_ms().is_none() {
                continue;
            }
            let changes = self.0.entry(old.rule.clone()).or_default();
            if changes.last().is_none_or(|(id, _)| *id < last_id) {
                changes.push((last_id, old.readers.clone()));
                changes.drain(..changes.len().saturating_sub(HISTORY_MAX));
            }
        }
        if self.0.len() > HISTORY_MAX {
            self.0
                .retain(|rule, _| definitions.iter().any(|own| own.rule == *rule));
        }
    }

    fn change_after(&self, rule: &str, id: i64) -> Option<&(u64, Vec<Reader>)> {
        self.0
            .get(rule)?
            .iter()
            .find(|(last_id, _)| last_id.cast_signed() >= id)
    }
}

/// Whether an open run must be withdrawn as soon as its definition changes.
pub(super) fn is_outdated(run: &Run, old: &Definition, new: &Definition) -> bool {
    if run.condition.silence_ms().is_some() {
        // A silent device of another rule may now belong to this one.
        return !run.is_excursion && !run.is_renamed;
    }
    compare(&run.topic, &old.readers, &new.readers) != Outcome::Unchanged
}

/// Returns the devices that the rule no longer selects, or that have reported under a new name.
/// Each device is a topic with the id of its last document.
pub(super) fn forgotten_topics<'a>(
    tables: &mut Tables<'_>,
    history: &NamingHistory,
    definition: &Definition,
    recent: Option<&RecentArrivals>,
    devices: impl Iterator<Item = (&'a str, i64)>,
) -> Result<HashMap<String, Forgotten>, Error> {
    let mut forgotten = HashMap::new();
    let mut candidates = Vec::new();
    let mut devices = devices.peekable();
    if devices.peek().is_none() {
        return Ok(forgotten);
    }
    let state = tables.existing_state()?;
    for (topic, last_id) in devices {
        let (change_id, outcome) = history.change_after(&definition.rule, last_id).map_or(
            (last_id, Outcome::Unchanged),
            |(id, readers)| {
                (
                    id.cast_signed(),
                    compare(topic, readers, &definition.readers),
                )
            },
        );
        let was_whole_topic = match outcome {
            // The change can be older than the alert.
            Outcome::Unchanged if state.details.rules.may_rename(last_id.cast_unsigned()) => false,
            Outcome::Unchanged => continue,
            Outcome::Unselected => {
                forgotten.insert(topic.to_owned(), Forgotten::Unselected);
                continue;
            }
            Outcome::Changed { was_whole_topic } => was_whole_topic,
        };
        candidates.push(Candidate {
            topic,
            was_whole_topic,
            last_id,
            change_id,
        });
    }
    for topic in renamed_topics(tables, &state, definition, recent, &candidates)? {
        forgotten.insert(topic.to_owned(), Forgotten::Renamed);
    }
    Ok(forgotten)
}

/// Returns the old names of the devices that have reported since their change.
fn renamed_topics<'a>(
    tables: &mut Tables<'_>,
    state: &State,
    definition: &Definition,
    recent: Option<&RecentArrivals>,
    devices: &[Candidate<'a>],
) -> Result<Vec<&'a str>, Error> {
    let names = present_names(tables, state, &definition.readers, devices)?;
    let mut by_name = Vec::new();
    let mut by_topic = Vec::new();
    for device in devices {
        let own = names.get(&device.last_id).map_or(&[][..], Vec::as_slice);
        if own.is_empty() && device.was_whole_topic {
            by_topic.push((device, device.topic));
        }
        let new_names = own.iter().filter(|name| *name != device.topic);
        by_name.extend(new_names.map(|name| (device, name.as_str())));
    }
    let wanted: HashSet<_> = by_name
        .iter()
        .chain(&by_topic)
        .map(|(_, name)| *name)
        .collect();
    if wanted.is_empty() {
        return Ok(Vec::new());
    }

    let arrivals = last_arrivals(tables, recent, |topic, field| {
        definition.selects_field(field) && prefixes(topic).any(|prefix| wanted.contains(prefix))
    })?;
    let last_ids: HashMap<_, _> = arrivals
        .into_iter()
        .filter_map(|(topic, own)| Some((topic, own.iter().max()?.id)))
        .collect();
    by_name.retain(|(device, name)| last_ids.get(*name) > Some(&device.change_id));
    if !by_topic.is_empty() {
        let ids: Vec<_> = last_ids.into_values().collect();
        let last_ids = last_ids_by_message_topic(tables, &ids)?;
        by_topic.retain(|(device, topic)| last_ids.get(*topic) > Some(&device.change_id));
    }
    Ok(by_name
        .iter()
        .chain(&by_topic)
        .map(|(device, _)| device.topic)
        .collect())
}

/// A device that has not reported under its old name since that may have changed.
struct Candidate<'a> {
    topic: &'a str,
    /// Whether every message with this topic is known to have counted for the old name.
    was_whole_topic: bool,
    last_id: i64,
    /// The collection's last document before the change, or else `last_id`.
    change_id: i64,
}

/// A series does not record where its device's name begins, so every prefix is considered.
fn compare(topic: &str, old: &[Reader], new: &[Reader]) -> Outcome {
    let (Some(old_own), Some(new_own)) = (old.last(), new.last()) else {
        return Outcome::Unchanged;
    };
    // Some types of exchange ignore the binding key.
    let ignores_key = !prefixes(topic).any(|prefix| old_own.matches(prefix));
    let mut outcome = Outcome::Unselected;
    for prefix in prefixes(topic).skip(1).chain([topic]) {
        let before = old
            .iter()
            .find(|own| own.exchange == old_own.exchange && own.matches(prefix))
            .unwrap_or(old_own);
        let after = new
            .iter()
            .find(|own| own.exchange == new_own.exchange && own.matches(prefix))
            .unwrap_or(new_own);
        let is_selected = ignores_key || new_own.matches(prefix);
        let mqtt_before = mqtt_reader(old, prefix);
        let has_devices =
            before.naming.is_some() || mqtt_before.is_some_and(|own| own.naming.is_some());
        if !is_selected || (prefix != topic && !has_devices) {
            continue;
        }
        let mqtt_continues = match (mqtt_before, mqtt_reader(new, prefix)) {
            (Some(before), Some(after)) => after.continues(before),
            (None, None) => true,
            (Some(_), None) | (None, Some(_)) => false,
        };
        if !after.continues(before) || !mqtt_continues {
            return Outcome::Changed {
                was_whole_topic: !has_devices,
            };
        }
        outcome = Outcome::Unchanged;
    }
    outcome
}

/// Returns the MQTT rule that reads an exchange rule's messages if they are published with MQTT.
fn mqtt_reader<'a>(readers: &'a [Reader], topic: &str) -> Option<&'a Reader> {
    readers.last()?.exchange.as_ref()?;
    readers.iter().find(|own| {
        own.exchange.is_none() && (own.matches(topic) || own.matches(&topic_name(topic)))
    })
}

/// Returns the routing key of an MQTT topic name.
fn routing_key(topic: &str) -> String {
    topic.replace('.', "%2E").replace('/', ".")
}

/// Returns the MQTT topic name of a routing key.
fn topic_name(key: &str) -> String {
    key.replace('.', "/").replace("%2E", ".")
}

/// Returns a topic and its parents, the longest first.
fn prefixes(topic: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(topic), |rest| Some(rest.rsplit_once('/')?.0))
}

/// Returns the topics that the present rules give to the devices' last documents, by their ids.
fn present_names(
    tables: &mut Tables<'_>,
    state: &State,
    readers: &[Reader],
    devices: &[Candidate<'_>],
) -> Result<HashMap<i64, Vec<String>>, Error> {
    let (text, _) = tables.document_sql();
    let mut names = HashMap::new();
    for devices in devices.chunks(DOCUMENTS_PER_SELECT) {
        let select = format!(
            "SELECT id, topic, {text} FROM {} WHERE id IN ({})",
            tables.db.table(tables.name.as_str()),
            sql_list(devices.iter().map(|device| device.last_id))
        );
        tables.db.select(&select, None, &mut |row| {
            let as_new = Row {
                id: u64::MAX,
                topic: row.text(1)?.to_owned(),
                received_at: 0,
                doc: row.text(2)?.to_owned(),
            };
            names.insert(row.integer(0)?, names_of(as_new, state, readers));
            Ok(())
        })?;
    }
    Ok(names)
}

/// Returns the names that a document's message would get. A rule whose device field the document
/// lacks gives it none.
fn names_of(mut row: Row, state: &State, readers: &[Reader]) -> Vec<String> {
    let rules = state.details.rules.rules_of(row.id).unwrap_or_default();
    let name_from = |row: &Row, rule: Option<&ReadingRule>| {
        let rule = rule?;
        let name = readings::series_topic(row, rule);
        (rule.device_field.is_none() || name != row.topic).then(|| name.into_owned())
    };
    let own_rule = ReadingRule::find(rules, &row);
    let exchange = readers.last().and_then(|own| own.exchange.as_deref());
    let has_key = leaves::text_at(&row.doc, "_exchange").is_some();
    let mut names = Vec::from_iter(name_from(&row, own_rule));
    if has_key && (exchange.is_none() || mqtt_reader(readers, &row.topic).is_some()) {
        // The document does not record whether it was published with MQTT.
        row.topic = topic_name(&row.topic);
        let rule = rules
            .iter()
            .find(|rule| rule.exchange.is_none() && filter_matches(&rule.filter, &row.topic));
        names.extend(name_from(&row, rule));
    } else if !has_key && exchange.is_some() && own_rule.is_none() {
        row.topic = routing_key(&row.topic);
        let rule = rules.iter().find(|rule| {
            rule.exchange.as_deref() == exchange && key_matches(&rule.filter, &row.topic)
        });
        names.extend(name_from(&row, rule));
    }
    names
}

/// Returns the highest of the ids for each topic of the documents that still exist.
fn last_ids_by_message_topic(
    tables: &mut Tables<'_>,
    ids: &[i64],
) -> Result<HashMap<String, i64>, Error> {
    let mut last_ids = HashMap::new();
    for ids in ids.chunks(DOCUMENTS_PER_SELECT) {
        let select = format!(
            "SELECT id, topic FROM {} WHERE id IN ({})",
            tables.db.table(tables.name.as_str()),
            sql_list(ids.iter().copied())
        );
        tables.db.select(&select, None, &mut |row| {
            let id = last_ids.entry(row.text(1)?.to_owned()).or_insert(0_i64);
            *id = row.integer(0)?.max(*id);
            Ok(())
        })?;
    }
    Ok(last_ids)
}

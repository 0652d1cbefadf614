//! Decides for each device what a change of the rules means for its alerts.
//!
//! Invariant: a name can be silent for as long as its rule selects the topic of its messages.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::definition::Definition;
use super::run::Run;
use super::state::AlertState;
use crate::document::{filter_matches, key_matches};

/// The number of changes that are kept for each rule, and of rules beyond which removed ones are not.
const HISTORY_MAX: usize = 16;

/// How an ingest rule turns messages into the series of an alert.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reader {
    /// The rule's topic filter, or its binding key in the form of one.
    pub filter: String,
    /// The exchange of a rule that has a binding key.
    pub exchange: Option<String>,
    /// Whether that exchange may route a message whatever its key is.
    #[serde(default)]
    pub ignores_key: bool,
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
pub(super) enum Outcome {
    Unchanged,
    /// The rule no longer gets its messages.
    Unselected,
    /// Its messages are read differently.
    Changed,
    /// Its messages are stored with a routing key instead of a topic name, or the reverse.
    Respelled,
}

impl Reader {
    fn matches(&self, topic: &str) -> bool {
        if self.exchange.is_some() {
            self.ignores_key || key_matches(&self.filter, topic)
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
}

impl AlertState {
    /// Returns what has changed for a name since its last document.
    pub(super) fn outcome(&self, definition: &Definition, topic: &str, id: i64) -> Outcome {
        let mut changes = self.namings.0.get(&definition.rule).into_iter().flatten();
        let earlier = changes
            .find(|(last_id, _)| last_id.cast_signed() >= id)
            .map_or(&[][..], |(_, readers)| readers);
        let outcome = compare(topic, earlier, &definition.readers);
        if outcome != Outcome::Unselected && definition.selects_topic(topic) {
            return outcome;
        }
        if id > self.defined_id.cast_signed() {
            return Outcome::Unselected;
        }
        // Any earlier rule or rebuild may have made the name, so only its own text can exclude it.
        let matches = |prefix: &str| {
            definition
                .readers
                .last()
                .is_some_and(|own| own.matches(prefix))
        };
        if outcome != Outcome::Respelled && prefixes(topic).any(matches) {
            Outcome::Changed
        } else if prefixes(topic).any(|prefix| matches(prefix) || matches(&topic_name(prefix))) {
            Outcome::Respelled
        } else {
            Outcome::Unselected
        }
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

/// A series does not record where its device's name begins, so every prefix is considered.
fn compare(topic: &str, old: &[Reader], new: &[Reader]) -> Outcome {
    let (Some(old_own), Some(new_own)) = (old.last(), new.last()) else {
        return Outcome::Unchanged;
    };
    // A message can reach a rule by a key that its document does not have, such as one in `CC`.
    let has_other_key = !prefixes(topic).any(|prefix| old_own.matches(prefix));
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
        let is_selected = has_other_key
            || new_own.matches(prefix)
            || (old_own.exchange.is_some() && new_own.matches(&topic_name(prefix)));
        let mqtt_before = mqtt_reader(old, prefix);
        let has_devices =
            before.naming.is_some() || mqtt_before.is_some_and(|own| own.naming.is_some());
        if !is_selected || (prefix != topic && !has_devices) {
            continue;
        }
        let mqtt_after = mqtt_reader(new, prefix);
        let had_key = mqtt_before.unwrap_or(before).exchange.is_some();
        if had_key != mqtt_after.unwrap_or(after).exchange.is_some() {
            return Outcome::Respelled;
        }
        let mqtt_continues = match (mqtt_before, mqtt_after) {
            (Some(before), Some(after)) => after.continues(before),
            (None, None) => true,
            (Some(_), None) | (None, Some(_)) => false,
        };
        if !after.continues(before) || !mqtt_continues {
            return Outcome::Changed;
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
pub(super) fn routing_key(topic: &str) -> String {
    topic.replace('.', "%2E").replace('/', ".")
}

/// Returns the MQTT topic name of a routing key.
pub(super) fn topic_name(key: &str) -> String {
    key.replace('.', "/").replace("%2E", ".")
}

/// Returns a topic and its parents, the longest first.
pub(super) fn prefixes(topic: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(topic), |rest| Some(rest.rsplit_once('/')?.0))
}

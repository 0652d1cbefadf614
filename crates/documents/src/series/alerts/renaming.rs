//! Decides for each device what a change of the rules means for its alerts.
//!
//! Invariant: a renamed device can be silent under its old name until it reports under a new one.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use serde::{Deserialize, Serialize};

use super::definition::Definition;
use super::run::Run;
use super::silence::{DOCUMENTS_PER_SELECT, last_arrivals};
use super::table::sql_list;
use super::uncounted::RecentArrivals;
use crate::Error;
use crate::document::{Row, filter_matches, key_matches};
use crate::series::readings;
use crate::series::tables::Tables;

/// The number of changes that are kept for each rule.
const HISTORY_MAX: usize = 16;

/// How an ingest rule turns messages into the series of an alert.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
enum Outcome<'a> {
    Unchanged,
    /// The rule no longer gets its messages.
    Unselected,
    /// The messages with this topic are read differently.
    Changed(&'a str),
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
        self.0
            .retain(|rule, _| definitions.iter().any(|own| own.rule == *rule));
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
        return !run.is_excursion;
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
) -> Result<HashSet<String>, Error> {
    let mut forgotten = HashSet::new();
    let mut renamed = Vec::new();
    for (topic, last_id) in devices {
        let Some((change_id, readers)) = history.change_after(&definition.rule, last_id) else {
            continue;
        };
        match compare(topic, readers, &definition.readers) {
            Outcome::Unchanged => {}
            Outcome::Unselected => {
                forgotten.insert(topic.to_owned());
            }
            Outcome::Changed(message_topic) => renamed.push(Renamed {
                topic,
                message_topic,
                last_id,
                change_id: change_id.cast_signed(),
            }),
        }
    }
    if renamed.is_empty() {
        return Ok(forgotten);
    }

    let names = present_names(tables, &renamed)?;
    let last_ids = last_ids_by_prefix(tables, definition, recent)?;
    for device in renamed {
        let name = names
            .get(&device.last_id)
            .map_or(device.message_topic, String::as_str);
        if last_ids.get(&name.replace('.', "/")) > Some(&device.change_id) {
            forgotten.insert(device.topic.to_owned());
        }
    }
    Ok(forgotten)
}

/// A device that has not reported under its old name since that may have changed.
struct Renamed<'a> {
    topic: &'a str,
    message_topic: &'a str,
    last_id: i64,
    /// The collection's last document before the change.
    change_id: i64,
}

/// A series does not record where its device's name begins, so every prefix is considered.
fn compare<'a>(topic: &'a str, old: &[Reader], new: &[Reader]) -> Outcome<'a> {
    let (Some(old_own), Some(new_own)) = (old.last(), new.last()) else {
        return Outcome::Unchanged;
    };
    // Some types of exchange ignore the binding key.
    let ignores_key = !prefixes(topic).any(|prefix| old_own.matches(prefix));
    let mut outcome = Outcome::Unselected;
    for prefix in prefixes(topic).skip(1).chain([topic]) {
        let before = old
            .iter()
            .find(|own| own.matches(prefix))
            .unwrap_or(old_own);
        let after = new
            .iter()
            .find(|own| own.matches(prefix))
            .unwrap_or(new_own);
        let is_selected = ignores_key || new_own.matches(prefix);
        if !is_selected || (prefix != topic && before.naming.is_none()) {
            continue;
        }
        if !after.continues(before) {
            return Outcome::Changed(prefix);
        }
        outcome = Outcome::Unchanged;
    }
    outcome
}

/// Returns a topic and its parents, the longest first.
fn prefixes(topic: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(topic), |rest| Some(rest.rsplit_once('/')?.0))
}

/// Returns the topics that the present rules give to the devices' last documents, by their ids.
fn present_names(
    tables: &mut Tables<'_>,
    devices: &[Renamed<'_>],
) -> Result<HashMap<i64, String>, Error> {
    let state = tables.existing_state()?;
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
            names.insert(
                row.integer(0)?,
                readings::topic(&as_new, &state).into_owned(),
            );
            Ok(())
        })?;
    }
    Ok(names)
}

/// Returns the last document with the alert's field at or below each topic. Dots count as slashes.
fn last_ids_by_prefix(
    tables: &mut Tables<'_>,
    definition: &Definition,
    recent: Option<&RecentArrivals>,
) -> Result<HashMap<String, i64>, Error> {
    let mut ids = HashMap::new();
    for (topic, arrivals) in
        last_arrivals(tables, recent, |_, field| definition.selects_field(field))?
    {
        let last = arrivals.into_iter().max().unwrap_or_default();
        for prefix in prefixes(&topic) {
            let id = ids.entry(prefix.replace('.', "/")).or_default();
            *id = last.id.max(*id);
        }
    }
    Ok(ids)
}

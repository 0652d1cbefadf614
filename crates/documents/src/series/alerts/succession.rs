//! Finds the old names whose devices have reported under a new name.
//!
//! Invariant: the only evidence is a later document to which the old name's own rules give exactly
//! that name. It would have ended the silence if the rules had not changed.

use std::collections::{HashMap, HashSet};

use super::definition::Definition;
use super::renaming::{Outcome, prefixes, routing_key, topic_name};
use super::silence::{DOCUMENTS_PER_SELECT, last_arrivals};
use super::state::AlertState;
use super::table::sql_list;
use super::uncounted::RecentArrivals;
use crate::Error;
use crate::document::{Row, filter_matches, key_matches, leaves};
use crate::series::reading_rule::{ReadingRule, RuleHistory};
use crate::series::readings;
use crate::series::tables::Tables;

/// A name that has had no reading since the rules changed.
struct OldName<'a> {
    last_id: u64,
    /// The rules that made it.
    rules: &'a [ReadingRule],
    is_respelled: bool,
}

/// Returns the renamed ones among the devices, each of which is a name with its last document.
pub(super) fn renamed_topics<'a>(
    tables: &mut Tables<'_>,
    alerts: &AlertState,
    definition: &Definition,
    recent: Option<&RecentArrivals>,
    devices: impl Iterator<Item = (&'a str, i64)>,
) -> Result<HashSet<String>, Error> {
    let mut renamed = HashSet::new();
    let mut devices = devices.peekable();
    if devices.peek().is_none() {
        return Ok(renamed);
    }
    let history = tables.existing_state()?.details.rules;
    let mut names = HashMap::new();
    for (topic, id) in devices {
        let last_id = id.cast_unsigned();
        let name = OldName {
            last_id,
            rules: history.rules_of(last_id).unwrap_or_default(),
            is_respelled: alerts.outcome(definition, topic, id) == Outcome::Respelled,
        };
        if name.may_differ(&history) || history.replaced_rules_of(last_id).next().is_some() {
            names.insert(topic, name);
        }
    }
    let topics = find_origins(tables, &history, &mut names)?;
    let Some(first_id) = names.values().map(|name| name.last_id).min() else {
        return Ok(renamed);
    };
    let mut rule_sets = Vec::new();
    for name in names.values() {
        if !rule_sets.contains(&name.rules) {
            rule_sets.push(name.rules);
        }
    }

    let arrivals = last_arrivals(tables, recent, |topic, field| {
        definition.selects_field(field) && prefixes(topic).any(|prefix| topics.contains(prefix))
    })?;
    let ids = arrivals
        .values()
        .filter_map(|own| Some(own.iter().max()?.id.cast_unsigned()))
        .filter(|id| *id > first_id);
    for_each_document(tables, ids, &mut |row| {
        if lacks_device(row, &history) {
            return;
        }
        for &rules in &rule_sets {
            let find = |topic: &str| {
                names
                    .get(topic)
                    .filter(|old| old.rules == rules && old.last_id < row.id)
            };
            let topic = readings::topic_under(row, rules);
            if find(&topic).is_some() {
                renamed.insert(topic.into_owned());
            }
            renamed.extend(
                respelled_topic(row, rules)
                    .filter(|topic| find(topic).is_some_and(|old| old.is_respelled)),
            );
        }
    })?;
    Ok(renamed)
}

impl OldName<'_> {
    fn may_differ(&self, history: &RuleHistory) -> bool {
        self.is_respelled || history.may_rename(self.rules)
    }
}

/// Corrects the rules of the names that are older than a rebuild, and removes the present names.
/// Returns the topics that the messages of the others can have.
fn find_origins<'a>(
    tables: &mut Tables<'_>,
    history: &'a RuleHistory,
    names: &mut HashMap<&str, OldName<'a>>,
) -> Result<HashSet<String>, Error> {
    let mut origins = HashMap::new();
    for_each_document(
        tables,
        names.values().map(|name| name.last_id),
        &mut |row| {
            for rules in history
                .rules_of(row.id)
                .into_iter()
                .chain(history.replaced_rules_of(row.id))
            {
                let key = (row.id, readings::topic_under(row, rules).into_owned());
                // Of several rules that give this name, the oldest made it.
                origins.insert(key, (rules, row.topic.clone()));
            }
        },
    )?;
    let mut topics = HashSet::new();
    names.retain(|topic, name| {
        let own: Vec<_> =
            if let Some((rules, own)) = origins.get(&(name.last_id, (*topic).to_owned())) {
                name.rules = rules;
                vec![own.as_str()]
            } else {
                // The name may come from a rebuild. Only rules without devices cannot give it to another.
                name.rules = history
                    .replaced_rules_of(name.last_id)
                    .find(|rules| rules.iter().all(|rule| rule.device_field.is_none()))
                    .unwrap_or(name.rules);
                prefixes(topic).collect()
            };
        let is_old = name.may_differ(history);
        if is_old {
            topics.extend(
                own.into_iter()
                    .flat_map(|own| [own.to_owned(), routing_key(own), topic_name(own)]),
            );
        }
        is_old
    });
    Ok(topics)
}

/// Whether a document lacks the device field of its rule, so that its series may have several devices.
fn lacks_device(row: &Row, history: &RuleHistory) -> bool {
    ReadingRule::find(history.rules_of(row.id).unwrap_or_default(), row).is_some_and(|rule| {
        rule.device_field.is_some() && readings::series_topic(row, rule) == row.topic
    })
}

/// Returns the name of a message if it had been stored with a routing key instead of a topic name,
/// or the reverse.
fn respelled_topic(row: &Row, rules: &[ReadingRule]) -> Option<String> {
    let (topic, exchange) = match leaves::text_at(&row.doc, "_exchange").as_deref() {
        None => (routing_key(&row.topic), Some(Definition::MQTT_EXCHANGE)),
        Some(Definition::MQTT_EXCHANGE) => (topic_name(&row.topic), None),
        Some(_) => return None,
    };
    let matches = if exchange.is_some() {
        key_matches
    } else {
        filter_matches
    };
    let Some(rule) = rules
        .iter()
        .find(|rule| rule.exchange.as_deref() == exchange && matches(&rule.filter, &topic))
    else {
        return Some(topic);
    };
    Some(topic + readings::series_topic(row, rule).strip_prefix(&row.topic)?)
}

fn for_each_document(
    tables: &mut Tables<'_>,
    ids: impl Iterator<Item = u64>,
    each: &mut dyn FnMut(&Row),
) -> Result<(), Error> {
    let (text, _) = tables.document_sql();
    let ids: Vec<_> = ids.map(u64::cast_signed).collect();
    for ids in ids.chunks(DOCUMENTS_PER_SELECT) {
        let select = format!(
            "SELECT id, topic, {text} FROM {} WHERE id IN ({})",
            tables.db.table(tables.name.as_str()),
            sql_list(ids.iter().copied())
        );
        tables.db.select(&select, None, &mut |row| {
            each(&Row {
                id: row.integer(0)?.cast_unsigned(),
                topic: row.text(1)?.to_owned(),
                received_at: 0,
                doc: row.text(2)?.to_owned(),
            });
            Ok(())
        })?;
    }
    Ok(())
}

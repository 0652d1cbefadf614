//! The ingest rules in effect: those of the settings, and those of the catalog.

use std::collections::BTreeMap;

use bytes::Bytes;
use menzil_base::config::{IngestOverflow, IngestRule, Settings};
use menzil_core::CollectionRules;
use menzil_model::{Name, text_of};

use crate::catalog::Catalog;

const BACKLOG_MAX: u64 = 1_000_000;

/// The rules of a virtual host that come from the settings, which were checked when they were read.
pub fn configured(settings: &Settings, vhost: &Name) -> Vec<IngestRule> {
    let mut all = settings.all_ingest_rules().unwrap_or_default();
    all.remove(&text_of(vhost.as_bytes())).unwrap_or_default()
}

/// All rules of a virtual host. One that is the same in the settings and the catalog comes once.
pub fn all(settings: &Settings, catalog: &Catalog, vhost: &Name) -> Vec<IngestRule> {
    let mut rules = configured(settings, vhost);
    let stored = catalog.ingest_rules.under(vhost.as_bytes());
    let stored: Vec<_> = stored.filter(|(_, rule)| !rules.contains(rule)).collect();
    rules.extend(stored.into_iter().map(|(_, rule)| rule.clone()));
    rules
}

/// The same as the shard needs them.
pub(crate) fn by_collection(rules: &[IngestRule]) -> Vec<CollectionRules> {
    let mut collections = BTreeMap::new();
    for rule in rules {
        let Ok(collection) = rule.collection.parse() else {
            continue;
        };
        let all = collections
            .entry(&rule.collection)
            .or_insert_with(|| CollectionRules {
                collection,
                topics: Vec::new(),
                bindings: Vec::new(),
                backlog_max: BACKLOG_MAX,
                drops: false,
            });
        all.topics.extend(rule.topic.clone().map(Bytes::from));
        if let Some(exchange) = rule.exchange.as_deref() {
            let exchange = if exchange == "amq.default" {
                ""
            } else {
                exchange
            };
            let binding = (
                Name::cut(exchange.as_bytes()),
                Name::cut(rule.binding_key().as_bytes()),
            );
            all.bindings.push(binding);
        }
        all.backlog_max = rule.backlog_max.unwrap_or(all.backlog_max);
        all.drops |= rule.overflow == Some(IngestOverflow::Drop);
    }
    collections.into_values().collect()
}

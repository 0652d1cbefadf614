//! Ingest rules on exchanges. Each rule copies matching messages to an ingest queue, an
//! internal queue of messages that wait to be written to a database collection.
//!
//! A rule refers to its exchange by name, so it applies whenever an exchange of that name exists.
//! It is not a binding: it does not keep a message from an alternate exchange, or an exchange from
//! being deleted.

use menzil_model::{Map, Name, QueueId};

use super::carbon_copy::RoutingKeys;
use super::index::BindingIndex;
use super::node::Exchange;
use super::{TopicSyntax, Topology, Trie, TrieScratch};

/// Maps an exchange name and a binding key to the queues of messages to be written to a database.
#[derive(Clone, Debug, Default)]
pub(crate) struct IngestRouteIndex(Map<Name, Trie<Vec<QueueId>>>);

impl IngestRouteIndex {
    pub(crate) fn add_rule(&mut self, exchange: &Name, binding_key: &Name, ingest_queue: QueueId) {
        let keys = self
            .0
            .entry(exchange.clone())
            .or_insert_with(|| Trie::new(TopicSyntax::AMQP));
        if let Some(ingest_queues) = keys.get_or_insert_default(binding_key.as_bytes()) {
            ingest_queues.push(ingest_queue);
        }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn has_rules_for_exchange(&self, exchange: &Exchange) -> bool {
        self.0.contains_key(&exchange.definition.name)
    }

    /// Adds to `queues`, without duplicates, the database ingest queue of every rule on `exchange`
    /// that matches `keys`.
    pub(super) fn collect_matching_ingest_queues(
        &self,
        exchange: &Exchange,
        keys: &RoutingKeys<'_>,
        scratch: &mut TrieScratch,
        queues: &mut Vec<QueueId>,
    ) {
        let Some(rules) = self.0.get(&exchange.definition.name) else {
            return;
        };
        let mut add =
            |ingest_queues: &Vec<QueueId>| add_missing_ingest_queues(queues, ingest_queues);
        match exchange.index {
            BindingIndex::Default | BindingIndex::Direct(_) | BindingIndex::Topic(_) => {
                for key in keys.iter() {
                    rules.for_each_match(key, scratch, &mut add);
                }
            }
            // These exchanges do not compare binding keys with routing keys.
            BindingIndex::Fanout(_)
            | BindingIndex::Headers(_)
            | BindingIndex::SingleDestination(_) => {
                rules.values().for_each(add);
            }
        }
    }
}

impl Topology {
    /// Adds rules that copy messages to a database, as pairs of exchange name and binding key.
    /// Cached routes are invalidated even if `bindings` is empty, because the ingest queue may also
    /// have a rule on MQTT topics, which affects routes too.
    pub(crate) fn add_ingest_rules(&mut self, bindings: &[(Name, Name)], ingest_queue: QueueId) {
        for (exchange, binding_key) in bindings {
            self.ingest_rules
                .add_rule(exchange, binding_key, ingest_queue);
        }
        self.invalidate_routes();
    }

    /// Replaces all rules that copy messages from exchanges to a database.
    pub(crate) fn replace_ingest_rules(&mut self, ingest_rules: IngestRouteIndex) {
        self.ingest_rules = ingest_rules;
        self.invalidate_routes();
    }
}

/// Appends each database ingest queue to `queues`, unless it is already there.
pub(crate) fn add_missing_ingest_queues(queues: &mut Vec<QueueId>, ingest_queues: &[QueueId]) {
    for ingest_queue in ingest_queues {
        if !queues.contains(ingest_queue) {
            queues.push(*ingest_queue);
        }
    }
}

//! Exchange arguments that change how bindings match, and that a policy can also set.
//!
//! These *matching arguments* are `x-empty-matches-any` and `x-max-weight`.

use menzil_model::fact::{Destination, ExchangeDefinition, ExchangeKind};
use menzil_model::{ExchangeId, Name, Table, TableBuilder, Value};

use super::Topology;
use super::criteria::EMPTY_MATCHES_ANY;
use super::index::BindingIndex;
use super::node::{Exchange, TopologyNode};
use super::weight::MAX_WEIGHT_ARGUMENT;

impl Exchange {
    /// Returns the definition, with the matching arguments from policies added to its own.
    pub(crate) fn definition_with_policies(&self) -> ExchangeDefinition {
        let mut definition = self.definition.clone();
        if !self.policy_arguments.is_empty() {
            let tables = [
                definition.arguments.as_bytes(),
                self.policy_arguments.as_bytes(),
            ];
            definition.arguments = Table::new(tables.concat().into()).unwrap_or_default();
        }
        definition
    }
}

impl Topology {
    /// Sets the matching arguments that policies give an exchange, and indexes its bindings again
    /// if the arguments changed. Other arguments are ignored, and the exchange's own
    /// arguments take precedence. Returns `None` if nothing changed or the exchange does not exist.
    pub(crate) fn set_matching_arguments<'a>(
        &mut self,
        id: ExchangeId,
        from_policies: impl Iterator<Item = (&'static str, Value<'a>)>,
    ) -> Option<()> {
        let slot = *self.node_slots.get(&Destination::Exchange(id))?;
        let exchange = self.nodes.get_mut(slot)?.exchange_mut()?;
        let kind = exchange.definition.routes_as();
        let declared = &exchange.definition.arguments;
        let applies = |name: &str| {
            let suits_exchange_type = (name == EMPTY_MATCHES_ANY && kind == ExchangeKind::Headers)
                || (name == MAX_WEIGHT_ARGUMENT && kind == ExchangeKind::ConsistentHash);
            suits_exchange_type && declared.find(name.as_bytes()).is_none()
        };
        let mut table = TableBuilder::new();
        for (name, value) in from_policies {
            if applies(name) {
                table = table.field(name, value);
            }
        }
        let arguments = table.build();
        if arguments.as_bytes() == exchange.policy_arguments.as_bytes() {
            return None;
        }
        exchange.policy_arguments = arguments;

        let index = BindingIndex::new(&exchange.definition_with_policies());
        self.replace_index(slot, index)
    }

    /// Fills an empty index with the active bindings of the exchange in `slot`, and installs it.
    /// Returns `None` if there is no such exchange.
    fn replace_index(&mut self, slot: usize, mut index: BindingIndex) -> Option<()> {
        for binding_slot in self.nodes.get(slot)?.outgoing.iter() {
            if let Some(record) = self.bindings.get_mut(binding_slot)
                && record.index_position.is_some()
            {
                let name = self
                    .nodes
                    .get(record.target)
                    .and_then(TopologyNode::name)
                    .cloned()
                    .unwrap_or_else(Name::empty);
                let entry = record.index_entry(binding_slot);
                record.index_position =
                    Some(index.insert(&record.binding, entry, &name, record.creation_order));
            }
        }
        self.nodes.get_mut(slot)?.exchange_mut()?.index = index;
        self.reroute_all();
        Some(())
    }

    /// Returns an exchange's definition, with the matching arguments from policies added to it.
    pub(crate) fn exchange_with_policies(&self, id: ExchangeId) -> Option<ExchangeDefinition> {
        let exchange = self.find_node(Destination::Exchange(id))?.exchange()?;
        Some(exchange.definition_with_policies())
    }
}

//! Paginated views of exchanges and bindings for management tools.

use menzil_model::fact::{Destination, ExchangeDefinition};
use menzil_model::{ExchangeId, Name, Table};

use super::Topology;
use super::dense::DenseList;
use super::node::{NodeRole, TopologyNode};
use crate::api::Object;
use crate::statistics::Publishes;

/// The number of table slots that one `view_*` call scans for a page of results, so that it blocks
/// the shard only briefly.
pub const VIEW_PAGE_SLOTS: usize = 1000;

/// An exchange.
#[derive(Clone, Debug)]
pub struct ExchangeView {
    /// The exchange as it was declared.
    pub definition: ExchangeDefinition,
    /// The number of outgoing bindings.
    pub bindings: u64,
    /// Counters of client publishes since the process started.
    pub publishes: Publishes,
}

/// A binding, with the names of its source and destination.
#[derive(Clone, Debug)]
pub struct BindingView {
    /// The source exchange.
    pub source: Name,
    /// The destination queue or exchange.
    pub destination: Object,
    /// The binding key.
    pub key: Name,
    /// The arguments, sorted by name.
    pub arguments: Table,
}

/// Selects the bindings to list. The default exchange's implicit bindings are never included.
#[derive(Clone, Debug)]
pub enum Bindings {
    /// All bindings.
    All,
    /// The bindings from this exchange.
    From(Name),
    /// The bindings to this queue or exchange.
    To(Object),
}

/// The position of an exchange in the topology's table, valid until the topology changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ExchangeSlot(u32);

impl Topology {
    /// Looks up an exchange and its slot by name.
    pub(crate) fn exchange_with_slot(
        &self,
        name: &[u8],
    ) -> Option<(&ExchangeDefinition, ExchangeSlot)> {
        let slot = *self.exchange_names.get(name)?;
        let exchange = self.nodes.get(slot)?.exchange()?;
        Some((
            &exchange.definition,
            ExchangeSlot(u32::try_from(slot).ok()?),
        ))
    }

    /// Counts a client publish in the exchange's statistics. See [`Publishes::count_publish`].
    #[inline]
    pub(crate) fn count_publish(&mut self, slot: ExchangeSlot, copies: usize, mandatory: bool) {
        if let Some(exchange) = self
            .nodes
            .get_mut(slot.0 as usize)
            .and_then(TopologyNode::exchange_mut)
        {
            exchange.publish_counters.count_publish(copies, mandatory);
        }
    }

    /// Returns the publish counters for the page of exchanges that [`Topology::view_exchanges`]
    /// returns.
    pub(crate) fn publish_counters_paginated(
        &self,
        from: usize,
    ) -> Option<impl Iterator<Item = Publishes>> {
        if from >= self.nodes.slot_upper_bound() {
            return None;
        }
        let exchanges =
            (from..from + VIEW_PAGE_SLOTS).filter_map(|slot| self.nodes.get(slot)?.exchange());
        Some(exchanges.map(|exchange| exchange.publish_counters))
    }

    /// Returns an exchange's slot and its publish counters.
    pub(crate) fn publish_counters_of(&self, id: ExchangeId) -> Option<(usize, Publishes)> {
        let slot = *self.node_slots.get(&Destination::Exchange(id))?;
        Some((slot, self.nodes.get(slot)?.exchange()?.publish_counters))
    }

    /// Returns a view of the named exchange.
    pub fn view_exchange(&self, name: &[u8]) -> Option<ExchangeView> {
        self.exchange_view(*self.exchange_names.get(name)?)
    }

    /// Returns the exchanges in the [`VIEW_PAGE_SLOTS`] slots that start at `from`, or `None` past
    /// the last slot. A page may be empty even if more pages follow.
    pub fn view_exchanges(&self, from: usize) -> Option<Vec<ExchangeView>> {
        let views = (from..from + VIEW_PAGE_SLOTS).filter_map(|slot| self.exchange_view(slot));
        (from < self.nodes.slot_upper_bound()).then(|| views.collect())
    }

    /// Returns the selected bindings at the [`VIEW_PAGE_SLOTS`] positions that start at `from`.
    /// Returns `None` past the last position, or if the selected queue or exchange does not exist.
    pub fn view_bindings(&self, selection: &Bindings, from: usize) -> Option<Vec<BindingView>> {
        let positions = from..from + VIEW_PAGE_SLOTS;
        if matches!(selection, Bindings::All) {
            let views = positions.filter_map(|slot| self.binding_view(slot));
            return (from < self.bindings.slot_upper_bound()).then(|| views.collect());
        }
        let list = self.binding_list(selection)?;
        let views = positions.filter_map(|position| self.binding_view(list.get(position)?));
        (from < list.len()).then(|| views.collect())
    }

    /// Returns the position at which the pages of [`Topology::view_bindings`] end.
    #[doc(hidden)]
    pub fn bindings_end_position(&self, selection: &Bindings) -> usize {
        match selection {
            Bindings::All => self.bindings.slot_upper_bound(),
            Bindings::From(_) | Bindings::To(_) => {
                self.binding_list(selection).map_or(0, DenseList::len)
            }
        }
    }

    /// Returns the slots of the bindings from or to one queue or exchange, if it exists.
    fn binding_list(&self, selection: &Bindings) -> Option<&DenseList<usize>> {
        let slot = match selection {
            Bindings::All => return None,
            Bindings::From(name) | Bindings::To(Object::Exchange(name)) => {
                self.exchange_names.get(name)?
            }
            Bindings::To(Object::Queue(name)) => self.queue_names.get(name)?,
        };
        let node = self.nodes.get(*slot)?;
        if matches!(selection, Bindings::From(_)) {
            Some(&node.outgoing)
        } else {
            Some(&node.incoming)
        }
    }

    fn exchange_view(&self, slot: usize) -> Option<ExchangeView> {
        let node = self.nodes.get(slot)?;
        let exchange = node.exchange()?;
        Some(ExchangeView {
            definition: exchange.definition.clone(),
            bindings: node.outgoing_binding_count() as u64,
            publishes: exchange.publish_counters,
        })
    }

    pub(super) fn binding_view(&self, slot: usize) -> Option<BindingView> {
        let binding = self.binding_at_slot(slot)?;
        let record = self.bindings.get(slot)?;
        Some(BindingView {
            source: self.nodes.get(record.source)?.name()?.clone(),
            destination: match &self.nodes.get(record.target)?.role {
                NodeRole::Undeclared => return None,
                NodeRole::Queue(name) => Object::Queue(name.clone()),
                NodeRole::Exchange(exchange) => Object::Exchange(exchange.definition.name.clone()),
            },
            key: binding.key.clone(),
            arguments: binding.arguments.clone(),
        })
    }
}

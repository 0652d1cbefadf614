//! A node of the topology graph: a queue or exchange with its bindings.
//!
//! Nodes and bindings refer to each other by *slot*, an index into the topology's tables. A deleted
//! node stays in its slot until the incremental cleanup has freed all its bindings.

use menzil_model::fact::{Destination, ExchangeDefinition, ExchangeKind};
use menzil_model::{Name, QueueId, StorePurpose, Table, Value};

use super::dense::DenseList;
use super::index::BindingIndex;
use super::sources::SourceCounts;
use crate::arguments::Retention;
use crate::statistics::Publishes;

/// A queue or exchange, which may be undeclared or deleted.
#[derive(Clone, Debug)]
pub(crate) struct TopologyNode {
    pub(crate) destination: Destination,
    pub(crate) role: NodeRole,
    /// The slots of the outgoing bindings.
    pub(crate) outgoing: DenseList<usize>,
    /// The slots of the incoming bindings.
    pub(crate) incoming: DenseList<usize>,
    /// The number of incoming bindings from each source, kept only once the node has many bindings.
    /// Deleting the node then visits each source instead of each binding.
    pub(crate) source_counts: Option<Box<SourceCounts>>,
    /// Whether the queue or exchange is deleted, but its bindings are not freed yet.
    pub(crate) is_deleted: bool,
    /// Whether nothing is routed to the queue, because it is about to be deleted.
    pub(crate) is_closed: bool,
    /// The number of outgoing bindings whose destination is deleted.
    pub(crate) dead_outgoing: usize,
    /// For a queue, the topology's generation when it or a binding to it last changed.
    pub(crate) changed_generation: u64,
}

/// What a node is declared as.
#[derive(Clone, Debug)]
pub(crate) enum NodeRole {
    /// Not declared, but referenced by bindings.
    Undeclared,
    /// A queue with this name.
    Queue(Name),
    /// An exchange.
    Exchange(Box<Exchange>),
}

/// An exchange and its binding index.
#[derive(Clone, Debug)]
pub(crate) struct Exchange {
    pub(crate) definition: ExchangeDefinition,
    /// The slot of the definition's copy in the topology's table of definitions.
    pub(crate) definition_slot: usize,
    pub(crate) index: BindingIndex,
    /// The arguments from policies that change how the exchange's bindings match.
    pub(crate) policy_arguments: Table,
    /// The alternate exchange, from the `alternate-exchange` argument or a policy.
    pub(crate) alternate: Option<Name>,
    /// The internal queue that holds the messages which the exchange retains for later bindings.
    pub(crate) retention_queue: Option<QueueId>,
    /// The internal queue that holds the exchange's delayed messages.
    pub(crate) delay_queue: Option<QueueId>,
    pub(crate) publish_counters: Publishes,
    /// Whether only the broker publishes to this exchange. See [`only_broker_may_publish`].
    pub(crate) is_broker_only: bool,
}

/// Whether only the broker publishes to the named exchange, as for the event and trace exchanges.
pub(crate) fn only_broker_may_publish(exchange: &Name) -> bool {
    exchange.as_bytes().starts_with(b"amq.rabbitmq.")
}

impl TopologyNode {
    pub(crate) fn new(destination: Destination) -> Self {
        Self {
            destination,
            role: NodeRole::Undeclared,
            outgoing: DenseList::default(),
            incoming: DenseList::default(),
            source_counts: None,
            is_deleted: false,
            is_closed: false,
            dead_outgoing: 0,
            changed_generation: 0,
        }
    }

    pub(crate) fn is_declared(&self) -> bool {
        !self.is_deleted && !matches!(self.role, NodeRole::Undeclared)
    }

    pub(crate) fn accepts_messages(&self) -> bool {
        self.is_declared() && !self.is_closed
    }

    /// Whether the node is undeclared, has no bindings and is not awaiting cleanup.
    pub(crate) fn is_unused(&self) -> bool {
        let has_no_bindings = self.outgoing.is_empty() && self.incoming.is_empty();
        matches!(self.role, NodeRole::Undeclared) && !self.is_deleted && has_no_bindings
    }

    /// Returns the number of outgoing bindings whose destination is not deleted.
    pub(crate) fn outgoing_binding_count(&self) -> usize {
        self.outgoing.len() - self.dead_outgoing
    }

    /// Returns the last outgoing or incoming binding, which is the cheapest to remove.
    pub(crate) fn last_binding(&self) -> Option<usize> {
        self.outgoing.last().or_else(|| self.incoming.last())
    }

    /// Returns the name, if the node is declared.
    pub(crate) fn name(&self) -> Option<&Name> {
        match &self.role {
            NodeRole::Undeclared => None,
            NodeRole::Queue(name) => Some(name),
            NodeRole::Exchange(exchange) => Some(&exchange.definition.name),
        }
    }

    pub(crate) fn exchange(&self) -> Option<&Exchange> {
        match &self.role {
            NodeRole::Exchange(exchange) if !self.is_deleted => Some(exchange),
            NodeRole::Undeclared | NodeRole::Queue(_) | NodeRole::Exchange(_) => None,
        }
    }

    pub(crate) fn exchange_mut(&mut self) -> Option<&mut Exchange> {
        match &mut self.role {
            NodeRole::Exchange(exchange) if !self.is_deleted => Some(exchange),
            NodeRole::Undeclared | NodeRole::Queue(_) | NodeRole::Exchange(_) => None,
        }
    }
}

impl Exchange {
    /// Whether this is an `x-recent-history` exchange.
    pub(crate) fn is_recent_history_exchange(&self) -> bool {
        self.definition.kind == ExchangeKind::RecentHistory
    }

    pub(crate) fn new(definition: ExchangeDefinition, definition_slot: usize) -> Self {
        let index = BindingIndex::new(&definition);
        let retention_queue = Retention::for_exchange(&definition)
            .map(|_| QueueId::store_of(definition.id, StorePurpose::Retention));
        let delay_queue = definition
            .delays()
            .then(|| QueueId::store_of(definition.id, StorePurpose::Delay));
        let mut exchange = Self {
            is_broker_only: only_broker_may_publish(&definition.name),
            definition,
            definition_slot,
            publish_counters: Publishes::default(),
            index,
            policy_arguments: Table::empty(),
            alternate: None,
            retention_queue,
            delay_queue,
        };
        // No policy applies yet, so this reads only the `alternate-exchange` argument.
        exchange.set_alternate_exchange(None);
        exchange
    }

    /// Enables or disables retention. Returns true if the setting changed.
    pub(crate) fn set_retention(&mut self, is_enabled: bool) -> bool {
        let id = self.definition.id;
        let retention_queue = is_enabled.then(|| QueueId::store_of(id, StorePurpose::Retention));
        let has_changed = self.retention_queue != retention_queue;
        self.retention_queue = retention_queue;
        has_changed
    }

    /// Sets the alternate exchange to the `alternate-exchange` argument, or else to `from_policy`.
    /// Returns true if it changed.
    pub(crate) fn set_alternate_exchange(&mut self, from_policy: Option<Name>) -> bool {
        let alternate = match self.definition.arguments.find(b"alternate-exchange") {
            Some(Value::LongString(name)) => Name::new(name),
            _ => from_policy,
        };
        let has_changed = self.alternate != alternate;
        self.alternate = alternate;
        has_changed
    }
}

//! Models the queues and exchanges that clients declare and delete at random. An acknowledged
//! change to a durable resource must survive a restart.

use std::collections::BTreeMap;

use menzil_core::Request;

use crate::workload::{DYNAMIC_EXCHANGES, DYNAMIC_QUEUES};

/// A queue or an exchange by name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Resource {
    Queue(String),
    Exchange(String),
}

/// The state that a resource has if a pending request succeeds.
#[derive(Clone, Debug)]
pub(super) struct ExpectedState {
    resource: Resource,
    /// Whether the resource exists after the request.
    exists: bool,
    is_durable: bool,
    command: u64,
}

/// The known state of a resource.
#[derive(Clone, Copy, Debug, Default)]
struct ResourceState {
    exists: Option<bool>,
    is_durable: bool,
    /// The last command that may have changed the resource.
    command: u64,
}

/// The known state of each dynamic queue and exchange.
#[derive(Debug, Default)]
pub(super) struct TopologyModel {
    known: BTreeMap<Resource, ResourceState>,
}

impl TopologyModel {
    /// Records a request that may change a resource. Returns the state that success implies, unless
    /// the broker may later delete the resource automatically.
    pub(super) fn record_request(
        &mut self,
        request: &Request,
        command: u64,
    ) -> Option<ExpectedState> {
        let (resource, exists, is_durable, is_stable) = match request {
            Request::QueueDeclare(declare) if !declare.passive => (
                Resource::Queue(declare.queue.to_string()),
                true,
                declare.durable && !declare.exclusive,
                !declare.exclusive && !declare.auto_delete && declare.arguments.is_empty(),
            ),
            Request::QueueDelete { queue, .. } => {
                (Resource::Queue(queue.to_string()), false, false, true)
            }
            Request::ExchangeDeclare(declare) if !declare.passive => (
                Resource::Exchange(declare.exchange.to_string()),
                true,
                declare.durable,
                !declare.auto_delete,
            ),
            Request::ExchangeDelete { exchange, .. } => {
                (Resource::Exchange(exchange.to_string()), false, false, true)
            }
            _ => return None,
        };
        let (Resource::Queue(name) | Resource::Exchange(name)) = &resource;
        if !DYNAMIC_QUEUES.contains(&name.as_str()) && !DYNAMIC_EXCHANGES.contains(&name.as_str()) {
            return None;
        }
        let state = self.known.entry(resource.clone()).or_default();
        state.exists = None;
        state.command = command;
        is_stable.then_some(ExpectedState {
            resource,
            exists,
            is_durable,
            command,
        })
    }

    /// Records that the client received the reply to a successful request.
    pub(super) fn record_reply(&mut self, expected: &ExpectedState) {
        let state = self.known.entry(expected.resource.clone()).or_default();
        if state.command == expected.command {
            state.exists = Some(expected.exists);
            state.is_durable = expected.is_durable;
        }
    }

    pub(super) fn record_restart(&mut self) {
        for state in self.known.values_mut() {
            if state.exists == Some(true) && !state.is_durable {
                state.exists = Some(false);
            }
        }
    }

    /// Returns each resource in a known state, and whether it must exist after a restart.
    pub(super) fn expected_resources(&self) -> impl Iterator<Item = (&Resource, bool)> {
        self.known.iter().filter_map(|(resource, state)| {
            let exists = state.exists?;
            Some((resource, exists && state.is_durable))
        })
    }
}

//! Queues and exchanges that come and go: what was answered ok must hold.

use std::collections::BTreeMap;

use menzil_core::Request;

use crate::workload::{DYNAMIC_EXCHANGES, DYNAMIC_QUEUES};

/// A queue or an exchange by name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Resource {
    Queue(String),
    Exchange(String),
}

/// What a reply will say.
#[derive(Clone, Debug)]
pub(super) struct ExpectedState {
    resource: Resource,
    /// It is there; or it is not.
    exists: bool,
    is_durable: bool,
    command: u64,
}

/// What is known of one of them.
#[derive(Clone, Copy, Debug, Default)]
struct ResourceState {
    exists: Option<bool>,
    is_durable: bool,
    /// The last command that may have changed it.
    command: u64,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct TopologyModel {
    known: BTreeMap<Resource, ResourceState>,
}

impl TopologyModel {
    /// A request that may change one of them is executed. Returns what its ok would mean, as
    /// far as that lasts.
    pub(super) fn execute(&mut self, request: &Request, command: u64) -> Option<ExpectedState> {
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

    /// The ok was heard.
    pub(super) fn confirm(&mut self, expected: &ExpectedState) {
        let state = self.known.entry(expected.resource.clone()).or_default();
        if state.command == expected.command {
            state.exists = Some(expected.exists);
            state.is_durable = expected.is_durable;
        }
    }

    pub(super) fn restarted(&mut self) {
        for state in self.known.values_mut() {
            if state.exists == Some(true) && !state.is_durable {
                state.exists = Some(false);
            }
        }
    }

    /// What must be there after a restart, or must not.
    pub(super) fn expected(&self) -> impl Iterator<Item = (&Resource, bool)> {
        self.known.iter().filter_map(|(resource, state)| {
            let exists = state.exists?;
            Some((resource, exists && state.is_durable))
        })
    }
}

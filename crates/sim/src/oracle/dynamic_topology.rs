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
    /// Whether the resource exists, or `None` if that is unknown.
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
        let resource = match request {
            Request::QueueDeclare(declare) if !declare.passive => {
                Resource::Queue(declare.queue.to_string())
            }
            Request::QueueDelete { queue, .. } => Resource::Queue(queue.to_string()),
            Request::ExchangeDeclare(declare) if !declare.passive => {
                Resource::Exchange(declare.exchange.to_string())
            }
            Request::ExchangeDelete { exchange, .. } => Resource::Exchange(exchange.to_string()),
            _ => return None,
        };
        let (Resource::Queue(name) | Resource::Exchange(name)) = &resource;
        if !DYNAMIC_QUEUES.contains(&name.as_str()) && !DYNAMIC_EXCHANGES.contains(&name.as_str()) {
            return None;
        }
        let state = self.known.entry(resource.clone()).or_default();
        state.exists = None;
        state.command = command;
        if may_be_deleted_automatically(request) {
            return None;
        }

        let exists = matches!(
            request,
            Request::QueueDeclare(_) | Request::ExchangeDeclare(_)
        );
        let is_durable = match request {
            Request::QueueDeclare(declare) => declare.durable && !declare.exclusive,
            Request::ExchangeDeclare(declare) => declare.durable,
            _ => false,
        };
        Some(ExpectedState {
            resource,
            exists,
            is_durable,
            command,
        })
    }

    /// Records that the client received the reply to a successful request.
    pub(super) fn record_reply(&mut self, expected: &ExpectedState) {
        let state = self.known.entry(expected.resource.clone()).or_default();
        // If a later request has touched the resource, this reply does not show its current state.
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

/// Whether `request` declares a resource that the broker may delete without a request.
fn may_be_deleted_automatically(request: &Request) -> bool {
    match request {
        Request::QueueDeclare(declare) => {
            // The only argument that clients give these queues is `x-expires`.
            let may_expire = !declare.arguments.is_empty();
            declare.exclusive || declare.auto_delete || may_expire
        }
        Request::ExchangeDeclare(declare) => declare.auto_delete,
        _ => false,
    }
}

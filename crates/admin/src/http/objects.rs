//! Virtual hosts and their exchanges, queues, streams, bindings, policies and parameters.

pub(crate) mod binding_copy;
pub(crate) mod bindings;
pub(crate) mod definitions;
pub(crate) mod effective;
pub(crate) mod exchanges;
pub(crate) mod links;
pub(crate) mod parameters;
pub(crate) mod policies;
mod policy_usage;
pub(crate) mod previews;
pub(crate) mod queue_snapshot;
pub(crate) mod queues;
pub(crate) mod streams;
pub(crate) mod vhosts;

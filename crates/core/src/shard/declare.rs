//! Declarations of exchanges, queues, bindings and policies, by clients or from definitions.

pub(crate) mod auto_delete;
pub(crate) mod definitions;
pub(crate) mod effective_settings;
pub(crate) mod exchange;
pub(crate) mod export;
pub(crate) mod policy;
pub(crate) mod queue;

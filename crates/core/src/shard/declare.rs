//! Declarations of exchanges, queues, bindings and policies, by clients or from definitions.
//!
//! `exchange`, `queue` and `policy` create and delete these objects, and `auto_delete` removes
//! unbound exchanges after a restart. `definitions` imports a topology, `export` copies it out, and
//! `effective_settings` reports the result of arguments and policies.

pub(crate) mod auto_delete;
pub(crate) mod definitions;
pub(crate) mod effective_settings;
pub(crate) mod exchange;
pub(crate) mod export;
pub(crate) mod policy;
pub(crate) mod queue;

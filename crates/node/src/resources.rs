//! Memory and disk space: their measurement, limits and alarms.

pub mod alarms;
pub(crate) mod disposal;
pub(crate) mod handoff_memory;
pub mod link_memory;
pub mod monitor;
pub mod subscriber_memory;

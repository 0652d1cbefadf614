//! Memory and disk space: their measurement, limits and alarms.

pub mod alarms;
pub(crate) mod disposal;
pub mod link_memory;
pub mod monitor;
pub mod subscriber_memory;

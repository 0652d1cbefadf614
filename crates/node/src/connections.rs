//! Admission of connections: their limits, and maintenance mode.

pub(crate) mod counts;
pub mod maintenance;
pub mod slot;

//! The state of a node, and operations on it.

pub(crate) mod backup;
pub(crate) mod maintenance;
pub(crate) mod nodes;
pub(crate) mod process;
pub(crate) mod standby;
pub(crate) mod watermarks;

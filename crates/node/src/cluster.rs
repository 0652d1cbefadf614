//! A node as a member of a cluster (ADR 0030).

pub(crate) mod dropped_clients;
pub mod moves;
pub mod operations;
pub mod replication;
pub mod state;
pub mod tunnel_message;

//! A node as a member of a cluster (ADR 0030).

pub mod moves;
pub mod operations;
pub mod replication;
pub mod state;
pub mod tunnel_message;

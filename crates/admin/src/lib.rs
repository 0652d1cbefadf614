//! The management API, metrics, definitions and backups of a node.
//!
//! This crate is internal; the stable paths are those that `menzil-server` re-exports.
#![expect(missing_docs, reason = "internal crate")]

mod ages;
pub mod alerts;
pub mod backup;
mod backup_status;
mod cluster_status;
pub mod definitions;
mod delivery_controls;
mod doctor;
pub mod explain;
mod finding;
mod history;
pub mod http;
mod links;
pub mod message_lines;
mod metrics;
mod policies;
mod queue_storage;
pub mod salvage;
pub mod standby;
mod stats;
mod stream_lag;

//! A running node without its network listeners: virtual hosts, users, alarms and storage threads.
//!
//! [`driver`] holds the node's state and runs commands. The modules that it imports define parts
//! of that state, and the modules that import it act on a node. This crate is internal; the stable
//! paths are those that `menzil-server` re-exports.
//!
//! Invariant: no lock is held across an await, and nothing is awaited per message.
#![expect(missing_docs, reason = "internal crate")]

pub mod audit;
pub mod auth;
pub mod client;
pub mod cluster;
pub mod connections;
pub mod driver;
pub mod inspection;
pub mod metadata;
pub mod monitoring;
pub mod resources;
pub mod startup;
pub mod storage;
pub mod tasks;

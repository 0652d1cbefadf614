//! A running node without its network listeners: virtual hosts, users, alarms and storage threads.
//!
//! [`driver`] holds the node's state and runs commands. The modules that it imports define parts
//! of that state, and the modules that import it act on a node. This crate is internal; the stable
//! paths are those that `menzil-server` re-exports.
//!
//! Invariant: no lock is held across an await, and nothing is awaited per message.
#![expect(missing_docs, reason = "internal crate")]

pub mod access;
pub mod alarms;
pub mod audit;
mod audit_state;
pub mod backends;
pub mod catalog;
pub mod changes;
pub mod client;
pub mod cluster;
pub mod commit_log;
mod connection_counts;
pub mod discards;
mod disposal;
pub mod driver;
pub mod events;
pub mod ingest_rules;
pub mod login;
pub mod maintenance;
mod message_id;
pub mod meters;
pub mod moment;
pub mod monitor;
pub mod moves;
pub mod null_log;
pub mod operations;
pub mod owners;
pub mod pager;
pub mod peek;
pub mod reader;
pub mod replication;
#[doc(hidden)]
pub mod selection;
pub mod sessions;
pub mod slot;
pub mod startup;
mod stored_clock;
pub mod subscriber_memory;
pub mod tasks;
mod topic_rules;
pub mod traces;
pub mod tunnel_message;
pub mod users;
pub mod views;
pub mod voucher;
mod warnings;

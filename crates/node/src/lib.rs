//! A running node without its network listeners: virtual hosts, users, alarms and storage threads.
//!
//! Start at [`driver::Node`], which holds the state that all tasks and threads share. The modules
//! are grouped by subject:
//!
//! | Module | Subject |
//! |---|---|
//! | [`startup`] | Recovery of the data directory, and the start of the storage threads |
//! | [`driver`] | The execution of commands on shards, and the output to connections |
//! | [`tasks`] | Timers and other background tasks |
//! | [`storage`] | The commit log, paged messages and the stored clock |
//! | [`metadata`] | The catalog, which is the durable state outside virtual hosts, and its changes |
//! | [`auth`] | Authentication and permission checks |
//! | [`connections`] | Connection limits and maintenance mode |
//! | [`resources`] | Limits and alarms for memory and disk space |
//! | [`cluster`] | Replication, planned moves and operations on a cluster |
//! | [`feature_level`] | The feature levels of a cluster |
//! | [`client`] | The in-process client |
//! | [`inspection`] | Reading a queue's messages without consuming them |
//! | [`monitoring`] | Metrics, events, traces and warnings |
//! | [`audit`] | The audit trail |
//!
//! A group can have two kinds of module. Those that `driver` imports, such as `metadata::catalog`,
//! define part of the node's state. Those that import `driver`, such as `metadata::changes`, act on
//! a node.
//!
//! This crate is internal; the stable paths are those that `menzil-server` re-exports.
//!
//! Invariants:
//! - No lock is held across an await, and nothing is awaited per message.
//! - In a cluster, a wait for a commit belongs to one period of leadership, and fails when that
//!   period ends. The outcome of the commit is then unknown.
//! - A permission check on the queue of a shared subscription includes its topic filter
//!   (`auth/access/backlog.rs`).
#![expect(missing_docs, reason = "internal crate")]

pub mod audit;
pub mod auth;
pub mod client;
pub mod cluster;
pub mod connections;
mod deprecated;
pub mod driver;
pub mod feature_level;
pub mod inspection;
pub mod metadata;
pub mod monitoring;
pub mod resources;
pub mod startup;
pub mod storage;
pub mod tasks;

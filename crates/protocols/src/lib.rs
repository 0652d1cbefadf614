//! The connection tasks of AMQP 0-9-1 and MQTT: they join sockets, protocol sessions and a node.
//!
//! This crate is internal; the stable paths are those that `menzil-server` re-exports.
#![expect(missing_docs, reason = "internal crate")]

pub mod amqp;
mod connection;
pub mod mqtt;
pub mod preamble;
#[cfg(test)]
mod tests;

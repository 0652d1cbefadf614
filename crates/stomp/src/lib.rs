//! The codec and session of STOMP 1.0 to 1.2, without I/O (ADR 0036).
//!
//! [`Session`] turns a client's frames into requests on one channel of a [`Broker`], and
//! [`Outbound`] turns that channel's effects into frames. Destinations, headers and error texts are
//! those of RabbitMQ's STOMP plugin.
//!
//! This crate is internal, and has no stable interface.

mod broker;
mod config;
mod connect;
mod declared;
mod destination;
mod fault;
mod frame;
mod message;
mod outbound;
mod queue;
mod sender;
mod session;
#[cfg(test)]
mod tests;
mod transaction;

#[cfg(test)]
extern crate self as menzil_stomp;

pub use broker::{Broker, StopReason};
pub use config::Config;
pub use connect::{Connect, Version};
pub use fault::Fault;
pub use outbound::Outbound;
pub use sender::Framing;
pub use session::Session;

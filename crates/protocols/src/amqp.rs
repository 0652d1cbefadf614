//! Connections of AMQP 0-9-1.

mod connection;
mod executor;
mod framing;

pub(crate) use connection::{Connection, Listener};

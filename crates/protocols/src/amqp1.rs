//! Connections of AMQP 1.0. They come from the listeners of [`crate::amqp`].

mod connection;
mod executor;
mod framing;
mod opening;

pub(crate) use connection::Connection;

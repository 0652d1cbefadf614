//! Connections, channels, AMQP 1.0 sessions and consumers.

pub(crate) mod amqp1_sessions;
pub(crate) mod channels;
pub(crate) mod connections;
pub(crate) mod consumers;

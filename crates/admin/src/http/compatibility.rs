//! Routes that exist only for RabbitMQ's tools and for clients of 0.1.0.

pub(crate) mod control;
pub(crate) mod feature_flags;
pub(crate) mod unsupported;

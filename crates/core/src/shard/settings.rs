//! The limits and defaults that the server sets on a shard.

pub(crate) mod object_limits;
pub(crate) mod server;
pub(crate) mod vhost;

//! MQTT connections, their logins and their permissions. Redis clients share the last two.

mod connection;
mod executor;
mod framing;
pub(crate) mod login;
mod service;

pub(crate) use menzil_node::auth::sessions::authorization::Authorization;
pub(crate) use service::Service;

//! MQTT connections. Redis clients use the same logins and permissions.

mod connection;
mod executor;
mod framing;
pub(crate) mod login;
mod service;

pub(crate) use menzil_node::auth::sessions::authorization::Authorization;
pub(crate) use service::Service;

//! MQTT connections, their logins and their permissions.

mod authorization;
mod connection;
mod executor;
mod login;
mod service;

pub(crate) use service::Service;

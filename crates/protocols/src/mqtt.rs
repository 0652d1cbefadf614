//! MQTT connections, their logins and their permissions.

mod authorization;
mod connection;
mod executor;
mod login;
mod service;

pub use connection::Connection;
pub use service::{Reloadable, Service};

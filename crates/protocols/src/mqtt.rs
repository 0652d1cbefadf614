//! MQTT connections, their logins and their permissions.

mod connection;
mod executor;
mod login;
mod rights;
mod service;

pub use connection::Connection;
pub use service::{Service, Terms};

//! MQTT's side of the server: connection tasks, logins and what clients may do.

pub(crate) mod absent;
mod connection;
mod executor;
mod login;
mod permissions;
mod rights;
mod rules;
mod service;
mod system;

pub(crate) use connection::Connection;
pub(crate) use rules::{Pattern, TopicRules};
pub(crate) use service::{Service, Terms, session_settings};
pub(crate) use system::system_loop;

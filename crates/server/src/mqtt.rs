//! MQTT's side of the server: connection tasks, logins and what clients may do.

mod anonymous;
mod connection;
mod executor;
mod login;
pub(crate) mod memory;
mod permissions;
pub(crate) mod review;
mod rights;
mod rules;
mod service;
mod system;

pub(crate) use anonymous::{is_anonymous_name, mark_stored_sessions};
pub(crate) use connection::Connection;
pub(crate) use rules::{Pattern, TopicRules};
pub(crate) use service::{Service, Terms, session_settings};
pub(crate) use system::system_loop;

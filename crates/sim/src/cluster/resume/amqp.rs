//! Resuming AMQP 0-9-1 clients.

mod application;
mod archive;
mod channel;
mod requests;
mod roles;
mod session;

pub(super) use application::AmqpApplication;
pub(in crate::cluster) use archive::ArchiveReader;
pub(super) use roles::{CLIENTS, Role};
pub(super) use session::LeaderSession;

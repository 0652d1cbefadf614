//! The management API: RabbitMQ's paths and bodies, as a thin layer over the rest of this crate.
//!
//! [`routes::ROUTES`] lists every route with its handler, required tag and cluster rule. The login
//! and the tag are checked before a handler's extractors run. Work that may wait for the disk or
//! visit many objects runs in `reply::blocking`. The same router is served on the `http` port and
//! on the data directory's socket (ADR 0020).

mod access;
mod admin;
mod audit;
mod budget;
mod clients;
mod cluster;
mod compatibility;
mod diagnostics;
mod documents;
pub(crate) mod messaging;
mod mqtt;
mod node;
mod objects;
mod pages;
mod prelude;
pub(crate) mod request;
mod response;
mod router;
mod routes;
#[cfg(test)]
mod schemas;
mod transport;

pub use admin::Admin;
pub use diagnostics::metrics::metrics_router;
pub use router::router;
pub use transport::serve::{Peer, Service};
pub use transport::slots::Slot;
pub use transport::socket::{Socket, stats_socket};
pub(crate) use transport::system_user;
pub use transport::system_user::restoring_actor;

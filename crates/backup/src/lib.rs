//! Continuous backups into an object store, and restores from them (ADR 0041).

#![expect(missing_docs, reason = "internal crate")]

mod status;

pub use status::{LAG_SECONDS_MAX, Monitor, Status};

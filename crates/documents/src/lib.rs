//! Collections of JSON documents in SQLite or PostgreSQL, and MongoDB's queries on them.
//!
//! The crate knows nothing of the broker. Its functions block, so async tasks must not call them.
//!
//! Invariant: no statement for PostgreSQL depends on the state of a session, and each write checks
//! the schema's owner.

pub mod document;
mod error;
pub mod query;
pub mod sink;

pub use error::Error;

// These items are for Menzil's own crates, and are not part of the stable interface.
#[doc(hidden)]
pub mod control;
#[doc(hidden)]
pub mod cutter;
#[doc(hidden)]
pub mod series;
#[doc(hidden)]
pub mod time;

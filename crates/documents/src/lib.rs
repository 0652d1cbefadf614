//! Collections of JSON documents in SQLite or PostgreSQL, and MongoDB's queries on them.
//!
//! The crate knows nothing of the broker. Its functions block, so async tasks must not call them.

#[doc(hidden)]
pub mod control;
pub mod document;
mod error;
pub mod query;
#[doc(hidden)]
pub mod series;
pub mod sink;
#[doc(hidden)]
pub mod time;

pub use error::Error;

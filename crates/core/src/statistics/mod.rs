//! Counters for shards, exchanges, queues and channels.

mod counters;
mod traffic;

pub use counters::Counters;
pub use traffic::{Consumed, Manners, Publishes};

//! A deterministic simulation of a single node, with its clients, connections, shard, journal, disk
//! and faults. [`cluster`] simulates several nodes.
//!
//! ```text
//! seed ─► prng ─► world: a step is one of
//!   client sends ─► link ─► node (shard + journal) ─► link ─► client receives
//!   commit · fetch · timer · checkpoint · disconnect · crash · full disk · lost leadership
//!        each is reported to ──► oracle: which messages must exist, and which must not
//! ```
//!
//! The simulation uses no threads, sockets or real time, and all randomness comes from the seed, so
//! a seed always gives the same trace. `PLANTED.md` lists the bugs that it is known to find.

#![expect(
    clippy::indexing_slicing,
    clippy::expect_used,
    clippy::wildcard_enum_match_arm,
    reason = "a bug in the simulation itself should panic at once"
)]

mod amqp_transport;
mod audit;
mod body;
mod channel;
mod client;
pub mod cluster;
mod codec;
mod describe;
mod disk;
mod fault;
mod link;
mod log;
mod message;
mod node;
mod oracle;
mod outbox;
mod policy;
mod prng;
mod recovery;
mod requeue_at_tail;
mod sabotage;
mod scenario;
mod topology;
mod trace;
mod workload;
mod world;

pub use oracle::Tally;
pub use sabotage::Sabotage;
pub use scenario::Settings;
pub use world::{Failure, Report};

/// Runs one seed. A panic of the node counts as a failure too.
///
/// # Errors
/// Returns the first violation that the oracle detects.
pub fn run(settings: &Settings) -> Result<Report, Failure> {
    world::World::new(settings).run()
}

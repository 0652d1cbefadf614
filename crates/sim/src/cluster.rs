//! A deterministic simulation of a cluster: the real engine, journals and shards of three or five
//! nodes, with a simulated network, disks, clocks and clients.
//!
//! ```text
//! clients ─► driver (shard) ─► host (engine, journal, storage) ◄─► network ◄─► other hosts
//!    │                           │                                   │
//!    └─► history                 └─► audit                           └─► elections
//! ```
//! The last row is the oracle. A run has faults for some steps, and must then recover: every group
//! gets a leader, the queues are drained, all replicas catch up, and disk space is freed.
//!
//! The clients of [`run`] reconnect when their leader changes. Those of `run_resuming` stay
//! connected, and have their own oracle; see the `resume` module.

mod amqp;
mod audit;
mod client;
mod disk;
mod driver;
mod elections;
mod fault;
mod history;
mod host;
mod mqtt;
mod network;
mod plan;
mod recovery;
mod resume;
mod scenario;
mod single;
mod stability;
mod storage;
mod stream;
mod transfer;
mod world;

#[doc(hidden)]
pub use resume::RelayBug;
pub use scenario::{Bug, Report, Settings};
#[doc(hidden)]
pub use stability::ElectionBug;

use crate::Failure;

/// The result of a check. The error describes the violation.
type CheckResult<T = ()> = Result<T, String>;

/// Runs one seed. A panic counts as a failure too.
pub fn run(settings: &Settings) -> Result<Report, Failure> {
    run_world(settings, world::World::new(settings))
}

/// Runs one seed with clients that stay connected across changes of leader.
#[doc(hidden)]
pub fn run_resuming(settings: &Settings, bug: Option<RelayBug>) -> Result<Report, Failure> {
    let mut world = world::World::new(settings);
    world.env.scenario.prepare_resumption(&mut world.env.prng);
    world.env.relay_bug = bug;
    run_world(settings, world)
}

/// Runs one seed with only those faults that must cause no election.
#[doc(hidden)]
pub fn run_stable(settings: &Settings, bug: Option<ElectionBug>) -> Result<Report, Failure> {
    let mut world = world::World::new(settings);
    world.env.scenario.has_stable_leaders = true;
    world.env.election_bug = bug;
    run_world(settings, world)
}

fn run_world(settings: &Settings, mut world: world::World) -> Result<Report, Failure> {
    let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| world.run()));
    let outcome = outcome.unwrap_or_else(|panic| {
        let text = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or_else(|| panic.downcast_ref::<&str>().copied());
        Err(format!("panic: {}", text.unwrap_or_default()))
    });
    outcome.map_err(|what| Failure {
        seed: settings.seed,
        step: world.env.step,
        what,
        tail: world.env.trace.tail(),
    })
}

fn ensure(condition: bool, violation: impl FnOnce() -> String) -> CheckResult {
    if condition { Ok(()) } else { Err(violation()) }
}

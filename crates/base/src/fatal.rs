//! Stops the process when its storage or state cannot be trusted.
//!
//! Invariant: the exit is immediate, so nothing more is acknowledged.

use crate::log;

/// The exit code of a node that stopped because its disk, or its own state, cannot be trusted.
pub const EXIT_STORAGE: i32 = 70;

/// Logs the reason and exits at once, so that nothing more is acknowledged. This is safe because
/// the next start recovers from the journal.
pub fn stop_node(reason: &str) -> ! {
    log::error("fatal error; stopping the node", &[("why", &reason)]);
    std::process::exit(EXIT_STORAGE)
}

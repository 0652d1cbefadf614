//! Stops the process when its storage or state cannot be trusted.
//!
//! Invariant: the exit is immediate, so nothing more is acknowledged.

use crate::log;

/// The exit code of a node that stopped because its disk, or its own state, cannot be trusted.
pub const EXIT_STORAGE: i32 = 70;

/// Ends the process at once: nothing may be acknowledged any more. The journal's recovery is
/// what makes this safe.
pub fn stop_node(why: &str) -> ! {
    log::error("fatal error; stopping the node", &[("why", &why)]);
    std::process::exit(EXIT_STORAGE)
}

//! The switch that keeps a *trial* from connecting to other systems. A trial is a server on a data
//! directory that `menzil restore --trial` has created.
//!
//! The switch belongs to the process, so that the code that opens a socket can check it without
//! help from its callers. `scripts/checks/outgoing` lists that code.
//!
//! Invariant: once a trial has begun, nothing ends it but the end of the process.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

/// Why a connection is not made.
pub const REFUSAL: &str = "this server is a trial restore, and makes no outgoing connections";

static IS_ACTIVE: AtomicBool = AtomicBool::new(false);

pub fn begin() {
    IS_ACTIVE.store(true, Ordering::Release);
}

pub fn is_active() -> bool {
    IS_ACTIVE.load(Ordering::Acquire)
}

/// Fails in a trial. Call it before resolving a name or connecting, and treat the error like an
/// unreachable peer.
pub fn check_outgoing() -> io::Result<()> {
    if is_active() {
        return Err(io::Error::other(REFUSAL));
    }
    Ok(())
}

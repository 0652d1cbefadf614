//! The memory of the handoffs that planned moves send and receive. It is freed soon, and blocking
//! publishers would not free it sooner, so it raises no alarm while the machine has memory.

use std::time::{Duration, Instant};

use crate::driver::Node;

/// The time that a new leader has to page out the messages, and an old one to free them.
const RELEASE_TIME: Duration = Duration::from_secs(10);
/// Smaller handoffs are never refused.
const IGNORED_BYTES: u64 = 8 << 20;
/// A handoff of small messages takes several times its encoded size.
const OVERHEAD_FACTOR: u64 = 4;

/// The largest recent size of all handoffs together, and when it was last seen.
#[derive(Default)]
pub(crate) struct HandoffMemory(Option<(u64, Instant)>);

impl HandoffMemory {
    /// Returns how much memory current and recent handoffs may use.
    pub(crate) fn measure(&mut self, node: &Node) -> u64 {
        let moves = &node.moves;
        let bytes = moves.send_budget.reserved_bytes() + moves.receive_budget.reserved_bytes();
        let (peak_bytes, seen_at) = self
            .0
            .filter(|(peak_bytes, seen_at)| *peak_bytes > bytes && seen_at.elapsed() < RELEASE_TIME)
            .unwrap_or_else(|| (bytes, Instant::now()));
        self.0 = Some((peak_bytes, seen_at));
        peak_bytes * OVERHEAD_FACTOR
    }
}

/// Whether a handoff of about `bytes` leaves a tenth of the machine's memory free.
pub(crate) fn fits(node: &Node, bytes: u64) -> bool {
    let usage = node.alarms.usage();
    bytes < IGNORED_BYTES
        || usage.memory_total == 0
        || usage.memory_used + bytes + bytes / 4 <= usage.memory_total / 10 * 9
}

//! The memory of the handoffs that planned moves send and receive. It is freed soon, and blocking
//! publishers would not free it sooner, so it raises no alarm while the machine has memory.

use std::time::{Duration, Instant};

/// The time that a new leader has to page out the messages, and an old one to free them.
const RELEASE_TIME: Duration = Duration::from_secs(10);
/// A handoff of small messages takes several times its encoded size.
const OVERHEAD_FACTOR: u64 = 4;

/// The largest recent size of all handoffs together, and when it was last seen.
#[derive(Default)]
pub(crate) struct HandoffMemory(Option<(u64, Instant)>);

impl HandoffMemory {
    /// Returns how much memory current and recent handoffs may use. `bytes` is the size of the current ones.
    pub(crate) fn measure(&mut self, bytes: u64) -> u64 {
        let (peak_bytes, seen_at) = self
            .0
            .filter(|(peak_bytes, seen_at)| *peak_bytes > bytes && seen_at.elapsed() < RELEASE_TIME)
            .unwrap_or_else(|| (bytes, Instant::now()));
        self.0 = Some((peak_bytes, seen_at));
        peak_bytes * OVERHEAD_FACTOR
    }
}

//! Raises and clears the journal's alarms: disk full and disk stalled.

use std::sync::Arc;
use std::time::Duration;

use menzil_base::log;
use menzil_journal::Space;

use super::set;
use crate::alarms::Alarm;
use crate::driver::Node;

/// Tells publishers when the disk fills up and when it has room again.
pub(crate) async fn watch(node: Arc<Node>) {
    let mut stall = Stall::default();
    loop {
        // Segments are prepared between commits too, and publishers wait for them: the journal
        // tells of each.
        tokio::select! {
            () = tokio::time::sleep(LOOK_EVERY) => {}
            () = node.publisher_waits.notified() => {}
            () = node.stopped() => return,
        }
        node.let_publishers_go_on();
        let full = node.journal.space() == Space::Full;
        let stalled = stall.looks_stalled(&node) && !full;
        let fields: &[log::Field<'_>] = &[("data_dir", &node.settings.data_dir.display())];
        set(
            &node,
            [
                (Alarm::DiskFull, full, fields),
                (Alarm::DiskStalled, stalled, fields),
            ],
        );
    }
}

/// What the journal had committed when that was last seen to change.
#[derive(Default)]
struct Stall {
    batches: u64,
    since_ms: u64,
}

impl Stall {
    /// True where something has waited for the disk, and nothing was committed, for so long.
    fn looks_stalled(&mut self, node: &Node) -> bool {
        let batches = node.journal.counters().batches;
        let now_ms = node.clock.uptime_ms();
        if batches != self.batches || node.journal.pending_bytes() == 0 {
            (self.batches, self.since_ms) = (batches, now_ms);
        }
        now_ms.saturating_sub(self.since_ms) >= STALLED_MS
    }
}

const STALLED_MS: u64 = 1000;
const LOOK_EVERY: Duration = Duration::from_millis(100);

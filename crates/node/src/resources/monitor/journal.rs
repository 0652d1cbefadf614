//! Raises and clears the journal's alarms: disk full and disk stalled.

use std::sync::Arc;
use std::time::Duration;

use menzil_base::log;
use menzil_journal::Space;

use super::{AlarmUpdate, update_alarms};
use crate::driver::Node;
use crate::resources::alarms::Alarm;

/// Checks the journal's space and progress until the server stops, and resumes paused publishers.
pub(crate) async fn watch(node: Arc<Node>) {
    let mut stall = Stall::default();
    loop {
        // Publishers also wait for new segments, which may become ready between commits, so check
        // periodically.
        tokio::select! {
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
            () = node.publisher_paused.notified() => {}
            () = node.stopped() => return,
        }
        node.resume_publishers();
        let full = node.journal.space() == Space::Full;
        let stalled = stall.is_stalled(&node) && !full;
        let fields: &[log::Field<'_>] = &[("data_dir", &node.settings.data_dir.display())];
        update_alarms(
            &node,
            [
                AlarmUpdate {
                    alarm: Alarm::DiskFull,
                    is_raised: full,
                    fields,
                },
                AlarmUpdate {
                    alarm: Alarm::DiskStalled,
                    is_raised: stalled,
                    fields,
                },
            ],
        );
    }
}

/// The journal's count of commits, and when it last made progress.
#[derive(Default)]
struct Stall {
    batches: u64,
    since_ms: u64,
}

impl Stall {
    /// Whether data has waited for the disk for [`STALLED_MS`] without any commit.
    fn is_stalled(&mut self, node: &Node) -> bool {
        let batches = node.journal.counters().batches;
        let now_ms = node.clock.uptime_ms();
        if batches != self.batches || node.journal.pending_bytes() == 0 {
            self.batches = batches;
            self.since_ms = now_ms;
        }
        now_ms.saturating_sub(self.since_ms) >= STALLED_MS
    }
}

const STALLED_MS: u64 = 1000;
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

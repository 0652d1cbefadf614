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
    let mut stall_detector = StallDetector::default();
    loop {
        // Publishers also wait for new segments, which may become ready between commits, so check
        // periodically.
        tokio::select! {
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
            () = node.publisher_paused.notified() => {}
            () = node.stopped() => return,
        }
        node.resume_publishers();
        node.journal.check_for_freed_space();
        let is_full = node.journal.space() == Space::Full;
        let is_stalled = stall_detector.is_stalled(&node) && !is_full;
        let fields: &[log::Field<'_>] = &[("data_dir", &node.settings.data_dir.display())];
        update_alarms(
            &node,
            [
                AlarmUpdate {
                    alarm: Alarm::DiskFull,
                    is_raised: is_full,
                    fields,
                },
                AlarmUpdate {
                    alarm: Alarm::DiskStalled,
                    is_raised: is_stalled,
                    fields,
                },
            ],
        );
    }
}

/// The journal's count of commits, and when it last made progress.
#[derive(Default)]
struct StallDetector {
    batches: u64,
    last_progress_ms: u64,
}

impl StallDetector {
    /// Whether data has waited for the disk for [`STALL_THRESHOLD_MS`] without any commit.
    fn is_stalled(&mut self, node: &Node) -> bool {
        let batches = node.journal.counters().batches;
        let now_ms = node.clock.uptime_ms();
        if batches != self.batches || node.journal.pending_bytes() == 0 {
            self.batches = batches;
            self.last_progress_ms = now_ms;
        }
        now_ms.saturating_sub(self.last_progress_ms) >= STALL_THRESHOLD_MS
    }
}

const STALL_THRESHOLD_MS: u64 = 1000;
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

//! Measures the time in which the running node accepted no messages: alarms, pauses of the process
//! and steps of the clock. It has its own task, because a busy or blocked writer is no downtime.

use std::sync::Arc;
use std::time::Duration;

use menzil_node::driver::Node;

use crate::Ingest;

const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// Shorter interruptions are ignored.
pub(super) const INTERRUPTION_MS_MIN: i64 = 2000;

#[derive(Default)]
pub(crate) struct Downtime {
    /// When the node was last found to accept messages.
    accepted_at: Option<i64>,
    total_ms: i64,
    /// When the last interruption had certainly begun.
    pub(super) interrupted_at: i64,
}

impl Downtime {
    /// Returns the total length of all interruptions, or `None` during one.
    pub(super) fn measure(&mut self, node: &Node) -> Option<i64> {
        let now = node.clock.to_calendar_ms(node.clock.now_ms()).cast_signed();
        if node.alarms.has_capacity_alarm() {
            // An alarm that is raised at the start counts from then.
            self.accepted_at.get_or_insert(now);
            return None;
        }
        let gap = (now - self.accepted_at.replace(now).unwrap_or(now)).abs();
        if gap > INTERRUPTION_MS_MIN {
            self.total_ms += gap;
            self.interrupted_at = now - gap + INTERRUPTION_MS_MIN / 2;
        }
        Some(self.total_ms)
    }
}

/// Measures the downtime until the server stops.
pub(crate) async fn run(ingest: Arc<Ingest>) {
    while let Some(_run_guard) = ingest.node.wait_for_next_run(TICK_INTERVAL).await {
        ingest.downtime.lock().measure(&ingest.node);
    }
}

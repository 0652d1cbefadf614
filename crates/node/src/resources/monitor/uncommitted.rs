//! Closes connections whose open transactions or partly received messages sustain a memory alarm.
//!
//! No consumer can free that memory, and the alarm keeps its owner from finishing, so the alarm
//! would never end. None of this input has been acknowledged.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use menzil_base::log;
use menzil_model::{ConnectionId, Map};

use crate::driver::Node;
use crate::driver::link::ConnectionHandle;

/// The state of one memory alarm.
#[derive(Default)]
pub(super) struct Uncommitted {
    surveyed_at: Option<Instant>,
    /// Bytes that each connection held at the last survey.
    held: Map<ConnectionId, u64>,
}

impl Uncommitted {
    /// Called while the alarm is raised. It ends when `used_bytes` falls to `limit_bytes`.
    pub(super) fn check(&mut self, node: &Node, used_bytes: u64, limit_bytes: u64) {
        if self.surveyed_at.is_some_and(|at| at.elapsed() < GRACE) {
            return;
        }
        self.surveyed_at = Some(Instant::now());
        let mut stalled = self.survey(node);
        let stalled_bytes: u64 = stalled.iter().map(|(_, bytes)| bytes).sum();
        let mut excess_bytes = used_bytes.saturating_sub(limit_bytes);
        // Otherwise the queues are the cause, and consumers can end the alarm.
        if stalled_bytes < excess_bytes.max(limit_bytes / SHARE_MIN) {
            return;
        }
        stalled.sort_by_key(|(_, bytes)| Reverse(*bytes));
        for (link, bytes) in stalled {
            close(node, &link, bytes);
            excess_bytes = excess_bytes.saturating_sub(bytes);
            if excess_bytes == 0 {
                return;
            }
        }
    }

    /// The connections that made no progress since the last survey, with the bytes they hold.
    fn survey(&mut self, node: &Node) -> Vec<(Arc<ConnectionHandle>, u64)> {
        let links: Vec<_> = node.connections.lock().values().cloned().collect();
        let before = std::mem::take(&mut self.held);
        let holders = links.into_iter().filter_map(|link| {
            let bytes = Some(held_bytes(&link)).filter(|bytes| *bytes > 0)?;
            self.held.insert(link.id, bytes);
            let progress_bytes = before.get(&link.id)?.abs_diff(bytes);
            (progress_bytes < PROGRESS_BYTES_MIN).then_some((link, bytes))
        });
        holders.collect()
    }
}

fn held_bytes(link: &ConnectionHandle) -> u64 {
    let shard = link
        .shard()
        .filter(|_| link.flow.publisher.load(Ordering::Relaxed));
    let transactions = shard.map(|shard| shard.inspect(|shard| shard.transaction_bytes(link.id)));
    link.assembling_bytes.load(Ordering::Relaxed) + transactions.unwrap_or_default()
}

fn close(node: &Node, link: &ConnectionHandle, bytes: u64) {
    link.close(CLOSE_TEXT);
    if node.alarms.log_limiter.take(node.clock.uptime_ms()) {
        log::warn(
            "closing a connection whose open transactions or incomplete messages keep memory \
             over memory_high_watermark; none of them was acknowledged",
            &[
                ("connection", &link.id),
                ("peer", &link.peer),
                ("bytes", &bytes),
            ],
        );
    }
}

const CLOSE_TEXT: &str = "open transactions or incomplete messages keep memory over \
    memory_high_watermark: commit smaller transactions, or raise the watermark";

/// How long a connection may make no progress.
const GRACE: Duration = Duration::from_secs(5);
const PROGRESS_BYTES_MIN: u64 = 64 << 10;
/// Stalled input is left alone below this fraction of the watermark.
const SHARE_MIN: u64 = 10;

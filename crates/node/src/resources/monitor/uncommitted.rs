//! Closes connections whose open transactions or partly received messages sustain a memory alarm.
//!
//! No consumer can free that memory, and the alarm keeps the publisher from finishing its
//! transaction or message, so the alarm would never end. None of this input has been acknowledged.
//!
//! A *survey* records how much such input each connection holds. A connection is *stalled* if that
//! amount has hardly changed since the previous survey.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use menzil_base::log;
use menzil_model::{ConnectionId, Map};

use crate::driver::Node;
use crate::driver::connection::ConnectionHandle;

/// The latest survey during the current memory alarm.
#[derive(Default)]
pub(super) struct UncommittedMonitor {
    surveyed_at: Option<Instant>,
    /// Bytes that each connection held at the last survey.
    bytes_by_connection: Map<ConnectionId, u64>,
}

impl UncommittedMonitor {
    /// Closes stalled connections, the largest first, until `used_bytes` would fall to
    /// `limit_bytes`. Call it while the alarm is raised.
    pub(super) fn close_stalled_connections(
        &mut self,
        node: &Node,
        used_bytes: u64,
        limit_bytes: u64,
    ) {
        if self
            .surveyed_at
            .is_some_and(|at| at.elapsed() < STALL_DURATION_MAX)
        {
            return;
        }
        self.surveyed_at = Some(Instant::now());
        let mut stalled = self.survey(node);
        let stalled_bytes: u64 = stalled.iter().map(|(_, bytes)| bytes).sum();
        let mut excess_bytes = used_bytes.saturating_sub(limit_bytes);

        // With little stalled input, the queues are the cause, and consumers can end the alarm.
        if stalled_bytes < excess_bytes.max(limit_bytes / WATERMARK_DIVISOR) {
            return;
        }
        stalled.sort_by_key(|(_, bytes)| Reverse(*bytes));
        for (connection, bytes) in stalled {
            close(node, &connection, bytes);
            excess_bytes = excess_bytes.saturating_sub(bytes);
            if excess_bytes == 0 {
                return;
            }
        }
    }

    /// The connections that made no progress since the last survey, with the bytes they hold.
    fn survey(&mut self, node: &Node) -> Vec<(Arc<ConnectionHandle>, u64)> {
        let connections: Vec<_> = node.connections.lock().values().cloned().collect();
        let before = std::mem::take(&mut self.bytes_by_connection);
        let mut stalled = Vec::new();
        for connection in connections {
            let bytes = uncommitted_bytes(&connection);
            if bytes == 0 {
                continue;
            }
            self.bytes_by_connection.insert(connection.id, bytes);
            if let Some(bytes_before) = before.get(&connection.id)
                && bytes_before.abs_diff(bytes) < PROGRESS_BYTES_MIN
            {
                stalled.push((connection, bytes));
            }
        }
        stalled
    }
}

fn uncommitted_bytes(connection: &ConnectionHandle) -> u64 {
    let mut transaction_bytes = 0;
    if let Some(shard) = connection.shard()
        && connection.flow.is_publisher.load(Ordering::Relaxed)
    {
        transaction_bytes = shard.inspect(|shard| shard.transaction_bytes(connection.id));
    }
    connection.assembling_bytes.load(Ordering::Relaxed) + transaction_bytes
}

fn close(node: &Node, connection: &ConnectionHandle, bytes: u64) {
    connection.close(CLOSE_TEXT);
    if node.alarms.log_limiter.try_acquire(node.clock.uptime_ms()) {
        log::warn(
            "closing a connection whose open transactions or incomplete messages keep memory \
             over memory_high_watermark; none of them was acknowledged",
            &[
                ("connection", &connection.id),
                ("peer", &connection.peer),
                ("bytes", &bytes),
            ],
        );
    }
}

const CLOSE_TEXT: &str = "open transactions or incomplete messages keep memory over \
    memory_high_watermark: commit smaller transactions, or raise the watermark";

/// How long a connection may make no progress.
const STALL_DURATION_MAX: Duration = Duration::from_secs(5);
const PROGRESS_BYTES_MIN: u64 = 64 << 10;
/// Stalled input is left alone below this fraction of the watermark.
const WATERMARK_DIVISOR: u64 = 10;

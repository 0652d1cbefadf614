//! The memory that slow MQTT subscribers may hold, derived from the memory watermark.
//!
//! It has two parts: QoS 0 messages queued in sessions, which are dropped beyond their limit, and
//! the output buffers of connections. A connection's *credit* is the number of bytes that may wait
//! in its buffer, and shrinks when there are many connections.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;

/// The least delivery credit of an MQTT connection.
pub(crate) const CREDIT_BYTES_MIN: u64 = 16 << 10;

/// A virtual host's limit is at least this fraction of the pool, whatever the others use.
const SHARE_MIN_DIVISOR: u64 = 1024;

/// The node's limits and their use.
#[derive(Default)]
pub(crate) struct SubscriberMemory {
    /// The memory for the queued messages of all virtual hosts, or 0 if there is no limit. One
    /// virtual host may use half of it.
    pub(crate) pool_bytes: AtomicU64,
    /// The sum of all [`ShardShare::queued_bytes`].
    pub(crate) queued_bytes: AtomicU64,
    /// Whether the credit of connections has ever been reduced.
    pub(crate) has_reduced_credit: AtomicBool,
    /// The sessions without a socket, such as those of bridges. They get credit like connections.
    pub(crate) in_process_sessions: AtomicU64,
    /// The amount by which all virtual hosts reduce the credit of their connections. The lock is
    /// held while a change is applied.
    pub(crate) credit_reduction_bytes: Mutex<u64>,
}

/// One virtual host's share of the subscriber memory.
#[derive(Default)]
pub(crate) struct ShardShare {
    pub(crate) queued_bytes: AtomicU64,
    /// By how much the credit of its MQTT connections is reduced.
    pub(crate) credit_reduction_bytes: AtomicU64,
}

impl SubscriberMemory {
    /// Records what a virtual host has queued, and returns its limit: half of what the others
    /// leave of the pool, so that any number of virtual hosts stays within it.
    pub(crate) fn limit_for(&self, share: &ShardShare, queued_bytes: u64) -> u64 {
        let before = share.queued_bytes.load(Relaxed);
        if before != queued_bytes {
            share.queued_bytes.store(queued_bytes, Relaxed);
            // A decrease wraps around, so the addition subtracts it.
            self.queued_bytes
                .fetch_add(queued_bytes.wrapping_sub(before), Relaxed);
        }
        let others_bytes = self.queued_bytes.load(Relaxed).saturating_sub(queued_bytes);
        match self.pool_bytes.load(Relaxed) {
            0 => u64::MAX,
            pool => (pool.saturating_sub(others_bytes) / 2).max(pool / SHARE_MIN_DIVISOR),
        }
    }

    /// Returns how many bytes an MQTT connection sends before it returns credit, or `None` for the
    /// default. Once credit has been reduced, the small batch size stays in effect, because a
    /// connection would stall if its batch size exceeded its credit.
    pub(crate) fn credit_batch_bytes(&self) -> Option<u64> {
        let is_reduced = self.has_reduced_credit.load(Relaxed);
        is_reduced.then_some(CREDIT_BYTES_MIN / 2)
    }
}

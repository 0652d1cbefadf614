//! The memory that slow subscribers and consumers may hold, derived from the memory watermark.
//!
//! It has two parts: QoS 0 messages queued in sessions, which are dropped beyond their limit, and
//! the output buffers of connections. A connection's *credit* is the number of bytes that may wait
//! in its buffer, and shrinks when there are many connections.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;

/// The least delivery credit of a connection.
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
    /// The most by which each part of [`Credit`] has ever been reduced.
    pub(crate) session_reduction_bytes_max: AtomicU64,
    pub(crate) consumer_reduction_bytes_max: AtomicU64,
    /// The number of connections whose protocol has no MQTT sessions.
    pub(crate) consumer_connections: AtomicU64,
    /// The sessions without a socket, such as those of bridges. They get credit like connections.
    pub(crate) in_process_sessions: AtomicU64,
    /// The credit in all virtual hosts, once it is set. The lock is held while a change is applied.
    pub(crate) credit: Mutex<Option<Credit>>,
}

/// The credit of the connections with and without an MQTT session. It is divided separately, so that
/// many devices do not slow down the few workers behind them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Credit {
    pub(crate) session_bytes: u64,
    pub(crate) consumer_bytes: u64,
}

/// One virtual host's share of the subscriber memory.
#[derive(Default)]
pub(crate) struct ShardShare {
    pub(crate) queued_bytes: AtomicU64,
    /// The credit of its connections, once it is set.
    pub(crate) credit: Mutex<Option<Credit>>,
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

    /// Returns the most by which a connection's credit has ever been reduced.
    pub(crate) fn reduction_bytes_max(&self, has_session: bool) -> u64 {
        if has_session {
            self.session_reduction_bytes_max.load(Relaxed)
        } else {
            self.consumer_reduction_bytes_max.load(Relaxed)
        }
    }
}

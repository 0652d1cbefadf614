//! The memory for the messages that links hold. Each link has a small allowance of its own, and
//! shares a part of the memory watermark with the other links of its *pool*.
//!
//! Invariant: a link that holds nothing may take a message, so stalled links never stop the others.

use std::sync::atomic::{AtomicU64, Ordering};

use menzil_node::driver::Node;
use menzil_node::resources::link_memory::HELD_BYTES;

/// The most bytes that a link holds from Menzil, or in one direction of a bridge.
const BYTES_MAX: u64 = 16 << 20;
/// Each pool has the memory watermark divided by this number.
const WATERMARK_DIVISOR: u64 = 8;
/// The divisor for [`Pool::OtherBrokerWithReserve`].
const RESERVE_WATERMARK_DIVISOR: u64 = 4;

/// What the links of each pool hold beyond their own allowances.
static MENZIL_SHARED_BYTES: AtomicU64 = AtomicU64::new(0);
static BRIDGE_SHARED_BYTES: AtomicU64 = AtomicU64::new(0);
static OTHER_SHARED_BYTES: AtomicU64 = AtomicU64::new(0);

#[derive(Clone, Copy)]
pub(crate) enum Pool {
    /// Links from Menzil. They can stop reading at any time, because Menzil does not count a link's
    /// requeued messages as failed deliveries.
    Menzil,
    Bridge,
    /// Links from another broker. RabbitMQ closes a connection that is not read for 30 seconds, and
    /// counts that against the delivery limit of every unacknowledged message. So such a link reads
    /// all that it has asked for, as long as that is possible.
    OtherBroker,
    /// Such links with `src-disconnects-max`. They can afford few lost connections, so they keep
    /// reading after the others have stopped.
    OtherBrokerWithReserve,
}

impl Pool {
    /// What a link may always hold.
    pub(crate) const fn own_bytes(self) -> u64 {
        match self {
            Self::Menzil => 64 << 10,
            Self::Bridge => 256 << 10,
            Self::OtherBroker | Self::OtherBrokerWithReserve => BYTES_MAX,
        }
    }

    fn shared_bytes(self) -> &'static AtomicU64 {
        match self {
            Self::Menzil => &MENZIL_SHARED_BYTES,
            Self::Bridge => &BRIDGE_SHARED_BYTES,
            Self::OtherBroker | Self::OtherBrokerWithReserve => &OTHER_SHARED_BYTES,
        }
    }
}

/// One link's part of a pool.
pub(crate) struct MemoryShare {
    pool: Pool,
    bytes: u64,
}

impl MemoryShare {
    pub(crate) fn new(pool: Pool) -> Self {
        Self { pool, bytes: 0 }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn set_bytes(&mut self, bytes: u64) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        let own_bytes = self.pool.own_bytes();
        replace_part(&HELD_BYTES, before, bytes);
        replace_part(
            self.pool.shared_bytes(),
            before.saturating_sub(own_bytes),
            bytes.saturating_sub(own_bytes),
        );
    }

    /// Whether the link may take more: it is within its own allowance, or its pool has room.
    pub(crate) fn has_capacity(&self, node: &Node) -> bool {
        if self.bytes < self.pool.own_bytes() {
            return true;
        }
        let is_limited = matches!(self.pool, Pool::Menzil | Pool::Bridge);
        !(is_limited && self.bytes >= BYTES_MAX) && self.has_room_in_pool(node)
    }

    pub(crate) fn has_room_in_pool(&self, node: &Node) -> bool {
        let divisor = match self.pool {
            Pool::Menzil | Pool::Bridge | Pool::OtherBroker => WATERMARK_DIVISOR,
            Pool::OtherBrokerWithReserve => RESERVE_WATERMARK_DIVISOR,
        };
        self.pool.shared_bytes().load(Ordering::Relaxed)
            < node.alarms.usage().memory_limit / divisor
    }
}

impl Drop for MemoryShare {
    fn drop(&mut self) {
        self.set_bytes(0);
    }
}

fn replace_part(sum: &AtomicU64, before: u64, after: u64) {
    if after != before {
        // The addition wraps, so it also subtracts.
        sum.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
    }
}

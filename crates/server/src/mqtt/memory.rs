//! The memory that slow MQTT subscribers may hold, derived from the memory watermark.
//!
//! It has two parts: QoS 0 messages queued in sessions, which are dropped beyond their limit, and
//! the outboxes of connections, whose credit shrinks when there are many connections.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use crate::driver::Node;

/// The least delivery credit of an MQTT connection.
const CREDIT_BYTES_MIN: u64 = 16 << 10;

/// The node's limits and their use.
#[derive(Default)]
pub(crate) struct SubscriberMemory {
    /// Twice what one virtual host may queue; 0 if there is no limit.
    pool_bytes: AtomicU64,
    /// The sum of all [`ShardShare::queued_bytes`].
    queued_bytes: AtomicU64,
    has_reduced_credit: AtomicBool,
}

/// One virtual host's part.
#[derive(Default)]
pub(crate) struct ShardShare {
    queued_bytes: AtomicU64,
    /// By how much the credit of its MQTT connections is reduced.
    credit_cut_bytes: AtomicU64,
}

impl SubscriberMemory {
    /// Records what a virtual host has queued, and returns its limit: half of what the others
    /// leave of the pool, so that any number of virtual hosts stays within it.
    pub(crate) fn limit_for(&self, share: &ShardShare, queued_bytes: u64) -> u64 {
        let before = share.queued_bytes.load(Relaxed);
        if before != queued_bytes {
            share.queued_bytes.store(queued_bytes, Relaxed);
            (self.queued_bytes).fetch_add(queued_bytes.wrapping_sub(before), Relaxed);
        }
        let of_others = self.queued_bytes.load(Relaxed).saturating_sub(queued_bytes);
        match self.pool_bytes.load(Relaxed) {
            0 => u64::MAX,
            pool => (pool.saturating_sub(of_others) / 2).max(pool / 1024),
        }
    }

    /// How much an MQTT connection sends before it returns credit, if less than usual. It never
    /// goes back to `None`: a connection must not wait for more than its smallest credit.
    pub(crate) fn credit_step(&self) -> Option<u64> {
        let is_reduced = self.has_reduced_credit.load(Relaxed);
        is_reduced.then_some(CREDIT_BYTES_MIN / 2)
    }
}

/// Adjusts the limits to the last reading of memory. Not for tasks.
pub(crate) fn adjust(node: &Node) {
    let (memory, reading) = (&node.subscriber_memory, node.alarms.reading());
    let watermark = reading.memory_limit;
    if watermark == 0 {
        return;
    }
    // Publishers are slowed at 80 % of the watermark, so the pool ends at 70 %.
    let other_bytes = (reading.memory_used).saturating_sub(memory.queued_bytes.load(Relaxed));
    let free_bytes = (watermark / 10 * 7).saturating_sub(other_bytes);
    let pool_bytes = free_bytes.min(watermark / 5 * 2).max(watermark / 25).max(1);
    memory.pool_bytes.store(pool_bytes, Relaxed);

    let full_credit = node.settings.delivery_credit_bytes.0;
    let connections = node.links.lock().len().max(1) as u64;
    // A power of two changes rarely, and every change visits all connections.
    let fair_credit = 1_u64 << (watermark / 8 / connections).max(CREDIT_BYTES_MIN).ilog2();
    let cut_bytes = full_credit.saturating_sub(fair_credit);
    if cut_bytes > 0 && !memory.has_reduced_credit.swap(true, Relaxed) {
        // They return the credit that was too little for the previous step.
        for link in node.links.lock().values() {
            link.wake.notify_one();
        }
    }
    for shard in node.shards.all() {
        let share = &shard.subscriber_share;
        let queued_bytes = share.queued_bytes.load(Relaxed);
        let is_over = queued_bytes > pool_bytes / 2;
        if share.credit_cut_bytes.swap(cut_bytes, Relaxed) != cut_bytes {
            shard.set_session_credit(node, full_credit - cut_bytes);
        } else if is_over {
            // The end of a batch applies the new limit.
            drop(shard.batch(node));
        }
    }
}

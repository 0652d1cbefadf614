//! Derives the memory limits of slow subscribers and consumers from the memory watermark.
//!
//! There are two limits. The *pool* is the memory for QoS 0 messages that are queued in sessions. A
//! connection's *credit* is the number of bytes that may wait in its output buffer.

use std::sync::atomic::Ordering::Relaxed;

use crate::driver::Node;
use crate::resources::subscriber_memory::{CREDIT_BYTES_MIN, Credit};

/// Adjusts the limits to the last memory reading. Blocks the thread.
pub(crate) fn adjust_limits(node: &Node) {
    let memory = &node.subscriber_memory;
    let usage = node.alarms.usage();
    let watermark = usage.memory_limit;
    // A watermark of 0 is a way to block publishers, and leaves the limits unchanged.
    if watermark == 0 {
        return;
    }

    // Publishers are throttled at 80 % of the watermark, so the pool ends at 70 %.
    let other_bytes = usage
        .memory_used
        .saturating_sub(memory.queued_bytes.load(Relaxed));
    let free_bytes = (watermark / 10 * 7).saturating_sub(other_bytes);
    // The pool has between 4 % and 40 % of the watermark.
    let pool_bytes = free_bytes.min(watermark / 5 * 2).max(watermark / 25).max(1);
    memory.pool_bytes.store(pool_bytes, Relaxed);

    divide_credit(node, CreditChange::Any);
    // A node has several trunks, and its relays keep a copy of what the leader has not read.
    menzil_base::trunk::limit_shared_bytes(usize::try_from(watermark / 64).unwrap_or(usize::MAX));
    for shard in node.shards.all() {
        if shard.subscriber_share.queued_bytes.load(Relaxed) > pool_bytes / 2 {
            // An empty batch is enough, because a shard applies the limit at the end of each batch.
            drop(shard.batch(node));
        }
    }
}

/// Lowers the credit of connections if a new connection requires it. Waiting for the next
/// reading would let a burst of connections fill their outboxes with the full credit.
pub fn make_room_for_connection(node: &Node) {
    divide_credit(node, CreditChange::OnlyLower);
}

/// The direction in which the credit may change.
#[derive(Clone, Copy)]
enum CreditChange {
    Any,
    OnlyLower,
}

/// Sets the delivery credit of the connections.
fn divide_credit(node: &Node, change: CreditChange) {
    let memory = &node.subscriber_memory;
    let watermark = node.alarms.usage().memory_limit;
    let full_bytes = node.settings.delivery_credit_bytes.0;
    let full = Credit {
        session_bytes: full_bytes,
        consumer_bytes: full_bytes,
    };
    let mut applied = memory.credit.lock();
    let connections =
        node.connections.lock().len() as u64 + memory.in_process_sessions.load(Relaxed);
    let credit = Credit {
        session_bytes: fair_credit(watermark, connections).min(full_bytes),
        consumer_bytes: fair_credit(watermark, memory.consumer_connections.load(Relaxed))
            .min(full_bytes),
    };
    let previous = applied.unwrap_or(full);
    let is_lower = credit.session_bytes < previous.session_bytes
        || credit.consumer_bytes < previous.consumer_bytes;
    if watermark == 0 || (matches!(change, CreditChange::OnlyLower) && !is_lower) {
        return;
    }
    *applied = Some(credit);
    for (reduction_max, bytes) in [
        (&memory.session_reduction_bytes_max, credit.session_bytes),
        (&memory.consumer_reduction_bytes_max, credit.consumer_bytes),
    ] {
        let reduction_bytes = full_bytes - bytes;
        if reduction_max.fetch_max(reduction_bytes, Relaxed) < reduction_bytes {
            // A connection returns credit only after it has sent a certain amount. That threshold is
            // now lower, so connections must check it again.
            node.wake_connections();
        }
    }

    for shard in node.shards.all() {
        let previous = shard.subscriber_share.credit.lock().replace(credit);
        if previous.unwrap_or(full) != credit {
            shard.set_credit(node, credit);
        }
    }
}

/// Divides an eighth of the watermark among connections. The result is a power of two, so that it
/// changes rarely, because every change visits all connections.
fn fair_credit(watermark: u64, connections: u64) -> u64 {
    1 << (watermark / 8 / connections.max(1))
        .max(CREDIT_BYTES_MIN)
        .ilog2()
}

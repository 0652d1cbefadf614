//! Derives the memory limits of slow MQTT subscribers from the memory watermark.
//!
//! There are two limits. The *pool* is the memory for QoS 0 messages that are queued in sessions. A
//! connection's *credit* is the number of bytes that may wait in its output buffer.

use std::sync::atomic::Ordering::Relaxed;

use crate::driver::Node;
use crate::resources::subscriber_memory::CREDIT_BYTES_MIN;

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
    for shard in node.shards.all() {
        if shard.subscriber_share.queued_bytes.load(Relaxed) > pool_bytes / 2 {
            // An empty batch is enough, because a shard applies the limit at the end of each batch.
            drop(shard.batch(node));
        }
    }
}

/// Lowers the credit of MQTT connections if a new connection requires it. Waiting for the next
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

/// Divides an eighth of the watermark among the connections, as their delivery credit. The result
/// is stored as a reduction from the setting `delivery_credit_bytes`.
fn divide_credit(node: &Node, change: CreditChange) {
    let memory = &node.subscriber_memory;
    let watermark = node.alarms.usage().memory_limit;
    let mut applied_reduction = memory.credit_reduction_bytes.lock();
    let full_credit = node.settings.delivery_credit_bytes.0;
    let in_process = memory.in_process_sessions.load(Relaxed);
    let connections = (node.connections.lock().len() as u64 + in_process).max(1);
    let share_bytes = (watermark / 8 / connections).max(CREDIT_BYTES_MIN);

    // Round down to a power of two, so that the credit changes rarely. Every change visits all
    // connections.
    let fair_credit = 1_u64 << share_bytes.ilog2();
    let reduction_bytes = full_credit.saturating_sub(fair_credit);
    let is_allowed = match change {
        CreditChange::Any => true,
        CreditChange::OnlyLower => reduction_bytes > *applied_reduction,
    };
    if watermark == 0 || !is_allowed {
        return;
    }
    *applied_reduction = reduction_bytes;
    if reduction_bytes > 0 && !memory.has_reduced_credit.swap(true, Relaxed) {
        // A connection returns credit only after it has sent a certain amount. That threshold is
        // now lower, so connections must check it again.
        node.wake_connections();
    }

    for shard in node.shards.all() {
        let share = &shard.subscriber_share;
        let previous = share.credit_reduction_bytes.swap(reduction_bytes, Relaxed);
        if previous != reduction_bytes {
            shard.set_session_credit(node, full_credit - reduction_bytes);
        }
    }
}

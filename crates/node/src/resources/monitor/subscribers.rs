//! Derives the memory limits of slow MQTT subscribers from the memory watermark.

use std::sync::atomic::Ordering::Relaxed;

use crate::driver::Node;
use crate::resources::subscriber_memory::CREDIT_BYTES_MIN;

/// Adjusts the limits to the last memory reading. Blocks the thread.
pub(crate) fn adjust(node: &Node) {
    let memory = &node.subscriber_memory;
    let reading = node.alarms.reading();
    let watermark = reading.memory_limit;
    if watermark == 0 {
        return;
    }

    // Publishers are throttled at 80 % of the watermark, so the pool ends at 70 %.
    let other_bytes = reading
        .memory_used
        .saturating_sub(memory.queued_bytes.load(Relaxed));
    let free_bytes = (watermark / 10 * 7).saturating_sub(other_bytes);
    // The pool has between 4 % and 40 % of the watermark.
    let pool_bytes = free_bytes.min(watermark / 5 * 2).max(watermark / 25).max(1);
    memory.pool_bytes.store(pool_bytes, Relaxed);

    divide_credit(node, CreditChange::Any);
    for shard in node.shards.all() {
        if shard.subscriber_share.queued_bytes.load(Relaxed) > pool_bytes / 2 {
            // The end of a batch applies the new limit.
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

/// Divides an eighth of the watermark among the connections, as their delivery credit.
fn divide_credit(node: &Node, change: CreditChange) {
    let memory = &node.subscriber_memory;
    let watermark = node.alarms.reading().memory_limit;
    let mut applied = memory.credit_cut_bytes.lock();
    let full_credit = node.settings.delivery_credit_bytes.0;
    let connections = node.connections.lock().len().max(1) as u64;
    let share_bytes = (watermark / 8 / connections).max(CREDIT_BYTES_MIN);

    // A power of two changes rarely, and every change visits all connections.
    let fair_credit = 1_u64 << share_bytes.ilog2();
    let cut_bytes = full_credit.saturating_sub(fair_credit);
    let is_allowed = match change {
        CreditChange::Any => true,
        CreditChange::OnlyLower => cut_bytes > *applied,
    };
    if watermark == 0 || !is_allowed {
        return;
    }
    *applied = cut_bytes;
    if cut_bytes > 0 && !memory.has_reduced_credit.swap(true, Relaxed) {
        // Connections must return credit that was below the previous, larger threshold.
        node.wake_connections();
    }

    for shard in node.shards.all() {
        let share = &shard.subscriber_share;
        let previous = share.credit_cut_bytes.swap(cut_bytes, Relaxed);
        if previous != cut_bytes {
            shard.set_session_credit(node, full_credit - cut_bytes);
        }
    }
}

//! Suspends the consumers whose unacknowledged deliveries would raise the memory alarm.
//!
//! Invariant: no consumer is suspended unless such deliveries are a large part of the memory in
//! use. A consumer that acknowledges in batches is therefore not stopped by other causes.

use std::sync::atomic::Ordering::Relaxed;

use menzil_base::log;
use menzil_core::UnackedUsage;

use crate::driver::Node;

/// The approximate memory of one unacknowledged delivery, without its message.
const DELIVERY_BYTES: u64 = 170;
/// Unacknowledged deliveries may always use this fraction of the watermark.
const WATERMARK_DIVISOR: u64 = 8;
/// The lowest budget, which is the highest prefetch limit of AMQP 0-9-1.
const BUDGET_MIN: u64 = 65_535;
/// Suspension begins at this share of the watermark, before publishers are throttled.
const START_PERCENT: u64 = 70;
const END_PERCENT: u64 = 60;

/// Suspends or resumes consumers according to the last memory reading. Blocks the thread.
pub(super) fn adjust_limits(node: &Node) {
    let usage = node.alarms.usage();
    let previous_max = node.alarms.unacked_max.load(Relaxed);
    let was_suspending = previous_max > 0;
    let percent = if was_suspending {
        END_PERCENT
    } else {
        START_PERCENT
    };
    // A watermark of 0 is a way to block publishers while consumers drain the queues.
    let is_short = usage.memory_limit > 0 && usage.memory_used > usage.memory_limit / 100 * percent;
    if !is_short && !was_suspending {
        return;
    }

    let budget = (usage.memory_limit / WATERMARK_DIVISOR / DELIVERY_BYTES).max(BUDGET_MIN);
    let mut unacked = UnackedUsage::default();
    let affected: Vec<_> = node
        .shards
        .all()
        .filter(|shard| shard.inspect(|shard| shard.measure_unacked(&mut unacked)))
        .collect();
    let deliveries = unacked.total();
    let is_suspending = is_short && deliveries > budget;
    // The other clients share one more budget. It does not depend on the free memory, so that they
    // can still drain a backlog that has used it up.
    let unacked_max = match (was_suspending, is_suspending) {
        (false, false) => return,
        (false, true) => deliveries + budget,
        (true, true) => previous_max.min(deliveries + budget),
        (true, false) => 0,
    };
    let limits = is_suspending.then(|| unacked.into_limits(unacked_max.saturating_sub(deliveries)));
    for shard in affected {
        shard.limit_unacked(node, limits.as_ref());
    }
    node.alarms.unacked_max.store(unacked_max, Relaxed);

    if is_suspending
        && !was_suspending
        && node.alarms.log_limiter.try_acquire(node.clock.uptime_ms())
    {
        log::warn(
            "memory is near memory_high_watermark: consumers that hold many unacknowledged \
             messages get no more until they acknowledge; `menzil doctor` names them",
            &[("unacknowledged", &deliveries)],
        );
    }
}

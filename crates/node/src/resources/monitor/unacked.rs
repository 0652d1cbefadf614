//! Suspends the consumers whose unacknowledged deliveries would raise the memory alarm, and limits
//! the queues whose waiting retries would.
//!
//! Invariant: no consumer is suspended unless such deliveries are a large part of the memory in
//! use. A consumer that acknowledges in batches is therefore not stopped by other causes.

use std::sync::atomic::Ordering::Relaxed;

use menzil_base::log;
use menzil_core::UnackedUsage;

use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;
use crate::resources::alarms::ResourceUsage;

/// The approximate memory of one unacknowledged delivery, without its message.
const DELIVERY_BYTES: u64 = 170;
/// The same for a message that waits for a delayed retry.
const RETRY_BYTES: u64 = 250;
/// Unacknowledged deliveries may always use this fraction of the watermark.
const WATERMARK_DIVISOR: u64 = 8;
/// The lowest budget, which is the highest prefetch limit of AMQP 0-9-1.
const BUDGET_MIN: u64 = 65_535;
/// Suspension begins at this share of the watermark, before publishers are throttled.
const START_PERCENT: u64 = 70;
const END_PERCENT: u64 = 60;
/// From this share on, a large number of holders gets no further deliveries.
const FULL_PERCENT: u64 = 95;
/// The budget for waiting retries is 0 at this share of the watermark.
const NO_RETRIES_PERCENT: u64 = 85;
/// The waiting retries of a node's shards are not limited up to this number.
const UNLIMITED_RETRIES_MAX: u64 = 10_000;

/// Sets or removes the limits according to the last memory reading. Blocks the thread.
pub(super) fn adjust_limits(node: &Node) {
    let usage = node.alarms.usage();
    limit_consumers(node, &usage);
    limit_retries(node, &usage);
}

/// Continues the limit on waiting retries in a shard that starts. Each start would otherwise let them grow
/// until the next check.
pub(super) fn limit_starting_shard(node: &Node, shard: &ShardDriver) {
    let budget = update_retry_budget(node, &node.alarms.usage());
    let counts = shard.inspect(|shard| shard.count_waiting_retries().collect());
    let count_max = retry_count_max(counts, budget);
    if count_max < u64::MAX {
        shard.limit_retries_at_start(node, count_max);
        node.alarms.limits_retries.store(true, Relaxed);
    }
}

/// Estimates the memory of a shard's unacknowledged deliveries and waiting retries.
pub(crate) fn delivery_bytes(shard: &ShardDriver) -> u64 {
    shard.inspect(|shard| {
        let mut unacked = UnackedUsage::default();
        shard.measure_unacked(&mut unacked);
        let retry_count: u64 = shard.count_waiting_retries().sum();
        unacked.total() * DELIVERY_BYTES + retry_count * RETRY_BYTES
    })
}

fn is_memory_short(usage: &ResourceUsage, was_short: bool) -> bool {
    let percent = if was_short {
        END_PERCENT
    } else {
        START_PERCENT
    };
    // A watermark of 0 is a way to block publishers while consumers drain the queues.
    usage.memory_limit > 0 && usage.memory_used > usage.memory_limit / 100 * percent
}

/// Returns how many retries may wait in this node's shards, or `u64::MAX` if no member is short of memory.
fn update_retry_budget(node: &Node, usage: &ResourceUsage) -> u64 {
    let was_short = node.alarms.retry_budget.load(Relaxed) < u64::MAX;
    let own = if is_memory_short(usage, was_short) {
        retry_budget(usage.memory_limit, usage.memory_used)
    } else {
        u64::MAX
    };
    node.alarms.retry_budget.store(own, Relaxed);
    let reports = node.alarms.replica_pressure.lock();
    reports
        .values()
        .filter_map(|report| report.retry_budget)
        .fold(own, u64::min)
}

/// A limited queue keeps the retries that it has, so each further one adds its share. The budget therefore
/// shrinks to nothing as memory fills.
fn retry_budget(limit_bytes: u64, used_bytes: u64) -> u64 {
    let percent_bytes = (limit_bytes / 100).max(1);
    let span_percent = NO_RETRIES_PERCENT - START_PERCENT;
    let left_percent = NO_RETRIES_PERCENT.saturating_sub(used_bytes / percent_bytes);
    let whole = (limit_bytes / WATERMARK_DIVISOR / RETRY_BYTES).max(BUDGET_MIN);
    whole * left_percent.min(span_percent) / span_percent
}

/// Returns the most retries that may wait in a queue. A few are never the cause of a shortage.
fn retry_count_max(counts: Vec<u64>, budget: u64) -> u64 {
    if counts.iter().sum::<u64>() > budget.max(UNLIMITED_RETRIES_MAX) {
        fair_share(counts, budget)
    } else {
        u64::MAX
    }
}

fn limit_retries(node: &Node, usage: &ResourceUsage) {
    let was_limiting = node.alarms.limits_retries.load(Relaxed);
    let budget = update_retry_budget(node, usage);
    if budget == u64::MAX && !was_limiting {
        return;
    }
    let mut counts = Vec::new();
    let mut affected = Vec::new();
    for shard in node.shards.all() {
        let earlier_count = counts.len();
        shard.inspect(|shard| counts.extend(shard.count_waiting_retries()));
        if counts.len() > earlier_count {
            affected.push(shard);
        }
    }
    let total: u64 = counts.iter().sum();
    let count_max = retry_count_max(counts, budget);
    let is_limiting = count_max < u64::MAX;
    for shard in affected {
        shard.limit_retries(node, count_max);
    }
    node.alarms.limits_retries.store(is_limiting, Relaxed);
    if is_limiting && !was_limiting && node.alarms.log_limiter.try_acquire(node.clock.uptime_ms()) {
        log::warn(
            "memory is short: queues with many waiting retries or dead letters \
             deliver only as those leave; `menzil doctor` names them",
            &[("waiting_retries", &total)],
        );
    }
}

/// Returns the largest count to which all could be cut so that they fit in the budget. Small ones leave
/// the rest of their share to the others.
fn fair_share(mut counts: Vec<u64>, mut budget: u64) -> u64 {
    counts.sort_unstable();
    for (index, count) in counts.iter().enumerate() {
        let share = budget / (counts.len() - index) as u64;
        if *count > share {
            return share;
        }
        budget -= count;
    }
    u64::MAX
}

fn limit_consumers(node: &Node, usage: &ResourceUsage) {
    let previous_max = node.alarms.unacked_max.load(Relaxed);
    let was_suspending = previous_max > 0;
    let is_short = is_memory_short(usage, was_suspending);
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
    let spare = unacked_max.saturating_sub(deliveries);
    let full_bytes = usage.memory_limit / 100 * FULL_PERCENT;
    let room = full_bytes.saturating_sub(usage.memory_used) / DELIVERY_BYTES;
    let limits = is_suspending.then(|| unacked.into_limits(spare, room));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_that_fail_one_after_another_do_not_reach_the_watermark() {
        let limit_bytes = 128 << 20;
        let mut counts = vec![limit_bytes / 100 * START_PERCENT / RETRY_BYTES];
        let used_bytes = |counts: &[u64]| counts.iter().sum::<u64>() * RETRY_BYTES;
        for _ in 0..200 {
            let budget = retry_budget(limit_bytes, used_bytes(&counts));
            let with_new = counts.iter().copied().chain([u64::from(u32::MAX)]);
            counts.push(retry_count_max(with_new.collect(), budget));
        }
        assert!(used_bytes(&counts) < limit_bytes / 10 * 9);
    }

    #[test]
    fn only_the_largest_queues_exceed_their_share() {
        let mut counts = vec![110; 100];
        counts.extend([700, 300_000]);
        assert_eq!(fair_share(counts, 65_000), 53_300);
        assert_eq!(fair_share(vec![900; 100], 65_000), 650);
        assert_eq!(fair_share(vec![100, 200], 65_000), u64::MAX);
    }
}

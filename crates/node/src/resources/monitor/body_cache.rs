//! Keeps the body caches of all virtual hosts within a third of the memory watermark, and within
//! what other uses leave of three quarters of it, so that a cache is never what raises the alarm.

use std::sync::atomic::Ordering;

use menzil_core::Shard;

use crate::driver::Node;

/// Adjusts the cache limits to the current watermark. Blocks the thread.
pub(crate) fn adjust_limits(node: &Node) {
    let pool_bytes = pool_bytes(node);
    // A watermark of 0 is a way to block publishers, and must not empty the caches.
    if pool_bytes == 0 {
        return;
    }

    let full_bytes = node.settings.body_cache_bytes.0;
    let mut cache_count = node.shards.all().count() as u64;
    // If full caches would not fit, divide the memory among the caches that are in use.
    if cache_count.saturating_mul(full_bytes) > pool_bytes {
        let shards = node.shards.all();
        let caching = shards.filter(|shard| shard.inspect(Shard::content_bytes) > 0);
        // Round to a power of two, so that the limit changes rarely.
        cache_count = (caching.count() as u64).next_power_of_two();
    }

    let reduction_bytes = full_bytes.saturating_sub(pool_bytes / cache_count.max(1));
    for shard in node.shards.all() {
        let previous = shard
            .cache_reduction_bytes
            .swap(reduction_bytes, Ordering::Relaxed);
        if previous != reduction_bytes {
            let mut batch = shard.batch(node);
            batch.set_content_bytes_max(full_bytes - reduction_bytes);
        }
    }
}

/// Returns the limit of all caches together.
fn pool_bytes(node: &Node) -> u64 {
    let usage = node.alarms.usage();
    let bytes_min = usage.memory_limit / 32;
    let bytes_max = usage.memory_limit / 3;
    // The backlogs of suspended consumers must stay on disk, or they would use the memory that the
    // suspension has saved.
    if bytes_min == 0 || node.alarms.unacked_max.load(Ordering::Relaxed) > 0 {
        return bytes_min;
    }
    let target_bytes = usage.memory_limit / 4 * 3;
    if usage.memory_used + bytes_max <= target_bytes {
        return bytes_max;
    }
    let shards = node.shards.all();
    let cached_bytes: u64 = shards
        .map(|shard| shard.inspect(Shard::content_bytes))
        .sum();
    let available_bytes = (target_bytes + cached_bytes).saturating_sub(usage.memory_used);
    // Round down, so that the limit changes rarely.
    (available_bytes / bytes_min * bytes_min).clamp(bytes_min, bytes_max)
}

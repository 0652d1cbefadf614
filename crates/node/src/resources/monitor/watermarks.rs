//! Compares resident memory and free disk space with their watermarks.
//!
//! An alarm clears only at a margin from its threshold, so that it does not flap.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use menzil_base::config::Watermark;
use menzil_base::host::resources;
use menzil_base::log;

use super::set;
use super::uncommitted::Uncommitted;
use crate::driver::Node;
use crate::resources::alarms::{Alarm, Reading, THROTTLE_BYTES_PER_TICK, Watermarks};

/// Takes a reading, and raises or clears the alarms.
fn check(marks: &mut Watermarks, node: &Node) {
    if marks.total_due <= Instant::now() {
        marks.total_due = Instant::now() + TOTAL_EVERY;
        let given = Some(node.settings.memory_bytes.0).filter(|bytes| *bytes > 0);
        marks.memory_total = given.or_else(resources::memory_bytes).unwrap_or_default();
    }
    let alarms = &node.alarms;
    let memory_limit = marks.memory.bytes(marks.memory_total);
    let disk_free_limit = marks.disk.bytes(marks.memory_total);
    let memory_tight = memory_limit / 5 * 4;
    // Disk space is allocated a segment at a time.
    let disk_tight = disk_free_limit
        .saturating_add(node.settings.segment_bytes.0)
        .saturating_mul(2);
    let alarm_bytes = (!alarms.is_raised(Alarm::Memory)).then_some(memory_limit);
    let memory_used = marks
        .trimmer
        .resident_bytes(memory_tight - margin(memory_tight, true), alarm_bytes);
    let free = node.journal.free_bytes();
    let disk_free = free.unwrap_or_default();
    *alarms.reading.lock() = Reading {
        memory_used,
        memory_limit,
        memory_total: marks.memory_total,
        disk_free,
        disk_free_limit,
    };

    let is_over = |limit, is_raised| memory_used > limit - margin(limit, is_raised);
    let is_under = |limit: u64, is_raised| {
        free.is_some_and(|free| free < limit.saturating_add(margin(limit, is_raised)))
    };
    let of_memory = is_over(memory_limit, alarms.is_raised(Alarm::Memory));
    let of_disk = is_under(disk_free_limit, alarms.is_raised(Alarm::DiskLow));
    let used: log::Field<'_> = ("memory_used", &memory_used);
    let free: log::Field<'_> = ("disk_free", &disk_free);
    let was_tight = alarms.is_near_limit();
    let is_tight =
        is_over(memory_tight, was_tight) || disk_free_limit > 0 && is_under(disk_tight, was_tight);
    alarms.is_near_limit.store(is_tight, Ordering::Relaxed);
    match (was_tight, is_tight) {
        (false, true) => log::warn(
            "approaching a memory or disk limit: throttling publishers to growing queues",
            &[used, free],
        ),
        (true, false) => log::info(
            "no longer near a memory or disk limit: throttling ended",
            &[],
        ),
        _ => {}
    }
    set(
        node,
        [
            (Alarm::Memory, of_memory, &[used, ("limit", &memory_limit)]),
            (
                Alarm::DiskLow,
                of_disk,
                &[free, ("limit", &disk_free_limit)],
            ),
        ],
    );
}

/// The hysteresis of an alarm: once raised, it clears only 2 % away from its limit.
fn margin(limit: u64, is_raised: bool) -> u64 {
    if is_raised { limit / 50 } else { 0 }
}

/// Checks the watermarks now. Blocks the thread.
pub(crate) fn check_now(node: &Node) {
    check(&mut node.alarms.watermarks.lock(), node);
}

/// Changes the watermarks until the server stops. They are in effect on return. Blocks the thread.
pub fn change(node: &Node, memory: Option<Watermark>, disk: Option<Watermark>) {
    let mut marks = node.alarms.watermarks.lock();
    marks.memory = memory.unwrap_or(marks.memory);
    marks.disk = disk.unwrap_or(marks.disk);
    log::info(
        "watermarks changed",
        &[
            ("memory_high_watermark", &marks.memory.to_string()),
            ("disk_free_limit", &marks.disk.to_string()),
        ],
    );
    drop(marks);
    adjust(node);
}

/// The memory watermark as configured. Blocks the thread.
pub fn memory_watermark(node: &Node) -> Watermark {
    node.alarms.watermarks.lock().memory
}

fn reduce_charges(node: &Node) {
    let is_tight = node.alarms.is_near_limit();
    if !is_tight && !node.alarms.has_throttled.swap(false, Ordering::AcqRel) {
        return;
    }
    let bytes = if is_tight {
        THROTTLE_BYTES_PER_TICK
    } else {
        u64::MAX
    };
    for link in node.connections.lock().values() {
        if link.flow.reduce_charge(bytes) {
            link.wake.notify_one();
        }
    }
}

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const TOTAL_EVERY: Duration = Duration::from_secs(10);

/// Takes readings, and lets throttled connections continue, until the server stops.
pub(crate) async fn watch(node: Arc<Node>) {
    let mut uncommitted = Uncommitted::default();
    while let Some(_round) = node.next_round(CHECK_INTERVAL).await {
        let own = Arc::clone(&node);
        let round = tokio::task::spawn_blocking(move || {
            adjust(&own);
            if !own.alarms.is_raised(Alarm::Memory) {
                return Uncommitted::default();
            }
            let Reading {
                memory_used,
                memory_limit,
                ..
            } = own.alarms.reading();
            uncommitted.check(&own, memory_used, memory_limit - margin(memory_limit, true));
            uncommitted
        });
        // A round that panics has logged it, and the next one may succeed.
        uncommitted = node
            .until_stopped(round)
            .await
            .and_then(Result::ok)
            .unwrap_or_default();
        reduce_charges(&node);
    }
}

/// Takes a reading and adjusts the limits that depend on it. Blocks the thread.
pub(crate) fn adjust(node: &Node) {
    check_now(node);
    super::subscribers::adjust(node);
    super::body_cache::adjust(node);
}

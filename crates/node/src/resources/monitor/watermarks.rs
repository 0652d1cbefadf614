//! Compares resident memory and free disk space with their watermarks.
//!
//! Near a watermark, the publishers of growing backlogs are throttled and then blocked. Beyond it,
//! an alarm blocks all publishers. These states end only at a margin from their threshold, so that
//! they do not flap.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use menzil_base::config::Watermark;
use menzil_base::host::resources;
use menzil_base::log;
use menzil_core::{Pressure, Stage};

use super::backlogs::{BacklogMonitor, arriving_bytes};
use super::member_disks::Absences;
use super::pace::Pace;
use super::replica_pressure;
use super::snapshot_throttle::SnapshotThrottle;
use super::stages::Margins;
use super::uncommitted::UncommittedMonitor;
use super::{AlarmUpdate, update_alarms};
use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;
use crate::resources::alarms::{Alarm, ResourceUsage, THROTTLE_BYTES_PER_TICK, Watermarks};
use crate::resources::link_memory;

/// Takes a reading, and updates the throttling and the alarms.
fn check(watermarks: &mut Watermarks, node: &Node) {
    refresh_total_memory(watermarks, node);
    let reading = take_reading(watermarks, node);
    *node.alarms.usage.lock() = reading.usage;
    // The blocks from before a start end only where they would have ended without it.
    let was_disk_near = !std::mem::replace(&mut watermarks.has_reading, true)
        && node.catalog.read().blocked_backlogs.iter().len() > 0;
    update_throttling(node, &reading, was_disk_near);
    update_watermark_alarms(node, &reading);
}

/// One measurement of memory use and free disk space.
struct Reading {
    usage: ResourceUsage,
    /// The memory use at which the alarm begins: the watermark, plus [`exempt_bytes`].
    /// Backlogs are blocked by the watermark alone, so that they cannot use the difference.
    alarm_bytes: u64,
    is_disk_free_known: bool,
    /// The memory that a running checkpoint or sample may use. It is freed soon, so it raises no alarm.
    checkpoint_bytes: u64,
}

impl Reading {
    fn is_memory_above(&self, limit: u64, was_above: bool) -> bool {
        let threshold = if was_above {
            limit - margin_while_raised(limit)
        } else {
            let spare_bytes = self.usage.memory_total.saturating_sub(limit);
            let allowed_bytes = (limit / 3).max(spare_bytes / 2);
            limit.saturating_add(self.checkpoint_bytes.min(allowed_bytes))
        };
        self.usage.memory_used > threshold
    }

    fn is_disk_free_below(&self, limit: u64, was_below: bool) -> bool {
        self.is_disk_free_known
            && self.usage.disk_free < limit.saturating_add(margin(limit, was_below))
    }
}

fn refresh_total_memory(watermarks: &mut Watermarks, node: &Node) {
    if watermarks.memory_total_refresh_at <= Instant::now() {
        watermarks.memory_total_refresh_at = Instant::now() + TOTAL_MEMORY_INTERVAL;
        watermarks.memory_total = match node.settings.memory_bytes.0 {
            0 => resources::memory_limit_bytes().unwrap_or_default(),
            configured => configured,
        };
    }
}

fn take_reading(watermarks: &mut Watermarks, node: &Node) -> Reading {
    let memory_total = watermarks.memory_total;
    let memory_limit = watermarks.memory.bytes(memory_total);
    watermarks.has_blocked_near_limit = node.alarms.is_memory_near_limit()
        && (watermarks.has_blocked_near_limit || node.shards.all().any(|shard| shard.has_blocks()));
    let alarm_bytes = memory_limit + exempt_bytes(watermarks, node, memory_limit);
    let disk_free_limit = watermarks.disk.bytes(memory_total);

    if let Some(cluster) = &node.cluster {
        let sum = cluster.view().claims.values().map(|claim| claim.term).sum();
        watermarks.trimmer.observe_terms(sum);
    }
    // The heap is trimmed while memory use is above the level at which throttling would end.
    let trim_above_bytes = memory_limit - Margins::for_memory(memory_limit).normal;
    let new_alarm_bytes = (!node.alarms.is_raised(Alarm::Memory)).then_some(alarm_bytes);
    let is_copying = || {
        node.alarms.is_checkpointing.load(Ordering::Relaxed)
            || node.alarms.is_sampling.load(Ordering::Relaxed)
    };
    let was_copying = is_copying();
    let memory_used = watermarks
        .trimmer
        .trim_and_measure(trim_above_bytes, new_alarm_bytes);
    let checkpoint_bytes = if was_copying || is_copying() {
        // The estimate is up to half a second old, and omits the room that growing buffers keep.
        2 * node.alarms.checkpoint_bytes.load(Ordering::Relaxed)
    } else {
        0
    };

    let disk_free = node.journal.free_bytes();
    Reading {
        usage: ResourceUsage {
            memory_used,
            memory_limit,
            memory_total,
            disk_free: disk_free.unwrap_or_default(),
            disk_free_limit,
        },
        alarm_bytes,
        is_disk_free_known: disk_free.is_some(),
        checkpoint_bytes,
    }
}

/// Returns how far memory use may exceed the watermark without an alarm. Blocking all publishers
/// would free neither the messages of links and handoffs, nor the buffers that the journal keeps after
/// a burst.
fn exempt_bytes(watermarks: &mut Watermarks, node: &Node, watermark: u64) -> u64 {
    let mut bytes = link_memory::link_bytes(watermark);
    if watermark >= link_memory::WATERMARK_BYTES_MIN {
        let moves = &node.moves;
        let moving_bytes =
            moves.send_budget.reserved_bytes() + moves.receive_budget.reserved_bytes();
        bytes += watermarks.handoffs.measure(moving_bytes);
    }
    // A blocked backlog leaves only the last margin, which can be too small for those buffers.
    if watermark >= link_memory::WATERMARK_BYTES_MIN && watermarks.has_blocked_near_limit {
        bytes += BUFFER_BYTES.saturating_sub(Margins::for_memory(watermark).blocking);
    }
    bytes.min(watermarks.memory_total.saturating_sub(watermark) / 4 * 3)
}

fn disk_stage(node: &Node, free_bytes: Option<u64>, limit: u64, previous: Stage) -> Stage {
    match free_bytes {
        Some(free_bytes) if limit > 0 => {
            let headroom_bytes = free_bytes
                .saturating_sub(limit)
                .saturating_sub(node.journal.upcoming_checkpoint_bytes())
                .saturating_sub(arriving_bytes(node));
            disk_margins(node, limit).stage(headroom_bytes, previous)
        }
        Some(_) | None => Stage::Normal,
    }
}

/// Measures this node's disk now, for a writer that can use much space between two readings. Returns
/// the stage, and the space before the alarm without the journal's next segment.
#[doc(hidden)]
pub fn measure_disk_now(node: &Node) -> (Stage, u64) {
    let limit = node.alarms.usage().disk_free_limit;
    let free_bytes = node.journal.free_bytes();
    let kept_bytes = limit.saturating_add(node.settings.segment_bytes.0);
    (
        disk_stage(node, free_bytes, limit, Stage::Normal),
        free_bytes.unwrap_or(u64::MAX).saturating_sub(kept_bytes),
    )
}

/// Whether a backlog of `bytes` more would leave other traffic [`DiskHeadroom::reserved_bytes`].
pub(crate) fn has_disk_room(node: &Node, bytes: u64) -> bool {
    let limit = node.alarms.usage().disk_free_limit;
    let kept_bytes =
        limit + disk_margins(node, limit).blocking / 2 + node.journal.upcoming_checkpoint_bytes();
    let free_bytes = node.journal.free_bytes();
    limit == 0 || free_bytes.is_none_or(|free| bytes <= free.saturating_sub(kept_bytes))
}

fn disk_margins(node: &Node, limit: u64) -> Margins {
    Margins::for_disk(limit, node.settings.segment_bytes.0, volume_bytes(node))
}

/// Returns how far above `disk_free_limit` publishers begin to be throttled.
pub fn disk_throttling_margin(node: &Node) -> u64 {
    disk_margins(node, node.alarms.usage().disk_free_limit).throttling
}

/// Returns the size of the data directory's file system, or `u64::MAX` if it is unknown.
#[doc(hidden)]
pub fn volume_bytes(node: &Node) -> u64 {
    resources::volume_bytes(&node.settings.data_dir).unwrap_or(u64::MAX)
}

/// The space that is left before a disk alarm.
pub struct DiskHeadroom {
    pub bytes: u64,
    /// What a large backlog must leave to other traffic: half of the space at which blocking begins.
    pub reserved_bytes: u64,
}

/// Returns the headroom of the shard's fullest replica, if that is near its limit.
pub fn disk_headroom(node: &Node, shard: &ShardDriver) -> Option<DiskHeadroom> {
    let replica_stage = replica_pressure::of_shard(node, shard).disk;
    let limit = node.alarms.usage().disk_free_limit;
    if limit == 0 || node.alarms.pressure.lock().disk.min(replica_stage) == Stage::Normal {
        return None;
    }
    // A writer can use much space between two readings, so this node's disk is measured again.
    let mut bytes = node.journal.free_bytes()?.saturating_sub(limit);
    if let Stage::Blocking { headroom_bytes } = replica_stage {
        bytes = bytes.min(headroom_bytes);
    }
    Some(DiskHeadroom {
        bytes,
        reserved_bytes: disk_margins(node, limit).blocking / 2,
    })
}

fn update_throttling(node: &Node, reading: &Reading, was_disk_near: bool) {
    let usage = &reading.usage;
    let previous = *node.alarms.pressure.lock();
    let memory = match usage.memory_used {
        // The system does not report the memory use.
        0 => Stage::Normal,
        used => Margins::for_memory(usage.memory_limit)
            .stage(usage.memory_limit.saturating_sub(used), previous.memory),
    };
    let disk_free = reading.is_disk_free_known.then_some(usage.disk_free);
    let previous_disk = if was_disk_near {
        Stage::Throttling
    } else {
        previous.disk
    };
    let pressure = Pressure {
        disk: disk_stage(node, disk_free, usage.disk_free_limit, previous_disk),
        memory,
    };
    *node.alarms.pressure.lock() = pressure;
    // A full disk has only the reserves for copies.
    node.journal.set_short_of_space(
        pressure.disk != Stage::Normal && !node.alarms.is_raised(Alarm::DiskFull),
    );

    let was_near = previous.is_near_limit();
    let is_near = pressure.is_near_limit();
    let is_memory_near = memory != Stage::Normal;
    node.alarms.is_near_limit.store(is_near, Ordering::Relaxed);
    node.alarms
        .is_memory_near_limit
        .store(is_memory_near, Ordering::Relaxed);
    log_throttling(
        was_near,
        is_near,
        &[
            ("memory_used", &usage.memory_used),
            ("disk_free", &usage.disk_free),
        ],
    );
}

fn update_watermark_alarms(node: &Node, reading: &Reading) {
    let usage = &reading.usage;
    let was_memory_high = node.alarms.is_raised(Alarm::Memory);
    let memory = AlarmUpdate {
        alarm: Alarm::Memory,
        is_raised: reading.is_memory_above(reading.alarm_bytes, was_memory_high),
        fields: &[
            ("memory_used", &usage.memory_used),
            ("limit", &usage.memory_limit),
        ],
    };

    let was_disk_low = node.alarms.is_raised(Alarm::DiskLow);
    let disk = AlarmUpdate {
        alarm: Alarm::DiskLow,
        is_raised: reading.is_disk_free_below(usage.disk_free_limit, was_disk_low),
        fields: &[
            ("disk_free", &usage.disk_free),
            ("limit", &usage.disk_free_limit),
        ],
    };
    update_alarms(node, [memory, disk]);
}

/// Logs the beginning or the end of throttling.
fn log_throttling(was_near: bool, is_near: bool, fields: &[log::Field<'_>]) {
    match (was_near, is_near) {
        (false, true) => log::warn(
            "approaching a memory or disk limit: throttling publishers to growing queues",
            fields,
        ),
        (true, false) => log::info(
            "no longer near a memory or disk limit: throttling ended",
            &[],
        ),
        _ => {}
    }
}

/// The hysteresis of an alarm: once raised, it clears only 2 % away from its limit.
fn margin(limit: u64, is_raised: bool) -> u64 {
    if is_raised {
        margin_while_raised(limit)
    } else {
        0
    }
}

fn margin_while_raised(limit: u64) -> u64 {
    limit / 50
}

/// Checks the watermarks now. Blocks the thread.
pub(crate) fn check_now(node: &Node) {
    check(&mut node.alarms.watermarks.lock(), node);
}

/// Sets the watermarks until the next restart. `None` leaves a watermark unchanged. Blocks the
/// thread until the new values are in effect.
pub fn change(node: &Node, memory: Option<Watermark>, disk: Option<Watermark>) {
    let mut watermarks = node.alarms.watermarks.lock();
    watermarks.memory = memory.unwrap_or(watermarks.memory);
    watermarks.disk = disk.unwrap_or(watermarks.disk);
    log::info(
        "watermarks changed",
        &[
            ("memory_high_watermark", &watermarks.memory.to_string()),
            ("disk_free_limit", &watermarks.disk.to_string()),
        ],
    );
    drop(watermarks);
    adjust_limits(node);
}

/// The memory watermark as configured. Blocks the thread.
pub fn memory_watermark(node: &Node) -> Watermark {
    node.alarms.watermarks.lock().memory
}

/// Reduces the published bytes that are charged to each throttled connection, which lets it publish
/// more. If no limit is near, the charges are cleared.
fn reduce_charges(node: &Node) {
    let is_near = node.alarms.is_near_limit() || node.alarms.is_throttling.load(Ordering::Relaxed);
    if !is_near && !node.alarms.has_throttled.swap(false, Ordering::AcqRel) {
        return;
    }
    let bytes = if is_near {
        THROTTLE_BYTES_PER_TICK
    } else {
        u64::MAX
    };
    for connection in node.connections.lock().values() {
        if connection.flow.reduce_charge(bytes) {
            connection.wake.notify_one();
        }
    }
}

/// An upper estimate of the buffers that are kept for writing and reading the journal.
const BUFFER_BYTES: u64 = 32 << 20;
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const TOTAL_MEMORY_INTERVAL: Duration = Duration::from_secs(10);

/// Takes readings, limits unacknowledged deliveries and reviews the backlogs until the sender of `stop` is dropped.
///
/// This needs its own thread. A task would wait for a turn of every flooding connection, and in
/// that time they can fill a small disk.
pub(crate) fn check_until_stopped(node: &Node, stop: &Receiver<()>) {
    let mut backlogs = BacklogMonitor::default();
    let mut throttle = SnapshotThrottle::default();
    let mut pace = Pace::default();
    let mut absences = Absences::default();
    loop {
        let step_count = pace.begin_interval(node);
        for step in 1..=step_count {
            if stop.recv_timeout(CHECK_INTERVAL / step_count) != Err(RecvTimeoutError::Timeout) {
                return;
            }
            let is_urgent = pace.is_reading_urgent(node);
            if !is_urgent && step < step_count {
                continue;
            }
            check_now(node);
            throttle.check(node);
            super::unacked::adjust_limits(node);
            if is_urgent && node.alarms.is_near_limit() {
                replica_pressure::apply_to_all_shards(node);
            }
        }
        absences.review(node);
        backlogs.check(node);
    }
}

/// Acts on the latest reading, and lets throttled connections continue, until the server stops.
pub(crate) async fn watch(node: Arc<Node>) {
    let mut monitor = UncommittedMonitor::default();
    while let Some(_timer_guard) = node.wait_for_next_run(CHECK_INTERVAL).await {
        let task_node = Arc::clone(&node);
        let check_task = tokio::task::spawn_blocking(move || {
            adjust_memory_limits(&task_node);
            if !task_node.alarms.is_raised(Alarm::Memory) {
                return UncommittedMonitor::default();
            }
            let ResourceUsage {
                memory_used,
                memory_limit,
                ..
            } = task_node.alarms.usage();
            // Close the connections whose unfinished input keeps the memory alarm raised.
            monitor.close_stalled_connections(
                &task_node,
                memory_used,
                memory_limit - margin_while_raised(memory_limit),
            );
            monitor
        });
        // A check that panics has logged it, and the next one may succeed.
        monitor = node
            .until_stopped(check_task)
            .await
            .and_then(Result::ok)
            .unwrap_or_default();
        reduce_charges(&node);
    }
}

/// Takes a reading and adjusts the limits that depend on it. Blocks the thread.
pub(crate) fn adjust_limits(node: &Node) {
    check_now(node);
    replica_pressure::apply_to_all_shards(node);
    adjust_memory_limits(node);
}

fn adjust_memory_limits(node: &Node) {
    super::subscribers::adjust_limits(node);
    super::body_cache::adjust_limits(node);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_neither_raises_nor_clears_the_memory_alarm() {
        let reading = |memory_used, checkpoint_bytes| Reading {
            usage: ResourceUsage {
                memory_used,
                ..ResourceUsage::default()
            },
            alarm_bytes: 300,
            is_disk_free_known: false,
            checkpoint_bytes,
        };
        assert!(!reading(350, 50).is_memory_above(300, false));
        assert!(reading(351, 50).is_memory_above(300, false));
        assert!(reading(401, 500).is_memory_above(300, false));
        assert!(reading(295, 50).is_memory_above(300, true));

        for (memory_used, is_above) in [(500, false), (501, true)] {
            let mut with_spare_memory = reading(memory_used, 500);
            with_spare_memory.usage.memory_total = 700;
            assert_eq!(with_spare_memory.is_memory_above(300, false), is_above);
        }
    }
}

//! Looks at resident memory and free space, and compares them with their watermarks.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::trim::Trimmer;
use super::uncommitted::Uncommitted;
use super::{Alarm, BYTES_PER_LOOK, machine, set};
use crate::config::{Settings, Watermark};
use crate::driver::Node;
use crate::log;

/// What there is and where the watermarks lie, in bytes. 0 where the system does not tell.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Reading {
    pub(crate) memory_used: u64,
    pub(crate) memory_limit: u64,
    pub(crate) memory_total: u64,
    pub(crate) disk_free: u64,
    pub(crate) disk_free_limit: u64,
}

pub(super) struct Watermarks {
    memory: Watermark,
    disk: Watermark,
    memory_total: u64,
    /// When that is read again: a container may be resized.
    total_due: Instant,
    trimmer: Trimmer,
    uncommitted: Uncommitted,
}

impl Watermarks {
    pub(super) fn new(settings: &Settings) -> Self {
        Self {
            memory: settings.memory_high_watermark,
            disk: settings.disk_free_limit,
            memory_total: 0,
            total_due: Instant::now(),
            trimmer: Trimmer::new(),
            uncommitted: Uncommitted::default(),
        }
    }

    fn look(&mut self, node: &Node) {
        if self.total_due <= Instant::now() {
            self.total_due = Instant::now() + TOTAL_EVERY;
            self.memory_total = machine::memory_bytes().unwrap_or_default();
        }
        let alarms = &node.alarms;
        let memory_limit = self.memory.bytes(self.memory_total);
        let disk_free_limit = self.disk.bytes(self.memory_total);
        let memory_tight = memory_limit / 5 * 4;
        // Space goes a segment at a time.
        let disk_tight = disk_free_limit
            .saturating_add(node.settings.segment_bytes.0)
            .saturating_mul(2);
        let memory_used = (self.trimmer).resident_bytes(memory_tight - margin(memory_tight, true));
        let free = node.journal.free_bytes();
        let disk_free = free.unwrap_or_default();
        *alarms.reading.lock() = Reading {
            memory_used,
            memory_limit,
            memory_total: self.memory_total,
            disk_free,
            disk_free_limit,
        };

        let is_over = |limit, stands| memory_used > limit - margin(limit, stands);
        let is_under = |limit: u64, stands| {
            free.is_some_and(|free| free < limit.saturating_add(margin(limit, stands)))
        };
        let of_memory = is_over(memory_limit, alarms.is_raised(Alarm::Memory));
        let of_disk = is_under(disk_free_limit, alarms.is_raised(Alarm::DiskLow));
        let (used, free): (log::Field<'_>, log::Field<'_>) =
            (("memory_used", &memory_used), ("disk_free", &disk_free));
        let was_tight = alarms.is_tight();
        let is_tight = is_over(memory_tight, was_tight)
            || disk_free_limit > 0 && is_under(disk_tight, was_tight);
        alarms.is_tight.store(is_tight, Ordering::Relaxed);
        match (was_tight, is_tight) {
            (false, true) => log::warn(
                "a watermark is near: publishers whose queues grow are slowed",
                &[used, free],
            ),
            (true, false) => log::info("no watermark is near any more", &[]),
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
        if of_memory {
            let ends_at = memory_limit - margin(memory_limit, true);
            self.uncommitted.look(node, memory_used, ends_at);
        } else {
            self.uncommitted = Uncommitted::default();
        }
    }
}

/// What stands ends a little way from where it began, so that it does not flutter.
fn margin(limit: u64, stands: bool) -> u64 {
    if stands { limit / 50 } else { 0 }
}

/// Looks now. Not for tasks.
pub(crate) fn look(node: &Node) {
    node.alarms.watermarks.lock().look(node);
}

/// Moves watermarks until the server stops; they hold when this returns. Not for tasks.
pub(crate) fn change(node: &Node, memory: Option<Watermark>, disk: Option<Watermark>) {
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
    marks.look(node);
}

/// As it was set. Not for tasks.
pub(crate) fn of_memory(node: &Node) -> Watermark {
    node.alarms.watermarks.lock().memory
}

/// Looks, and lets slowed connections go on, until the server stops.
pub(crate) async fn watch(node: Arc<Node>) {
    let mut stopping = node.stopping.subscribe();
    let rounds = async {
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let looked_at = Arc::clone(&node);
            // One that panics has said so, and the next may not.
            let _ = tokio::task::spawn_blocking(move || {
                look(&looked_at);
                crate::mqtt::memory::adjust(&looked_at);
                super::body_cache::adjust(&looked_at);
            })
            .await;
            forgive(&node);
        }
    };
    tokio::select! {
        () = rounds => {}
        _ = stopping.wait_for(|stopping| *stopping) => {}
    }
}

fn forgive(node: &Node) {
    let is_tight = node.alarms.is_tight();
    if !is_tight && !node.alarms.has_debtors.swap(false, Ordering::AcqRel) {
        return;
    }
    let bytes = if is_tight { BYTES_PER_LOOK } else { u64::MAX };
    for link in node.links.lock().values() {
        if link.pace.forgive(bytes) {
            link.wake.notify_one();
        }
    }
}

const LOOK_EVERY: Duration = Duration::from_millis(100);
const TOTAL_EVERY: Duration = Duration::from_secs(10);

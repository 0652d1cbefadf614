//! Returns the allocator's free memory to the system: near the watermark, when the node is idle,
//! and after a change of leader.
//!
//! A busy node far from its watermark keeps it, because it would fault the pages in again at once.

use std::time::{Duration, Instant};

use menzil_base::host::resources;

/// Decides when to trim the heap.
pub(crate) struct HeapTrimmer {
    /// The earliest time for the next trim.
    next_trim_at: Instant,
    /// The earliest time for a trim that may prevent an alarm.
    next_urgent_trim_at: Instant,
    /// When the current period of CPU measurement began.
    period_start: Instant,
    /// The CPU ticks that the process had used at `period_start`.
    period_start_ticks: u64,
    /// When to trim next even if the node is busy.
    requested_at: Option<Instant>,
    /// When the last change of leader is expected to have freed all of its memory.
    settles_at: Instant,
    sum_of_terms: u64,
    /// The free memory that each arena may keep, or `None` while the allocator decides that.
    arena_free_bytes: Option<i32>,
}

impl HeapTrimmer {
    pub(crate) fn new() -> Self {
        let now = Instant::now();
        Self {
            next_trim_at: now,
            next_urgent_trim_at: now,
            period_start: now,
            period_start_ticks: 0,
            requested_at: None,
            settles_at: now,
            sum_of_terms: 0,
            arena_free_bytes: None,
        }
    }

    /// Requests trims after each change of leader, which changes the sum of the leaders' terms.
    ///
    /// A further change must not postpone them. It runs on other threads, whose arenas cannot reuse
    /// the memory that the previous change has freed.
    pub(crate) fn observe_terms(&mut self, sum: u64) {
        if self.sum_of_terms != sum {
            self.sum_of_terms = sum;
            let now = Instant::now();
            self.requested_at
                .get_or_insert(now + LEADER_CHANGE_INTERVAL);
            self.settles_at = now + LEADER_CHANGE_PERIOD;
        }
    }

    /// Trims the heap if that is due, and returns the memory in use. Above `near_bytes`, the
    /// watermark is near. Above `alarm_bytes`, an alarm would begin; it is `None` if the alarm is
    /// already raised.
    pub(crate) fn trim_and_measure(&mut self, near_bytes: u64, alarm_bytes: Option<u64>) -> u64 {
        let resident = || resources::unreclaimable_bytes().unwrap_or_default();
        let used = resident();
        if used > near_bytes / 2 || self.arena_free_bytes.is_some() {
            self.limit_arenas(near_bytes);
        }
        let started_at = Instant::now();
        let is_requested = self.requested_at.is_some_and(|at| at <= started_at);
        let should_trim = is_requested
            || used > near_bytes
            || (used > IDLE_BYTES_MIN && self.was_idle(started_at));
        let next_trim_at = if alarm_bytes.is_some_and(|limit| used > limit) {
            self.next_urgent_trim_at
        } else {
            self.next_trim_at
        };
        if !should_trim || started_at < next_trim_at {
            return used;
        }
        menzil_heap::trim();
        if is_requested {
            self.requested_at =
                (started_at < self.settles_at).then(|| started_at + LEADER_CHANGE_INTERVAL);
        }

        // Trimming blocks other threads' allocations, so it may take at most 2 % of the time.
        self.next_trim_at = started_at + TRIM_INTERVAL_MIN.max(started_at.elapsed() * 50);
        // An alarm blocks all publishers, so preventing one may take 20 %.
        self.next_urgent_trim_at = started_at + started_at.elapsed() * 5;
        resident()
    }

    /// Keeps the free memory that no trim can return small in comparison with the watermark.
    fn limit_arenas(&mut self, near_bytes: u64) {
        let bytes = i32::try_from(near_bytes / ARENA_DIVISOR)
            .unwrap_or(i32::MAX)
            .clamp(ARENA_FREE_BYTES_MIN, ARENA_FREE_BYTES_MAX);
        if self.arena_free_bytes.replace(bytes) != Some(bytes) {
            menzil_heap::limit_free_bytes_per_arena(bytes);
        }
    }

    /// True once at the end of each period in which the process used little CPU time.
    fn was_idle(&mut self, now: Instant) -> bool {
        if now < self.period_start + IDLE_PERIOD {
            return false;
        }
        let ticks = resources::cpu_ticks().unwrap_or_default();
        let used_ticks = ticks.saturating_sub(self.period_start_ticks);
        self.period_start = now;
        self.period_start_ticks = ticks;
        used_ticks <= IDLE_TICKS_MAX
    }
}

const ARENA_DIVISOR: u64 = 256;
const ARENA_FREE_BYTES_MIN: i32 = 512 << 10;
const ARENA_FREE_BYTES_MAX: i32 = 32 << 20;
const TRIM_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// This covers the restoration of the connections, and the next compaction of idle sessions.
const LEADER_CHANGE_PERIOD: Duration = Duration::from_secs(10);
const LEADER_CHANGE_INTERVAL: Duration = Duration::from_secs(2);
const IDLE_PERIOD: Duration = Duration::from_secs(3);
/// A tenth of one core during the period.
const IDLE_TICKS_MAX: u64 = 30;
/// A smaller process has nothing worth returning.
const IDLE_BYTES_MIN: u64 = 8 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_change_of_leader_does_not_postpone_a_trim() {
        let mut trimmer = HeapTrimmer::new();
        let due = Some(Instant::now());
        trimmer.requested_at = due;
        trimmer.observe_terms(1);
        assert_eq!(trimmer.requested_at, due);

        trimmer.settles_at += Duration::from_hours(1);
        trimmer.trim_and_measure(u64::MAX, None);
        assert!(trimmer.requested_at > due);
    }
}

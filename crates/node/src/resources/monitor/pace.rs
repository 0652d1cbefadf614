//! Decides how often memory and disk space are read, and measures how fast the journal writes.
//!
//! A burst can cross the stages of throttling and blocking between two ordinary readings, and raise the
//! alarm before its backlog is blamed.

use std::sync::atomic::Ordering;

use crate::driver::Node;
use crate::resources::alarms::ResourceUsage;

/// The number of steps in a check interval in which a reading can become urgent.
const SHORT_STEP_COUNT: u32 = 10;
/// An alarm is *approaching* if the growth of one interval would raise it within this many intervals.
const INTERVALS_MAX: u64 = 6;

#[derive(Default)]
pub(super) struct Pace {
    /// The reading, and the journal's total, when the current interval began.
    first_usage: ResourceUsage,
    first_journal_bytes: u64,
    /// What the journal wrote in the previous interval.
    previous_written_bytes: u64,
    /// Whether the growth in the previous interval would soon raise an alarm.
    is_alarm_approaching: bool,
}

impl Pace {
    /// Returns the number of steps of the next check interval. The last step always has a reading.
    pub(super) fn begin_interval(&mut self, node: &Node) -> u32 {
        let usage = node.alarms.usage();
        let journal_bytes = node.journal.counters().bytes;
        *self = Self {
            first_usage: usage,
            first_journal_bytes: journal_bytes,
            previous_written_bytes: journal_bytes - self.first_journal_bytes,
            is_alarm_approaching: is_alarm_approaching(&self.first_usage, &usage),
        };
        if self.is_alarm_approaching || node.journal.is_short_of_space() {
            SHORT_STEP_COUNT
        } else {
            1
        }
    }

    /// Records the journal's recent writes, and returns whether this step needs a reading. Near the
    /// limit, even the first interval of a burst can use the remaining disk space.
    pub(super) fn is_reading_urgent(&self, node: &Node) -> bool {
        let written_bytes = node.journal.counters().bytes - self.first_journal_bytes;
        let recent_bytes = written_bytes.max(self.previous_written_bytes);
        node.alarms
            .recently_written_bytes
            .store(recent_bytes, Ordering::Relaxed);
        self.is_alarm_approaching || is_used_soon(disk_headroom(&self.first_usage), recent_bytes)
    }
}

fn is_alarm_approaching(before: &ResourceUsage, after: &ResourceUsage) -> bool {
    [memory_headroom, disk_headroom].iter().any(|headroom| {
        let used_bytes = headroom(before).saturating_sub(headroom(after));
        is_used_soon(headroom(after), used_bytes)
    })
}

fn memory_headroom(usage: &ResourceUsage) -> u64 {
    usage.memory_limit.saturating_sub(usage.memory_used)
}

fn disk_headroom(usage: &ResourceUsage) -> u64 {
    usage.disk_free.saturating_sub(usage.disk_free_limit)
}

fn is_used_soon(headroom_bytes: u64, bytes_per_interval: u64) -> bool {
    headroom_bytes > 0 && bytes_per_interval >= headroom_bytes.div_ceil(INTERVALS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alarm_is_approaching_only_while_growth_would_soon_raise_it() {
        let is_approaching = |before: [u64; 2], after: [u64; 2]| {
            let usage = |[memory_used, disk_free]: [u64; 2]| ResourceUsage {
                memory_used,
                memory_limit: 1000,
                memory_total: 2000,
                disk_free,
                disk_free_limit: 100,
            };
            is_alarm_approaching(&usage(before), &usage(after))
        };
        assert!(is_approaching([100, 900], [300, 900]));
        assert!(is_approaching([100, 900], [100, 700]));
        assert!(!is_approaching([100, 900], [200, 850]));
        assert!(!is_approaching([990, 110], [990, 110]));
        assert!(!is_approaching([900, 900], [1100, 900]), "it has begun");
    }
}

//! Decides how often memory and disk space are read.
//!
//! A burst can cross the stages of throttling and blocking between two ordinary readings, and raise the
//! alarm before its backlog is blamed.

use crate::resources::alarms::ResourceUsage;

/// The number of readings in one check interval while an alarm is approaching.
const FAST_READING_COUNT: u32 = 10;
/// An alarm is *approaching* if the last interval's growth would raise it within this many intervals.
const INTERVALS_MAX: u64 = 6;

/// Returns the number of readings for the next check interval, given the usage before and after the last.
pub(super) fn reading_count(before: &ResourceUsage, after: &ResourceUsage) -> u32 {
    let memory = |usage: &ResourceUsage| usage.memory_limit.saturating_sub(usage.memory_used);
    let disk = |usage: &ResourceUsage| usage.disk_free.saturating_sub(usage.disk_free_limit);
    if is_approaching(memory(before), memory(after)) || is_approaching(disk(before), disk(after)) {
        FAST_READING_COUNT
    } else {
        1
    }
}

fn is_approaching(previous_headroom_bytes: u64, headroom_bytes: u64) -> bool {
    let used_bytes = previous_headroom_bytes.saturating_sub(headroom_bytes);
    headroom_bytes > 0 && used_bytes >= headroom_bytes.div_ceil(INTERVALS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readings_are_frequent_only_while_growth_would_soon_raise_an_alarm() {
        let count = |before: [u64; 2], after: [u64; 2]| {
            let usage = |[memory_used, disk_free]: [u64; 2]| ResourceUsage {
                memory_used,
                memory_limit: 1000,
                memory_total: 2000,
                disk_free,
                disk_free_limit: 100,
            };
            reading_count(&usage(before), &usage(after))
        };
        assert_eq!(count([100, 900], [300, 900]), 10);
        assert_eq!(count([100, 900], [100, 700]), 10);
        assert_eq!(count([100, 900], [200, 850]), 1);
        assert_eq!(count([990, 110], [990, 110]), 1);
        assert_eq!(count([900, 900], [1100, 900]), 1, "the alarm has begun");
    }
}

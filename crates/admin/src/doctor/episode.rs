//! Summaries of a counter's recent samples, in constant space. Times are in seconds.

use super::SAMPLE_SECONDS;
use super::words::format_duration;

/// Events that follow each other without a long pause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct EventBurst {
    pub(super) count: u64,
    /// Samples that had events.
    pub(super) samples: u64,
    /// The time of the first sample that had events.
    first_at: u64,
    /// The time of the latest sample that had events.
    last_at: u64,
}

impl EventBurst {
    /// Adds the events of one sample. The burst ends after `pause_seconds` without any.
    pub(super) fn observe(&mut self, events: u64, now: u64, pause_seconds: u64) {
        if events > 0 {
            if self.count == 0 {
                self.first_at = now;
            }
            self.count += events;
            self.samples += 1;
            self.last_at = now;
        } else if now.saturating_sub(self.last_at) >= pause_seconds {
            *self = Self::default();
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.count == 0
    }

    /// Describes the burst's time span, as in `in the last 40 s`. The time of the last event is
    /// added unless it is recent.
    pub(super) fn describe_period(&self, now: u64) -> String {
        let age = |at: u64| now.saturating_sub(at);
        let period = format!(
            "in the last {}",
            format_duration(age(self.first_at) + SAMPLE_SECONDS)
        );
        if age(self.last_at) < 3 * SAMPLE_SECONDS {
            return period;
        }
        format!(
            "{period}, most recently {} ago",
            format_duration(age(self.last_at))
        )
    }
}

/// An exponentially decaying sum of a counter's increases. Each sample reduces the sum by an
/// eighth, so at a steady rate it equals the increase of eight samples, or 40 seconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DecayingSum {
    total: u64,
    pub(super) sum: u64,
}

impl DecayingSum {
    /// Takes the counter's value once per sample, and returns its increase.
    pub(super) fn observe(&mut self, total: u64) -> u64 {
        let increase = update_counter(&mut self.total, total);
        self.sum = self.sum * 7 / 8 + increase;
        increase
    }
}

/// Stores a counter's value, and returns its increase.
pub(super) fn update_counter(stored: &mut u64, value: u64) -> u64 {
    value.saturating_sub(std::mem::replace(stored, value))
}

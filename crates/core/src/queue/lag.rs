//! The fraction of time during which ready entries waited for a queue's consumers. It is updated
//! when a wait begins or ends, not for every message.

use super::{MessageLoadState, Queue};

/// An exponential moving average of the fraction of time during which ready messages waited for
/// consumers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ConsumerLag {
    is_waiting: bool,
    changed_at: u64,
    /// The fraction of time that messages waited for consumers, as of the time `changed_at`.
    fraction: f64,
}

impl ConsumerLag {
    /// Returns the fraction of time during which messages waited for consumers, from 0 to 1. Recent
    /// time has more weight.
    pub(crate) fn waiting_time_fraction_at(&self, now: u64) -> f64 {
        let elapsed = u32::try_from(now.saturating_sub(self.changed_at)).unwrap_or(u32::MAX);
        if elapsed == 0 {
            return self.fraction;
        }
        let current = if self.is_waiting { 1.0 } else { 0.0 };
        let decay = (-f64::from(elapsed) / HALF_LIFE_MS).exp2();
        current + (self.fraction - current) * decay
    }

    fn toggle_waiting_state(&mut self, now: u64) {
        *self = Self {
            is_waiting: !self.is_waiting,
            changed_at: now,
            fraction: self.waiting_time_fraction_at(now),
        };
    }
}

impl Queue {
    /// Updates the queue's consumer lag after a dispatch. Waiting for the disk or for a delivery
    /// control does not count as consumer lag.
    #[inline]
    pub(crate) fn update_consumer_lag(&mut self, now: u64) {
        let is_waiting = !self.consumers.has_no_consumers()
            && matches!(
                self.index.head_with_load_state(),
                Some((_, MessageLoadState::InMemory | MessageLoadState::OnDisk))
            )
            && self.allows_delivery();
        let was_waiting = self.lag.as_deref().is_some_and(|lag| lag.is_waiting);
        if is_waiting != was_waiting {
            self.lag.get_or_insert_default().toggle_waiting_state(now);
        }
    }
}

/// The time after which the past has half its weight in the average.
const HALF_LIFE_MS: f64 = 5000.0;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_the_fraction_of_recent_time_spent_waiting() {
        let mut lag = ConsumerLag::default();
        for now in (0..60_000).step_by(40) {
            lag.toggle_waiting_state(now);
            lag.toggle_waiting_state(now + 10);
        }
        assert!((lag.waiting_time_fraction_at(60_000) - 0.25).abs() < 0.01);
        assert!((lag.waiting_time_fraction_at(65_000) - 0.125).abs() < 0.01);
    }
}

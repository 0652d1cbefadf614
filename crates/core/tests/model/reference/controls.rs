//! Pauses, `delivery-rate` and `max-unacked`.

use super::Queue;

/// A delivery that is at most this late keeps its place in the schedule.
const CATCH_UP_MS: u64 = 25;

impl Queue {
    /// Returns how many deliveries the controls are certain to allow.
    pub(super) fn allowance(&self, now: u64) -> u64 {
        let by_pause = self.is_paused.then_some(0);
        let by_rate = self
            .settings
            .interval
            .map(|interval| u64::from(self.last_due + interval <= now));
        let by_unacked = self
            .settings
            .unacked_max
            .map(|limit| limit.saturating_sub(self.out.len() as u64));
        [by_pause, by_rate, by_unacked]
            .into_iter()
            .flatten()
            .min()
            .unwrap_or(u64::MAX)
    }

    pub(super) fn charge_rate(&mut self, now: u64) {
        if let Some(interval) = self.settings.interval {
            let due = self.last_due + interval;
            self.last_due = if now - due <= CATCH_UP_MS { due } else { now };
        }
    }

    pub(super) fn change_interval(&mut self, interval: Option<u64>, now: u64) {
        match (self.settings.interval, interval) {
            (None, _) => self.last_due = 0,
            (Some(old), Some(new)) if old != new => self.last_due = self.last_due.max(now - new),
            _ => {}
        }
    }
}

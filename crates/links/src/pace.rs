//! The rate limit of a link.

use std::time::Duration;

use tokio::time::Instant;

/// One batch may contain as many messages as the rate allows in this time.
const BURST: Duration = Duration::from_millis(50);

pub(crate) struct Throttle {
    /// The limit in messages per second, or `None` if there is no limit.
    rate: Option<u32>,
    /// The time until which the messages already sent have used up the allowed rate.
    used_until: Instant,
}

impl Throttle {
    pub(crate) fn new(rate: Option<u32>) -> Self {
        let used_until = Instant::now();
        Self { rate, used_until }
    }

    /// Returns the limit for a link that must keep publishing although it is blocked. It counts
    /// bytes instead of messages, and allows as many as for a throttled connection.
    pub(crate) fn for_blocked_bytes() -> Self {
        Self::new(Some(1_000_000))
    }

    /// Returns when the next message may be sent, or `None` if it may be sent now.
    pub(crate) fn throttled_until(&self) -> Option<Instant> {
        if self.rate.is_some() && self.used_until > Instant::now() {
            Some(self.used_until)
        } else {
            None
        }
    }

    pub(crate) fn batch_max(&self) -> usize {
        let Some(rate) = self.rate else {
            return usize::MAX;
        };
        let burst = u128::from(rate) * BURST.as_millis() / 1000;
        usize::try_from(burst).unwrap_or(usize::MAX).max(1)
    }

    /// Counts sent messages against the limit.
    pub(crate) fn record_sent(&mut self, messages: usize) {
        let Some(rate) = self.rate else { return };
        let now = Instant::now();
        // A timer that fires late does not lower the rate.
        let from = self.used_until.max(now.checked_sub(BURST).unwrap_or(now));
        self.used_until = from + Duration::from_secs(messages as u64) / rate;
    }
}

//! Rate limiting for log lines that clients can trigger. Lines over the limit are dropped.

use parking_lot::Mutex;

/// The last period of uptime in which lines were asked for, and how many.
#[derive(Default)]
pub struct RateLimiter(Mutex<(u64, u32)>);

impl RateLimiter {
    /// Whether one more may be written now.
    pub fn take(&self, uptime_ms: u64) -> bool {
        self.take_over(1, uptime_ms)
    }

    /// As [`RateLimiter::take`], at the same rate but counted over so many seconds: for longer bursts.
    pub fn take_over(&self, seconds: u32, uptime_ms: u64) -> bool {
        let mut taken = self.0.lock();
        let period = uptime_ms / 1000 / u64::from(seconds);
        let before = if taken.0 == period { taken.1 } else { 0 };
        *taken = (period, before.saturating_add(1));
        before < LINES_A_SECOND * seconds
    }
}

const LINES_A_SECOND: u32 = 10;

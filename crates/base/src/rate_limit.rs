//! Rate limiting for log lines that clients can trigger. Lines over the limit are dropped.

use parking_lot::Mutex;

/// Limits the rate of log lines by counting them in fixed periods of uptime.
#[derive(Default)]
pub struct RateLimiter(Mutex<Usage>);

#[derive(Default)]
struct Usage {
    /// The number of the period in which a line was last requested.
    period: u64,
    /// The lines that were requested in that period.
    lines: u32,
}

impl RateLimiter {
    /// Counts a line, and returns whether it may be written.
    pub fn try_acquire(&self, uptime_ms: u64) -> bool {
        self.try_acquire_with_period(1, uptime_ms)
    }

    /// Like [`RateLimiter::try_acquire`], with a period of `seconds`. The average rate is the same,
    /// but longer bursts pass.
    pub fn try_acquire_with_period(&self, seconds: u32, uptime_ms: u64) -> bool {
        let mut usage = self.0.lock();
        let period = uptime_ms / 1000 / u64::from(seconds);
        if usage.period != period {
            *usage = Usage { period, lines: 0 };
        }
        let is_allowed = usage.lines < LINES_PER_SECOND * seconds;
        usage.lines = usage.lines.saturating_add(1);
        is_allowed
    }
}

const LINES_PER_SECOND: u32 = 10;

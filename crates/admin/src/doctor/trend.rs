//! Decides whether a queue's backlog is growing.
//!
//! A *rise* is a new maximum of the queue's length that is far enough from the previous one in time
//! and size. A backlog is growing after several rises, which excludes a single burst and the
//! fluctuation of a steady backlog.

/// The shortest backlog that is reported.
const LENGTH_MIN: u64 = 100;
/// The minimum time between two rises.
const RISE_SECONDS: u64 = 9;
/// The minimum number of messages by which a rise exceeds the previous maximum.
const RISE_MIN: u64 = 10;
/// After this many rises a backlog is growing, even if none of them is steep.
const GRADUAL_RISES: u64 = 12;
/// A trend ends after this long without a rise.
const PAUSE_SECONDS: u64 = 30;

/// A queue at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QueueSample {
    /// The time of the sample, in seconds since the node started.
    pub(super) uptime_seconds: u64,
    /// Ready and unacknowledged messages.
    pub(super) length: u64,
    /// Messages that have entered since the node started.
    pub(super) arrivals: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Trend {
    pub(super) start: QueueSample,
    /// The levels before and after the last rise.
    before: QueueSample,
    high: QueueSample,
    /// The number of rises. Each amounts to at least 1 % of the messages that entered during it.
    rises: u64,
    /// The number of rises that amount to at least 10 % of those messages.
    steep_rises: u64,
    is_growing: bool,
}

impl Trend {
    /// Updates `trend` with the sample `level`, or starts a trend if the queue has grown since
    /// `previous`. Returns `None` if there is no trend or it has ended.
    pub(super) fn with_sample(
        trend: Option<Self>,
        previous: QueueSample,
        level: QueueSample,
    ) -> Option<Self> {
        let mut trend = match trend {
            Some(trend) => trend,
            None if level.length > previous.length => Self::new(previous),
            None => return None,
        };
        trend.observe(level);
        let has_ended = level.length <= trend.start.length
            || level.length < trend.high.length / 2
            || level
                .uptime_seconds
                .saturating_sub(trend.high.uptime_seconds)
                > PAUSE_SECONDS;
        (!has_ended).then_some(trend)
    }

    fn new(start: QueueSample) -> Self {
        Self {
            start,
            before: start,
            high: start,
            rises: 0,
            steep_rises: 0,
            is_growing: false,
        }
    }

    fn observe(&mut self, level: QueueSample) {
        let rise = level.length.saturating_sub(self.high.length);
        let entered = level.arrivals.saturating_sub(self.high.arrivals);
        if level.uptime_seconds < self.high.uptime_seconds + RISE_SECONDS
            || rise < RISE_MIN.max(entered / 100)
        {
            return;
        }
        self.before = std::mem::replace(&mut self.high, level);
        self.rises += 1;
        if rise >= entered / 10 {
            self.steep_rises += 1;
        }
        // If messages also leave the queue, its length fluctuates, so one more rise is required.
        let needed = if rise >= entered { 3 } else { 4 };
        if level.length >= LENGTH_MIN && (self.steep_rises >= needed || self.rises >= GRADUAL_RISES)
        {
            self.is_growing = true;
        }
    }

    pub(super) fn is_growing(&self) -> bool {
        self.is_growing
    }

    /// The growth per minute during the last rise.
    pub(super) fn growth_per_minute(&self) -> u64 {
        let seconds = self
            .high
            .uptime_seconds
            .saturating_sub(self.before.uptime_seconds);
        self.high.length.saturating_sub(self.before.length) * 60 / seconds.max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds of ten minutes at which the backlog is reported, if `rate` messages enter per
    /// second.
    fn reported(rate: u64, length_at: impl Fn(u64) -> u64) -> Vec<u64> {
        let mut trend = None;
        let mut previous = QueueSample::default();
        let mut seconds = Vec::new();
        for second in (5..=600).step_by(5) {
            let level = QueueSample {
                uptime_seconds: second,
                length: length_at(second),
                arrivals: rate * second,
            };
            trend = Trend::with_sample(trend, previous, level);
            previous = level;
            seconds.extend(trend.filter(Trend::is_growing).map(|_| second));
        }
        seconds
    }

    fn every_sample(first: u64, last: u64) -> Vec<u64> {
        (first..=last).step_by(5).collect()
    }

    #[test]
    fn growth_is_reported_without_gaps() {
        assert_eq!(reported(20, |second| 20 * second), every_sample(30, 600));
        assert_eq!(reported(40, |second| 20 * second), every_sample(40, 600));
        assert_eq!(reported(1000, |second| 20 * second), every_sample(120, 600));
        assert_eq!(reported(1, |second| second), every_sample(100, 600));
    }

    #[test]
    fn the_report_ends_when_the_backlog_levels_off_or_is_purged() {
        let levels_off = |second: u64| 20 * second.min(100);
        assert_eq!(reported(20, levels_off), every_sample(30, 130));
        let purged = |second| if second > 100 { 0 } else { 20 * second };
        assert_eq!(reported(20, purged), every_sample(30, 100));
    }

    #[test]
    fn a_burst_and_a_steady_backlog_are_not_growth() {
        assert_eq!(reported(0, |_| 50_000), [0; 0]);
        for seed in 1..200 {
            let jitter = |second: u64| (second * seed).pow(2) % 101;
            assert_eq!(reported(33, |second| 5000 + jitter(second)), [0; 0]);
        }
    }
}

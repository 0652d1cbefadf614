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
    /// The samples before and after the last rise.
    previous_peak: QueueSample,
    peak: QueueSample,
    /// The number of rises. Each amounts to at least 1 % of the messages that entered during it.
    rises: u64,
    /// The number of rises that amount to at least 10 % of those messages.
    steep_rises: u64,
    is_growing: bool,
}

impl Trend {
    /// Updates `trend` with `sample`, or starts a trend if the queue has grown since
    /// `previous`. Returns `None` if there is no trend or it has ended.
    pub(super) fn with_sample(
        trend: Option<Self>,
        previous: QueueSample,
        sample: QueueSample,
    ) -> Option<Self> {
        let mut trend = match trend {
            Some(trend) => trend,
            None if sample.length > previous.length => Self::new(previous),
            None => return None,
        };
        trend.observe(sample);
        let has_shrunk =
            sample.length <= trend.start.length || sample.length < trend.peak.length / 2;
        let has_paused = sample
            .uptime_seconds
            .saturating_sub(trend.peak.uptime_seconds)
            > PAUSE_SECONDS;
        let has_ended = has_shrunk || has_paused;
        (!has_ended).then_some(trend)
    }

    fn new(start: QueueSample) -> Self {
        Self {
            start,
            previous_peak: start,
            peak: start,
            rises: 0,
            steep_rises: 0,
            is_growing: false,
        }
    }

    fn observe(&mut self, sample: QueueSample) {
        let rise = sample.length.saturating_sub(self.peak.length);
        let arrivals = sample.arrivals.saturating_sub(self.peak.arrivals);
        let is_too_soon = sample.uptime_seconds < self.peak.uptime_seconds + RISE_SECONDS;
        let is_too_small = rise < RISE_MIN.max(arrivals / 100);
        if is_too_soon || is_too_small {
            return;
        }
        self.previous_peak = std::mem::replace(&mut self.peak, sample);
        self.rises += 1;
        if rise >= arrivals / 10 {
            self.steep_rises += 1;
        }
        // If messages also leave the queue, its length fluctuates, so one more rise is required.
        let steep_rises_min = if rise >= arrivals { 3 } else { 4 };
        let has_enough_rises = self.steep_rises >= steep_rises_min || self.rises >= GRADUAL_RISES;
        if sample.length >= LENGTH_MIN && has_enough_rises {
            self.is_growing = true;
        }
    }

    pub(super) fn is_growing(&self) -> bool {
        self.is_growing
    }

    /// The growth per minute during the last rise.
    pub(super) fn growth_per_minute(&self) -> u64 {
        let seconds = self
            .peak
            .uptime_seconds
            .saturating_sub(self.previous_peak.uptime_seconds);
        self.peak.length.saturating_sub(self.previous_peak.length) * 60 / seconds.max(1)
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
            let sample = QueueSample {
                uptime_seconds: second,
                length: length_at(second),
                arrivals: rate * second,
            };
            trend = Trend::with_sample(trend, previous, sample);
            previous = sample;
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

//! Limits the processor time that live streams use, by lengthening their intervals.
//!
//! A live stream is a response that repeats some requests and sends their results to the console.
//! Each repeated request is called a watch, and its cost is the processor time of one repetition.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

pub(super) const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The ratio of an interval to the processor time used in it, which gives 2 % of a core.
const IDLE_PER_BUSY: u64 = 50;

/// The number and the total cost of the watches of all streams.
#[derive(Default)]
pub(crate) struct Throttle {
    watches: AtomicU64,
    /// The processor time that it takes to answer every watch once.
    cost_us: AtomicU64,
}

/// The contribution of one watched request to the [`Throttle`]. Dropping it removes the contribution.
pub(super) struct ThrottleEntry {
    pace: Arc<Throttle>,
    cost_us: u64,
}

impl Throttle {
    pub(super) fn register(self: &Arc<Self>) -> ThrottleEntry {
        self.watches.fetch_add(1, Relaxed);
        ThrottleEntry {
            pace: Arc::clone(self),
            cost_us: 0,
        }
    }
}

impl ThrottleEntry {
    /// Replaces the request's cost with its latest measurement.
    pub(super) fn record_cost(&mut self, cost: Duration) {
        let cost_us = u64::from(u32::try_from(cost.as_micros()).unwrap_or(u32::MAX));
        let before = std::mem::replace(&mut self.cost_us, cost_us);
        // With wrapping arithmetic, this also subtracts if the cost has fallen.
        self.pace
            .cost_us
            .fetch_add(cost_us.wrapping_sub(before), Relaxed);
    }

    /// Returns the time until the request is repeated.
    ///
    /// Requests of more than average cost share one interval. Cheaper ones repeat sooner, so that an
    /// expensive request does not stall everybody; that can at most double the time used.
    pub(super) fn interval(&self) -> Duration {
        let uniform_cost_us = self.cost_us * self.pace.watches.load(Relaxed);
        let round_us = uniform_cost_us.min(self.pace.cost_us.load(Relaxed));
        Duration::from_micros(round_us * IDLE_PER_BUSY).max(INTERVAL_MIN)
    }
}

impl Drop for ThrottleEntry {
    fn drop(&mut self) {
        self.record_cost(Duration::ZERO);
        self.pace.watches.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares(pace: &Arc<Throttle>, costs_us: &[u64]) -> Vec<ThrottleEntry> {
        let share = |cost_us: &u64| {
            let mut share = pace.register();
            share.record_cost(Duration::from_micros(*cost_us));
            share
        };
        costs_us.iter().map(share).collect()
    }

    #[test]
    fn any_mix_of_requests_stays_under_4_percent_of_a_core() {
        for costs_us in [
            &[100; 500][..],
            &[30_000; 10],
            &[2_000_000, 900_000, 5_000, 1],
        ] {
            let shares = shares(&Arc::default(), costs_us);
            let used = shares.iter().map(|share| {
                Duration::from_micros(share.cost_us).div_duration_f64(share.interval())
            });
            assert!((0.019..=0.04).contains(&used.sum::<f64>()), "{costs_us:?}");
        }
    }

    #[test]
    fn an_expensive_request_delays_only_similar_ones_and_only_while_it_is_watched() {
        let pace = Arc::default();
        let cheap = shares(&pace, &[200]);
        let medium = shares(&pace, &[15_000]);
        let expensive = shares(&pace, &[1_000_000]);
        assert_eq!(cheap[0].interval(), INTERVAL_MIN);
        assert!(medium[0].interval() > INTERVAL_MIN);
        drop(expensive);
        assert_eq!(medium[0].interval(), INTERVAL_MIN);
    }
}

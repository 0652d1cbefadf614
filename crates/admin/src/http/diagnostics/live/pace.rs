//! Limits the processor time that live streams use, by lengthening their intervals.
//!
//! A live stream is a response that repeats some requests and sends their results to the console.
//! Each repeated request is called a watch, and its cost is the processor time of one repetition.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

pub(super) const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The ratio of an interval to the processor time used in it, which gives 2 % of a core.
const INTERVAL_TO_COST_RATIO: u64 = 50;

/// The number and the total cost of the watches of all streams.
#[derive(Default)]
pub(crate) struct Throttle {
    watch_count: AtomicU64,
    /// The processor time that it takes to answer every watch once.
    cost_us: AtomicU64,
}

/// The contribution of one watched request to the [`Throttle`]. Dropping it removes the
/// contribution.
pub(super) struct ThrottleEntry {
    throttle: Arc<Throttle>,
    cost_us: u64,
}

impl Throttle {
    pub(super) fn register(self: &Arc<Self>) -> ThrottleEntry {
        self.watch_count.fetch_add(1, Relaxed);
        ThrottleEntry {
            throttle: Arc::clone(self),
            cost_us: 0,
        }
    }
}

impl ThrottleEntry {
    /// Replaces the request's cost with its latest measurement.
    pub(super) fn record_cost(&mut self, cost: Duration) {
        let cost_us = u64::from(u32::try_from(cost.as_micros()).unwrap_or(u32::MAX));
        let previous_cost_us = std::mem::replace(&mut self.cost_us, cost_us);
        // With wrapping arithmetic, this also subtracts if the cost has fallen.
        self.throttle
            .cost_us
            .fetch_add(cost_us.wrapping_sub(previous_cost_us), Relaxed);
    }

    /// Returns the time until the request is repeated.
    ///
    /// Requests of more than average cost share one interval. Cheaper ones repeat sooner, so that
    /// an expensive request does not delay all others. This can at most double the processor time
    /// used.
    pub(super) fn interval(&self) -> Duration {
        // This is what the total would be if every watch cost as much as this one.
        let scaled_cost_us = self.cost_us * self.throttle.watch_count.load(Relaxed);
        let total_cost_us = self.throttle.cost_us.load(Relaxed);
        let charged_cost_us = scaled_cost_us.min(total_cost_us);
        Duration::from_micros(charged_cost_us * INTERVAL_TO_COST_RATIO).max(INTERVAL_MIN)
    }
}

impl Drop for ThrottleEntry {
    fn drop(&mut self) {
        self.record_cost(Duration::ZERO);
        self.throttle.watch_count.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn register_all(throttle: &Arc<Throttle>, costs_us: &[u64]) -> Vec<ThrottleEntry> {
        let entry = |cost_us: &u64| {
            let mut entry = throttle.register();
            entry.record_cost(Duration::from_micros(*cost_us));
            entry
        };
        costs_us.iter().map(entry).collect()
    }

    #[test]
    fn any_mix_of_requests_stays_under_4_percent_of_a_core() {
        for costs_us in [
            &[100; 500][..],
            &[30_000; 10],
            &[2_000_000, 900_000, 5_000, 1],
        ] {
            let entries = register_all(&Arc::default(), costs_us);
            let used = entries.iter().map(|entry| {
                Duration::from_micros(entry.cost_us).div_duration_f64(entry.interval())
            });
            assert!((0.019..=0.04).contains(&used.sum::<f64>()), "{costs_us:?}");
        }
    }

    #[test]
    fn an_expensive_request_delays_only_similar_ones_and_only_while_it_is_watched() {
        let throttle = Arc::default();
        let cheap = register_all(&throttle, &[200]);
        let medium = register_all(&throttle, &[15_000]);
        let expensive = register_all(&throttle, &[1_000_000]);
        assert_eq!(cheap[0].interval(), INTERVAL_MIN);
        assert!(medium[0].interval() > INTERVAL_MIN);
        drop(expensive);
        assert_eq!(medium[0].interval(), INTERVAL_MIN);
    }
}

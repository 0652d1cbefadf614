//! The rate limit of the requests to `alert_url`.
//!
//! A request is *early* if it follows the last one by less than [`LONG_PAUSE`]. Storms and retries
//! leave some early requests unused, so that they do not delay a new alert.
//!
//! Invariant: a minute has at most ten requests, even if one follows after each long pause.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

pub(super) const SHORT_PAUSE: Duration = Duration::from_millis(500);
pub(super) const LONG_PAUSE: Duration = Duration::from_secs(10);
const MINUTE: Duration = Duration::from_mins(1);

#[derive(Default)]
pub(super) struct Pace {
    /// When the requests of the last minute ended.
    ends: VecDeque<Instant>,
}

#[derive(Clone, Copy)]
pub(super) enum Priority {
    Storm,
    Retry,
    New,
}

impl Pace {
    pub(super) fn allows(&self, priority: Priority, now: Instant) -> bool {
        let requests_max = match priority {
            Priority::Storm => 8,
            Priority::Retry => 9,
            Priority::New => 10,
        };
        let is_early = self.ends.back().is_some_and(|end| now - *end < LONG_PAUSE);
        !is_early || self.busiest_minute(now) <= requests_max
    }

    pub(super) fn record(&mut self, end: Instant) {
        self.ends.retain(|earlier| end - *earlier <= MINUTE);
        self.ends.push_back(end);
    }

    /// Returns the most requests in any minute, if one is made now and another after each long pause.
    fn busiest_minute(&self, now: Instant) -> usize {
        let mut busiest = 0;
        let mut planned_count = 1;
        let mut minute_end = now;
        while minute_end - now <= MINUTE {
            let earlier = self.ends.iter().filter(|end| minute_end - **end <= MINUTE);
            busiest = busiest.max(earlier.count() + planned_count);
            planned_count += 1;
            minute_end += LONG_PAUSE;
        }
        busiest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn send(pace: &mut Pace, priority: Priority, mut now: Instant) -> Instant {
        now += SHORT_PAUSE;
        while !pace.allows(priority, now) {
            now += SHORT_PAUSE;
        }
        pace.record(now);
        now
    }

    #[test]
    fn no_minute_has_more_than_ten_requests() {
        for idle_seconds in 0..70 {
            for storm_requests in 1..15 {
                let mut pace = Pace::default();
                let mut now = Instant::now();
                let mut times = Vec::new();
                for number in 0..100 {
                    now = send(&mut pace, Priority::New, now);
                    times.push(now);
                    if number % storm_requests == 0 {
                        now += Duration::from_secs(idle_seconds);
                    }
                }
                assert!(times.windows(11).all(|run| run[10] - run[0] > MINUTE));
            }
        }
    }

    #[test]
    fn alerts_that_are_seven_seconds_apart_do_not_wait() {
        let mut pace = Pace::default();
        let mut now = Instant::now();
        for _ in 0..100 {
            now += Duration::from_secs(7);
            assert!(pace.allows(Priority::New, now));
            pace.record(now);
        }
    }

    #[test]
    fn storms_and_retries_leave_a_request_for_a_new_alert() {
        for priority in [Priority::Storm, Priority::Retry] {
            let mut pace = Pace::default();
            let mut now = Instant::now();
            for _ in 0..100 {
                now = send(&mut pace, priority, now);
                assert!(pace.allows(Priority::New, now));
            }
        }
    }
}

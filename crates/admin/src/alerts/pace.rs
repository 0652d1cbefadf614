//! The rate limit of the requests to `alert_url`.
//!
//! A request is *early* if it follows the last one by less than [`LONG_PAUSE`]. Storms and retries
//! leave some early requests unused, so that they do not delay a new alert.
//!
//! Invariant: a minute has at most four early requests, and therefore at most ten in all.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

pub(super) const SHORT_PAUSE: Duration = Duration::from_millis(500);
pub(super) const LONG_PAUSE: Duration = Duration::from_secs(10);
const MINUTE: Duration = Duration::from_mins(1);

#[derive(Default)]
pub(super) struct Pace {
    last_end: Option<Instant>,
    /// When the recent early requests began.
    early: VecDeque<Instant>,
}

#[derive(Clone, Copy)]
pub(super) enum Priority {
    Storm,
    Retry,
    New,
}

impl Pace {
    pub(super) fn allows(&self, priority: Priority, now: Instant) -> bool {
        let early_max = match priority {
            Priority::Storm => 2,
            Priority::Retry => 3,
            Priority::New => 4,
        };
        let recent = self.early.iter().filter(|start| now - **start <= MINUTE);
        !self.is_early(now) || recent.count() < early_max
    }

    pub(super) fn record(&mut self, start: Instant, end: Instant) {
        self.early.retain(|early| start - *early <= MINUTE);
        if self.is_early(start) {
            self.early.push_back(start);
        }
        self.last_end = Some(end);
    }

    fn is_early(&self, now: Instant) -> bool {
        self.last_end.is_some_and(|end| now - end < LONG_PAUSE)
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
        pace.record(now, now);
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

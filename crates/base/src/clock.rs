//! A node's clock: wall time read once, plus the monotonic time elapsed since.
//!
//! Invariant: this clock never goes back, and a change of the system clock moves no timer. If the
//! system clock was set back while the node was stopped, this clock continues from the last time
//! that the node stored. It then runs ahead of *calendar time*, which is the time that users see.
//! In a test it can follow a [`ManualTime`] instead.
//!
//! A task keeps a [`TimerWorkGuard`] while it does the work for which a timer has fired, so that a
//! test can wait for the work to end. A test can also pause the timers, which keeps them from
//! firing.

mod manual;

use std::sync::LazyLock;
use std::time::{Duration, Instant, UNIX_EPOCH};

pub use manual::{ManualTime, TimerWorkGuard};

/// The delay of a timer that is not meant to fire.
const NEVER: Duration = Duration::from_hours(365 * 24);

/// Milliseconds since 1970 that never go back while the process lives.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    started: Instant,
    /// The time of this clock at the instant `started`.
    started_ms: u64,
    /// How far this clock is ahead of calendar time.
    calendar_offset_ms: u64,
    manual: Option<&'static ManualTime>,
}

impl Clock {
    /// Reads the system's clock, once.
    pub fn start() -> Self {
        Self {
            started: Instant::now(),
            started_ms: system_ms(),
            calendar_offset_ms: 0,
            manual: None,
        }
    }

    /// Starts a clock that follows a test's time.
    pub fn manual(time: &'static ManualTime) -> Self {
        Self {
            started_ms: time.now_ms(),
            manual: Some(time),
            ..Self::start()
        }
    }

    pub fn is_manual(&self) -> bool {
        self.manual.is_some()
    }

    /// Moves this clock forward to `at_ms`. Does nothing if that time has already passed.
    pub fn advance_to(&mut self, at_ms: u64) {
        let step_ms = at_ms.saturating_sub(self.now_ms());
        self.started_ms += step_ms;
        self.calendar_offset_ms += step_ms;
    }

    /// How far [`Clock::advance_to`] has moved this clock ahead of the calendar.
    pub fn calendar_offset_ms(&self) -> u64 {
        self.calendar_offset_ms
    }

    /// Converts a time of this clock to calendar time, for display.
    pub fn to_calendar_ms(&self, at_ms: u64) -> u64 {
        at_ms.saturating_sub(self.calendar_offset_ms)
    }

    /// Converts a time of the system clock to one of this clock. A past time becomes the current
    /// time.
    pub fn system_to_clock_ms(&self, at_ms: u64) -> u64 {
        self.now_ms()
            .saturating_add(at_ms.saturating_sub(system_ms()))
    }

    /// The current time, in milliseconds since 1970.
    pub fn now_ms(&self) -> u64 {
        self.started_ms.saturating_add(self.uptime_ms())
    }

    /// Milliseconds since the start.
    pub fn uptime_ms(&self) -> u64 {
        match self.manual {
            None => millis(self.started.elapsed()),
            // The test's time is calendar time, which `advance_to` does not move.
            Some(time) => time.now_ms() - self.to_calendar_ms(self.started_ms),
        }
    }

    /// The time that has passed since `at_ms`.
    pub fn elapsed_since(&self, at_ms: u64) -> Duration {
        Duration::from_millis(self.now_ms().saturating_sub(at_ms))
    }

    /// Converts a time of this clock to an [`Instant`], which is never before the clock's start.
    ///
    /// A manual clock has no relation to real time, so the result is in the past if `at_ms` is due,
    /// and far in the future otherwise. The caller must then call this method again whenever it is
    /// woken, as connections do. Other tasks use [`Clock::sleep_until`].
    pub fn instant_at(&self, at_ms: u64) -> Instant {
        if let Some(time) = self.manual {
            return if time.should_fire(self.to_calendar_ms(at_ms)) {
                self.started
            } else {
                self.started + NEVER
            };
        }
        let since = Duration::from_millis(at_ms.saturating_sub(self.started_ms));
        self.started
            .checked_add(since)
            .unwrap_or_else(|| self.started + NEVER)
    }

    /// Waits until `duration` has passed on this clock.
    pub async fn sleep(&self, duration: Duration) -> TimerWorkGuard {
        match self.manual {
            None => tokio::time::sleep(duration).await,
            Some(time) => {
                time.sleep_until(time.now_ms().saturating_add(millis(duration)))
                    .await;
            }
        }
        self.begin_timer_work()
    }

    /// Waits until this clock reaches `at_ms`.
    pub async fn sleep_until(&self, at_ms: u64) -> TimerWorkGuard {
        match self.manual {
            None => tokio::time::sleep_until(self.instant_at(at_ms).into()).await,
            Some(time) => time.sleep_until(self.to_calendar_ms(at_ms)).await,
        }
        self.begin_timer_work()
    }

    /// Begins timed work that is already due. It waits only while a test has paused the timers.
    pub async fn begin_due_work(&self) -> TimerWorkGuard {
        if let Some(time) = self.manual {
            // Time 0 has always passed, so only paused timers delay this call.
            time.sleep_until(0).await;
        }
        self.begin_timer_work()
    }

    /// Begins timed work at once, even if a test has paused the timers.
    pub fn begin_timer_work(&self) -> TimerWorkGuard {
        TimerWorkGuard::begin(self.manual)
    }
}

/// Nanoseconds since the first call, for measuring durations.
pub fn monotonic_ns() -> u64 {
    static FIRST: LazyLock<Instant> = LazyLock::new(Instant::now);
    u64::try_from(FIRST.elapsed().as_nanos()).unwrap_or(u64::MAX)
}

/// The system clock in milliseconds since 1970. Unlike a [`Clock`], it can jump. Tokens and
/// certificates expire by this time.
pub fn system_ms() -> u64 {
    millis(UNIX_EPOCH.elapsed().unwrap_or_default())
}

/// The system clock in seconds since 1970. Point-in-time restores refer to this time.
pub fn system_seconds() -> u32 {
    (system_ms() / 1000).try_into().unwrap_or(0)
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instants_and_times_agree() {
        let clock = Clock::start();
        let now = clock.now_ms();
        assert_eq!(
            clock.instant_at(now + 500) - clock.instant_at(now),
            Duration::from_millis(500)
        );
        assert_eq!(clock.instant_at(0), clock.started);
        assert!(clock.instant_at(u64::MAX) > clock.started);
    }
}

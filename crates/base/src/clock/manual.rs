//! Time that a test controls (ADR 0049).
//!
//! Invariant: a call that advances the time or resumes the timers wakes every timer that can then
//! fire, before it returns.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::watch;

/// The time of one node in a test. It stands still until it is advanced.
#[derive(Debug)]
pub struct ManualTime {
    state: watch::Sender<State>,
    /// The number of existing [`TimerWorkGuard`]s.
    guard_count: AtomicUsize,
}

#[derive(Debug)]
struct State {
    now_ms: u64,
    /// Whether the timers are paused.
    is_paused: bool,
}

/// A guard for the work that a task does after a timer fires. A test can wait until all guards are
/// dropped. Keep the guard across the awaits of that work, and drop it before waiting for the next
/// timer or event.
#[derive(Debug)]
pub struct TimerWorkGuard(Option<&'static ManualTime>);

impl ManualTime {
    /// Creates a time that starts at `now_ms`. It is leaked, so that a [`super::Clock`] can refer
    /// to it and be `Copy`.
    pub fn starting_at(now_ms: u64) -> &'static Self {
        Box::leak(Box::new(Self {
            state: watch::Sender::new(State {
                now_ms,
                is_paused: false,
            }),
            guard_count: AtomicUsize::new(0),
        }))
    }

    /// Moves the time forward in one step.
    pub fn advance(&self, time: Duration) {
        self.state
            .send_modify(|state| state.now_ms += super::millis(time));
    }

    /// Pauses or resumes the timers. A paused timer does not fire, even if it is due.
    pub fn set_timers_paused(&self, is_paused: bool) {
        self.state.send_modify(|state| state.is_paused = is_paused);
    }

    /// Whether a [`TimerWorkGuard`] exists.
    pub fn has_timer_work(&self) -> bool {
        self.guard_count.load(Ordering::SeqCst) > 0
    }

    #[cold]
    pub(super) fn now_ms(&self) -> u64 {
        self.state.borrow().now_ms
    }

    #[cold]
    pub(super) fn should_fire(&self, due_ms: u64) -> bool {
        self.state.borrow().should_fire(due_ms)
    }

    pub(super) async fn sleep_until(&self, due_ms: u64) {
        let mut changes = self.state.subscribe();
        // The wait cannot fail, because `self` owns the sender.
        let _ = changes.wait_for(|state| state.should_fire(due_ms)).await;
    }
}

impl State {
    fn should_fire(&self, due_ms: u64) -> bool {
        !self.is_paused && due_ms <= self.now_ms
    }
}

impl TimerWorkGuard {
    pub(super) fn begin(time: Option<&'static ManualTime>) -> Self {
        if let Some(time) = time {
            time.guard_count.fetch_add(1, Ordering::SeqCst);
        }
        Self(time)
    }
}

impl Drop for TimerWorkGuard {
    fn drop(&mut self) {
        if let Some(time) = self.0 {
            time.guard_count.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

//! A mutex that measures how long it is held. It reads the clock twice for each hold.

use std::ops::{Deref, DerefMut};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::{Handle, RuntimeFlavor};

/// How long a Tokio worker waits for one holder before it passes its other tasks to another thread.
const WORKER_WAIT_MAX: Duration = Duration::from_millis(20);
/// How much longer it waits if the lock has changed hands meanwhile.
const QUEUE_WAIT_MAX: Duration = Duration::from_millis(200);

/// A measurement is packed into one `u64`: the duration in microseconds in this many low bits, and
/// the minute in which it ended above them. A later minute therefore compares greater.
const MICROSECOND_BITS: u32 = 36;
const MICROSECONDS_MAX: u64 = (1 << MICROSECOND_BITS) - 1;

pub(super) struct TimedMutex<T> {
    mutex: Mutex<T>,
    holds: Holds,
}

/// The measurements of the holds that have ended.
struct Holds {
    created: Instant,
    total_nanoseconds: AtomicU64,
    /// The longest holds that ended in the last even and the last odd minute.
    longest_by_minute: [AtomicU64; 2],
    /// The number of holds that have ended.
    finished: AtomicU64,
}

pub(super) struct TimedGuard<'a, T> {
    /// Dropped first, so that the hold time is recorded under the lock.
    timer: HoldTimer<'a>,
    guard: MutexGuard<'a, T>,
}

/// A guard that, if `should_yield` is set, lets a waiting thread take the lock when it is dropped.
/// An ordinary unlock only wakes that thread, so a holder that locks again at once would always
/// win.
pub(super) struct YieldingGuard<'a, T> {
    guard: TimedGuard<'a, T>,
    pub(super) should_yield: bool,
}

/// Measures one period of holding the lock, and records it when dropped.
struct HoldTimer<'a> {
    holds: &'a Holds,
    locked_at: Instant,
}

impl<T> TimedMutex<T> {
    pub(super) fn new(value: T) -> Self {
        Self {
            mutex: Mutex::new(value),
            holds: Holds {
                created: Instant::now(),
                total_nanoseconds: AtomicU64::new(0),
                longest_by_minute: Default::default(),
                finished: AtomicU64::new(0),
            },
        }
    }

    pub(super) fn lock(&self) -> TimedGuard<'_, T> {
        let guard = self.mutex.try_lock().unwrap_or_else(|| self.wait());
        let timer = HoldTimer {
            holds: &self.holds,
            locked_at: Instant::now(),
        };
        TimedGuard { timer, guard }
    }

    /// Waits for the lock. During one long hold, such as an export, a few clients of this virtual
    /// host could otherwise block all workers, and with them the other virtual hosts.
    #[cold]
    fn wait(&self) -> MutexGuard<'_, T> {
        let finished = &self.holds.finished;
        let finished_before = finished.load(Relaxed);
        if let Some(guard) = self.mutex.try_lock_for(WORKER_WAIT_MAX) {
            return guard;
        }
        let has_workers = Handle::try_current()
            .is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
        if !has_workers {
            return self.mutex.lock();
        }
        // If the lock is changing hands, more threads would only make its queue longer. But the
        // next hold can be the long one.
        if finished.load(Relaxed) != finished_before
            && let Some(guard) = self.mutex.try_lock_for(QUEUE_WAIT_MAX)
        {
            return guard;
        }
        tokio::task::block_in_place(|| self.mutex.lock())
    }

    /// The sum of all holds that have ended.
    pub(super) fn total_lock_time(&self) -> Duration {
        Duration::from_nanos(self.holds.total_nanoseconds.load(Relaxed))
    }

    /// The longest hold that ended in this minute or the one before.
    pub(super) fn longest_lock_time(&self) -> Duration {
        let minute = self.holds.minute(Instant::now());
        let longest = self
            .holds
            .longest_by_minute
            .iter()
            .map(|measurement| measurement.load(Relaxed))
            .filter(|measurement| (measurement >> MICROSECOND_BITS) + 1 >= minute)
            .map(|measurement| measurement & MICROSECONDS_MAX)
            .max();
        Duration::from_micros(longest.unwrap_or(0))
    }
}

impl<'a, T> TimedGuard<'a, T> {
    pub(super) fn into_yielding(self) -> YieldingGuard<'a, T> {
        YieldingGuard {
            guard: self,
            should_yield: false,
        }
    }

    /// Unlocks, and gives the lock to a waiting thread.
    pub(super) fn unlock_fair(self) {
        drop(self.timer);
        MutexGuard::unlock_fair(self.guard);
    }

    /// Gives the lock to a waiting thread, and takes it again.
    pub(super) fn yield_and_relock(&mut self) {
        self.timer.record();
        MutexGuard::bump(&mut self.guard);
        self.timer.locked_at = Instant::now();
    }
}

impl Holds {
    fn minute(&self, at: Instant) -> u64 {
        at.duration_since(self.created).as_secs() / 60
    }
}

impl HoldTimer<'_> {
    fn record(&self) {
        let now = Instant::now();
        let held = now.duration_since(self.locked_at);
        let nanoseconds = u64::try_from(held.as_nanos()).unwrap_or(u64::MAX);
        let microseconds = (nanoseconds / 1000).min(MICROSECONDS_MAX);
        let minute = self.holds.minute(now);
        let [even, odd] = &self.holds.longest_by_minute;
        let slot = if minute.is_multiple_of(2) { even } else { odd };
        let measurement = minute << MICROSECOND_BITS | microseconds;
        // The mutex is still held, so no other thread can store in between.
        let finished = &self.holds.finished;
        finished.store(finished.load(Relaxed) + 1, Relaxed);
        let total = &self.holds.total_nanoseconds;
        total.store(total.load(Relaxed).saturating_add(nanoseconds), Relaxed);
        if measurement > slot.load(Relaxed) {
            slot.store(measurement, Relaxed);
        }
    }
}

impl Drop for HoldTimer<'_> {
    fn drop(&mut self) {
        self.record();
    }
}

impl<T> Deref for TimedGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.guard
    }
}

impl<T> DerefMut for TimedGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.guard
    }
}

impl<T> Drop for YieldingGuard<'_, T> {
    fn drop(&mut self) {
        if self.should_yield {
            self.guard.yield_and_relock();
        }
    }
}

impl<T> Deref for YieldingGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.guard
    }
}

impl<T> DerefMut for YieldingGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.guard
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    use super::*;

    #[test]
    fn other_tasks_run_while_the_only_worker_waits_for_a_long_hold() {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .build()
            .unwrap();
        let mutex = Arc::new(TimedMutex::new(()));
        let shared = Arc::clone(&mutex);
        let _guard = mutex.lock();
        let (sender, receiver) = mpsc::channel();
        runtime.spawn(async move {
            tokio::spawn(async move { sender.send(()) });
            drop(shared.lock());
        });
        assert_eq!(receiver.recv_timeout(Duration::from_mins(1)), Ok(()));
    }
}

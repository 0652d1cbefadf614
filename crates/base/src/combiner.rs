//! Flat combining: one thread at a time does a piece of work, and no other thread waits for it.
//!
//! Invariant: work requested with [`Combiner::run_or_delegate`] is done after the call, either by
//! the caller or by the thread that is already working, which checks again before it leaves.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Lets one thread at a time do a piece of work that others ask for too.
#[derive(Debug, Default)]
pub struct Combiner {
    /// The number of requests since the working thread entered, including its own. It is 0 while no
    /// thread is working.
    requests: AtomicUsize,
}

impl Combiner {
    /// Ensures that `work` runs after this call began, on this thread or on the one that is already
    /// working.
    ///
    /// If requests keep arriving, the working thread stops after a few rounds and calls `hand_off`,
    /// which must arrange for another call of this method.
    pub fn run_or_delegate(&self, mut work: impl FnMut(), hand_off: impl FnOnce()) {
        if self.requests.fetch_add(1, Ordering::AcqRel) != 0 {
            return;
        }

        let mut requests_seen = 1;
        for _ in 0..ROUNDS_MAX {
            work();
            // Leave only if no request has arrived since the work began.
            let released = self.requests.compare_exchange(
                requests_seen,
                0,
                Ordering::AcqRel,
                Ordering::Acquire,
            );
            match released {
                Ok(_) => return,
                Err(current) => requests_seen = current,
            }
        }

        // Some requests are still pending. The counter is reset first, so that the call which
        // `hand_off` arranges can enter and serve them.
        self.requests.store(0, Ordering::Release);
        hand_off();
    }
}

/// How often one thread repeats the work before it hands off.
const ROUNDS_MAX: u32 = 4;

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;

    #[test]
    fn no_request_is_lost_and_work_never_overlaps() {
        let combiner = Combiner::default();
        let requested = AtomicU64::new(0);
        let done = AtomicU64::new(0);
        let inside = AtomicU64::new(0);
        let handoffs = AtomicU64::new(0);
        let work = || {
            assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0);
            done.store(requested.load(Ordering::SeqCst), Ordering::SeqCst);
            inside.fetch_sub(1, Ordering::SeqCst);
        };
        let hand_off = || {
            handoffs.fetch_add(1, Ordering::SeqCst);
        };
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..20_000 {
                        requested.fetch_add(1, Ordering::SeqCst);
                        combiner.run_or_delegate(work, hand_off);
                    }
                });
            }
        });
        if handoffs.load(Ordering::SeqCst) > 0 {
            combiner.run_or_delegate(work, hand_off);
        }
        assert_eq!(done.load(Ordering::SeqCst), 80_000);
    }
}

//! The queue of connections whose committed output the release threads have yet to write.
//!
//! Invariant: at most one thread works for each shard. A flush can wait for its shard's lock, so a
//! busy shard would otherwise occupy all threads.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use menzil_model::ShardId;
use parking_lot::{Condvar, Mutex, MutexGuard};

pub(super) struct ReleaseQueue<T> {
    state: Mutex<State<T>>,
    has_work: Condvar,
}

struct State<T> {
    /// A connection is listed at most once, because it waits for no other commit before its flush.
    waiting: BTreeMap<ShardId, Vec<T>>,
    /// The shards in `waiting` that are not in `running`, oldest first.
    ready: VecDeque<ShardId>,
    running: BTreeSet<ShardId>,
    is_closed: bool,
}

impl<T> ReleaseQueue<T> {
    pub(super) fn new() -> Self {
        Self {
            state: Mutex::new(State {
                waiting: BTreeMap::new(),
                ready: VecDeque::new(),
                running: BTreeSet::new(),
                is_closed: false,
            }),
            has_work: Condvar::new(),
        }
    }

    pub(super) fn push(&self, shard: ShardId, mut items: Vec<T>) {
        let mut state = self.state.lock();
        if let Some(waiting) = state.waiting.get_mut(&shard) {
            return waiting.append(&mut items);
        }
        state.waiting.insert(shard, items);
        if !state.running.contains(&shard) {
            state.ready.push_back(shard);
            drop(state);
            self.has_work.notify_one();
        }
    }

    /// Ends the threads once the queue is empty.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.has_work.notify_all();
    }

    /// Passes the items of one shard at a time to `release`, until the queue is closed.
    pub(super) fn run(&self, release: impl Fn(Vec<T>)) {
        let mut state = self.state.lock();
        while !state.is_closed || !state.ready.is_empty() {
            let Some(shard) = state.ready.pop_front() else {
                self.has_work.wait(&mut state);
                continue;
            };
            let items = state.waiting.remove(&shard).unwrap_or_default();
            state.running.insert(shard);
            MutexGuard::unlocked(&mut state, || release(items));
            state.running.remove(&shard);
            if state.waiting.contains_key(&shard) {
                state.ready.push_back(shard);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_busy_shard_occupies_only_one_thread() {
        let queue = ReleaseQueue::new();
        let shard_lock = Mutex::new(());
        let (sender, receiver) = mpsc::channel();
        let release = |items| {
            sender.send(items).unwrap();
            drop(shard_lock.lock());
        };
        let next = || {
            receiver
                .recv_timeout(Duration::from_mins(1))
                .unwrap_or_default()
        };
        let while_busy = std::thread::scope(|scope| {
            let _guard = shard_lock.lock();
            for _ in 0..2 {
                scope.spawn(|| queue.run(release));
            }
            queue.push(ShardId(1), vec![1]);
            let first = next();
            queue.push(ShardId(1), vec![2]);
            queue.push(ShardId(1), vec![3]);
            queue.push(ShardId(2), vec![4]);
            queue.close();
            [first, next()]
        });
        assert_eq!(while_busy, [[1], [4]]);
        assert_eq!(next(), [2, 3]);
    }
}

//! The messages of one direction of a bridge that wait for the rate limit or for their destination.

use std::collections::VecDeque;

use menzil_node::driver::Node;
use tokio::time::Instant;

use crate::memory::{MemoryShare, Pool};
use crate::pace::Throttle;

/// The estimated memory that a queued message uses in addition to its own size.
const OVERHEAD_BYTES: u64 = 256;

pub(super) struct RateLimitedQueue<'a, T> {
    node: &'a Node,
    /// The items, oldest first, each with the number of bytes that was counted for it.
    items: VecDeque<(T, u64)>,
    memory: MemoryShare,
    /// This changes only with the items, so that other links cannot change it between two tests.
    has_capacity: bool,
    /// The same for memory beyond the limit of one bridge.
    has_reserve: bool,
    throttle: Throttle,
}

impl<'a, T> RateLimitedQueue<'a, T> {
    pub(super) fn new(node: &'a Node, rate_limit: Option<u32>) -> Self {
        Self {
            node,
            items: VecDeque::new(),
            memory: MemoryShare::new(Pool::Bridge),
            has_capacity: true,
            has_reserve: false,
            throttle: Throttle::new(rate_limit),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.items.len()
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.has_capacity
    }

    pub(super) fn has_reserve(&self) -> bool {
        self.has_reserve
    }

    fn set_bytes(&mut self, bytes: u64) {
        self.memory.set_bytes(bytes);
        self.has_capacity = self.memory.has_capacity(self.node);
        self.has_reserve = !self.has_capacity
            && self.memory.has_room_in_pool(self.node)
            && !self.node.alarms.is_memory_near_limit();
    }

    pub(super) fn push(&mut self, item: T, bytes: u64) {
        self.set_bytes(self.memory.bytes() + bytes + OVERHEAD_BYTES);
        self.items.push_back((item, bytes + OVERHEAD_BYTES));
    }

    /// Returns when the rate limit allows the next message, or `None` if it allows one now.
    pub(super) fn throttled_until(&self) -> Option<Instant> {
        self.throttle.throttled_until()
    }

    pub(super) fn oldest(&self) -> Option<&T> {
        self.items.front().map(|(item, _)| item)
    }

    /// Removes the oldest item, which counts against the rate limit if it `is_message`.
    pub(super) fn pop(&mut self, is_message: impl FnOnce(&T) -> bool) -> Option<T> {
        let (item, bytes) = self.items.pop_front()?;
        self.set_bytes(self.memory.bytes() - bytes);
        self.throttle.record_sent(is_message(&item).into());
        Some(item)
    }

    /// Removes the rate limit when the bridge stops, because waiting messages of QoS 0 are stored
    /// nowhere else.
    pub(super) fn remove_rate_limit(&mut self) {
        self.throttle = Throttle::new(None);
    }
}

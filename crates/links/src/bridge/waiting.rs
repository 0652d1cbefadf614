//! The messages of one direction of a bridge that wait for the rate limit or for their destination.

use std::collections::VecDeque;

use tokio::time::Instant;

use crate::pace::Throttle;

/// No more messages are taken from the source while this many bytes are waiting.
const BYTES_MAX: u64 = 16 << 20;
/// The estimated memory that a queued message uses in addition to its own size.
const OVERHEAD_BYTES: u64 = 256;

pub(super) struct RateLimitedQueue<T> {
    /// The items, oldest first, each with the number of bytes that was counted for it.
    items: VecDeque<(T, u64)>,
    bytes: u64,
    throttle: Throttle,
}

impl<T> RateLimitedQueue<T> {
    pub(super) fn new(rate_limit: Option<u32>) -> Self {
        Self {
            items: VecDeque::new(),
            bytes: 0,
            throttle: Throttle::new(rate_limit),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.items.len()
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.bytes < BYTES_MAX
    }

    pub(super) fn push(&mut self, item: T, bytes: u64) {
        self.bytes += bytes + OVERHEAD_BYTES;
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
        self.bytes -= bytes;
        self.throttle.record_sent(is_message(&item).into());
        Some(item)
    }

    /// Removes the rate limit when the bridge stops, because waiting messages of QoS 0 are stored
    /// nowhere else.
    pub(super) fn remove_rate_limit(&mut self) {
        self.throttle = Throttle::new(None);
    }
}

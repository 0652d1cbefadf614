//! A pool that reuses the allocations of small messages. A transient message that awaits its
//! acknowledgement is so short-lived that allocating and freeing it would cost more than all other
//! work on it.

use std::sync::Arc;

use menzil_model::Message;

use crate::api::{Body, PublishRef};

/// The maximum pool size for short messages, which fit in one allocation. This covers the
/// unacknowledged deliveries and a fluctuating backlog, and takes 2 MiB.
const SHORT_MESSAGES_MAX: usize = 10_000;

/// Messages that need more than one allocation are pooled only while the pool holds fewer messages
/// than this, which covers a few consumers with a typical prefetch count.
const LONG_MESSAGES_MAX: usize = 1024;

/// Messages above this size are not pooled, because copying dominates their cost. The pooled
/// messages that `LONG_MESSAGES_MAX` limits thus take at most 1.5 MiB.
const LONG_BYTES_MAX: u64 = 1300;

/// Message allocations that are available for reuse.
#[derive(Debug, Default)]
pub(crate) struct MessagePool {
    messages: Vec<Arc<Message>>,
}

impl MessagePool {
    /// Adds the message of a removed queue entry to the pool. Other references to it may still
    /// exist.
    #[inline]
    pub(crate) fn recycle(&mut self, message: Option<Arc<Message>>) {
        let Some(message) = message else { return };
        let fits_in_pool = if message.is_one_piece() {
            self.messages.len() < SHORT_MESSAGES_MAX
        } else {
            self.messages.len() < LONG_MESSAGES_MAX
                && message.chunks().is_empty()
                && message.total_bytes() <= LONG_BYTES_MAX
        };
        if fits_in_pool {
            self.messages.push(message);
        }
    }

    /// Builds the message for a publish, reusing an allocation if possible.
    #[inline]
    pub(crate) fn build_message(&mut self, publish: &PublishRef<'_>) -> Arc<Message> {
        match publish.body {
            Body::Whole(body) => {
                let spare = self.messages.pop();
                Message::copied_into(
                    spare,
                    publish.exchange,
                    publish.routing_key,
                    publish.properties,
                    body,
                )
            }
            Body::Parts(_) => {
                let inline_bytes_max = usize::MAX;
                Arc::new(publish.message(inline_bytes_max))
            }
        }
    }

    /// Builds a message that only MQTT sessions hold, reusing an allocation if possible.
    #[inline]
    pub(crate) fn build_mqtt_message(&mut self, notes: &[u8], body: &[u8]) -> Arc<Message> {
        Message::noted_into(self.messages.pop(), notes, body)
    }

    /// Removes and returns at most `count` pooled messages.
    pub(crate) fn take_pooled_messages(&mut self, count: usize) -> Vec<Arc<Message>> {
        let remaining = self.messages.len().saturating_sub(count);
        self.messages.split_off(remaining)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publish_with_body(body: &[u8]) -> PublishRef<'_> {
        PublishRef {
            exchange: b"x",
            routing_key: b"key",
            properties: b"\0\0",
            body: Body::Whole(body),
            mandatory: false,
        }
    }

    #[test]
    fn reuses_an_allocation_only_when_unshared() {
        let mut pool = MessagePool::default();
        let first = pool.build_message(&publish_with_body(b"one"));
        let at = Arc::as_ptr(&first);
        pool.recycle(Some(Arc::clone(&first)));
        let second = pool.build_message(&publish_with_body(b"two"));
        assert_eq!(first.inline_body(), b"one", "it is held here still");
        pool.recycle(Some(first));
        let third = pool.build_message(&publish_with_body(b"three"));
        assert_eq!(
            (Arc::as_ptr(&third), third.inline_body()),
            (at, &b"three"[..])
        );
        assert_eq!(second.inline_body(), b"two");
    }

    #[test]
    fn pool_size_is_limited() {
        let mut pool = MessagePool::default();
        let long = |length| Some(Arc::new(publish_with_body(&vec![7; length]).message(9999)));
        for _ in 0..2 * LONG_MESSAGES_MAX {
            pool.recycle(long(5000));
            pool.recycle(long(1000));
        }
        assert_eq!(pool.messages.len(), LONG_MESSAGES_MAX);
        for _ in 0..2 * SHORT_MESSAGES_MAX {
            pool.recycle(long(1));
        }
        assert_eq!(pool.messages.len(), SHORT_MESSAGES_MAX);
        assert_eq!(pool.take_pooled_messages(7).len(), 7);
        drop(pool.build_message(&publish_with_body(b"x")));
        assert_eq!(
            pool.take_pooled_messages(usize::MAX).len(),
            SHORT_MESSAGES_MAX - 8
        );
    }
}

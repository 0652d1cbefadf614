//! A consumer's limits, and the destination of its dead letters.

use std::time::Duration;

use bytes::Bytes;

use crate::{Queue, ShortString, Table};

/// The queue and the limits of a [`Consumer`](crate::Consumer).
///
/// ```
/// use menzil_client::{ConsumerOptions, DeadLetter, Queue};
///
/// let mut options = ConsumerOptions::new("orders");
/// options.concurrency = 4;
/// let failed = Queue::new("orders.failed").with_argument("x-queue-type", "quorum");
/// options.dead_letter = DeadLetter::Queue(failed);
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ConsumerOptions {
    /// The queue.
    pub queue: ShortString,
    /// How many handlers may run at once. The default is 16, and zero counts as 1. With 1, handlers
    /// start in queue order.
    pub concurrency: u16,
    /// How many unacknowledged messages the broker may send. The default is 256, and a value below
    /// `concurrency` is raised to it.
    ///
    /// Messages that wait for a retry count toward this limit. If `prefetch` and `concurrency` are
    /// both 1, no message overtakes one that is retried.
    pub prefetch: u16,
    /// The number of failures after which a message is dead-lettered. The default is 5.
    ///
    /// The count starts again when the broker redelivers the message. `x-delivery-count` is not
    /// added, because a lost connection raises it even for messages that no handler has seen. To
    /// stop a message that crashes the process, set a delivery limit and a dead-letter exchange on
    /// the queue.
    pub attempts_max: u32,
    /// The delay before the first retry, which doubles with every retry. The default is 1 s.
    pub retry_delay_min: Duration,
    /// The longest delay before a retry. The default is 60 s.
    ///
    /// If the retries of a message outlast the broker's acknowledgement timeout, the broker takes
    /// the message back and delivers it again.
    pub retry_delay_max: Duration,
    /// Where failed messages go. The default is the durable queue `QUEUE.dead`.
    pub dead_letter: DeadLetter,
    /// Arguments of `basic.consume`, such as `x-priority`.
    pub arguments: Table,
}

/// What a [`Consumer`](crate::Consumer) does with a message that has failed for the last time.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum DeadLetter {
    /// Declares this queue and publishes a copy to it, on a second connection. The original is
    /// acknowledged only after the copy is confirmed; until then, publishing is retried. The user
    /// needs permission to configure the queue and to write to the default exchange.
    ///
    /// The copy has the same body and properties, with these changes:
    ///
    /// | Header | Value |
    /// |---|---|
    /// | `x-consumer-error` | The last error, up to 1,024 bytes |
    /// | `x-consumer-attempts` | How often the handler was called |
    /// | `x-death` | The origin, as a broker records a rejection. `expiration` moves here, so that the copy does not expire |
    /// | `x-original-user-id` | Replaces `user_id`, which the broker accepts only from that user |
    /// | `x-original-cc` | Replaces `CC`, which would route further copies. `BCC` is removed |
    ///
    /// If the copy is refused with these headers, as when they exceed the frame size, it is
    /// published without them.
    Queue(Queue),
    /// Rejects the message, so that the broker sends it to the queue's dead-letter exchange. If
    /// the queue has none, the broker discards the message.
    Reject,
}

impl ConsumerOptions {
    /// Creates the default options for a queue.
    pub fn new(queue: impl Into<ShortString>) -> Self {
        let queue = queue.into();
        let dead_letter_queue = Bytes::from([queue.as_bytes(), b".dead"].concat());
        Self {
            queue,
            concurrency: 16,
            prefetch: 256,
            attempts_max: 5,
            retry_delay_min: Duration::from_secs(1),
            retry_delay_max: Duration::from_mins(1),
            dead_letter: DeadLetter::Queue(Queue::new(dead_letter_queue)),
            arguments: Table::new(),
        }
    }

    /// Returns the delay after a failed attempt. The first attempt has the number 1.
    pub(super) fn retry_delay(&self, attempt: u32) -> Duration {
        let factor = 2_u32.saturating_pow(attempt.saturating_sub(1));
        self.retry_delay_min
            .saturating_mul(factor)
            .min(self.retry_delay_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_its_maximum() {
        let options = ConsumerOptions::new("q");
        let delays = [1, 2, 3, 7, u32::MAX].map(|attempt| options.retry_delay(attempt).as_secs());
        assert_eq!(delays, [1, 2, 4, 60, 60]);
    }
}

//! Events, and their delivery to readers. A slow reader misses events instead of delaying the
//! client.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::mpsc;

use crate::{Error, ShortString};

/// The maximum number of events that are queued for one reader.
const EVENTS_MAX: usize = 65_536;

/// Something that happened to a connection or a message.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// A connection is open, and the topology is declared.
    #[non_exhaustive]
    Connected {
        /// The broker, as `HOST:PORT`.
        address: String,
    },
    /// An attempt to connect failed.
    #[non_exhaustive]
    ConnectFailed {
        /// The reply code and the cause.
        error: Error,
    },
    /// The connection was lost.
    #[non_exhaustive]
    ConnectionLost {
        /// The reply code and the cause.
        error: Error,
        /// The number of published messages that were unconfirmed, or of deliveries that can no
        /// longer be acknowledged.
        unknown: usize,
    },
    /// The broker closed the channel, or cancelled its consumer.
    #[non_exhaustive]
    ChannelLost {
        /// The reply code and the cause.
        error: Error,
        /// The number of published messages that were unconfirmed, or of deliveries that can no
        /// longer be acknowledged.
        unknown: usize,
    },
    /// A message was sent again, after a loss or a nack.
    #[non_exhaustive]
    Republished {
        /// The message's ID, which is unchanged.
        message_id: Option<ShortString>,
        /// Its sequence number in the previous attempt.
        old_sequence: u64,
        /// The message's sequence number in this attempt. The numbers start at 1 on each channel.
        new_sequence: u64,
    },
    /// A mandatory message reached no queue.
    #[non_exhaustive]
    Returned {
        /// The message's ID.
        message_id: Option<ShortString>,
        /// The broker's reply code, normally 312.
        reply_code: u16,
    },
    /// The broker has a resource alarm. Nothing is published until it ends.
    #[non_exhaustive]
    Blocked {
        /// The broker's reason.
        reason: String,
    },
    /// The alarm has ended.
    Unblocked,
    /// A consumer's handler failed, and will be called again.
    #[non_exhaustive]
    RetryScheduled {
        /// The message's ID.
        message_id: Option<ShortString>,
        /// How often the handler has been called.
        attempts: u32,
        /// The time until the next call.
        delay: Duration,
        /// The handler's error.
        reason: String,
    },
    /// A consumer has dead-lettered a message.
    #[non_exhaustive]
    DeadLettered {
        /// The message's ID.
        message_id: Option<ShortString>,
        /// How often the handler was called.
        attempts: u32,
        /// The handler's last error.
        reason: String,
    },
    /// The dead-letter queue did not take a message. The message stays unacknowledged, and the
    /// consumer tries again.
    #[non_exhaustive]
    DeadLetterFailed {
        /// The message's ID.
        message_id: Option<ShortString>,
        /// Why publishing failed.
        reason: String,
    },
    /// The reader fell 65,536 events behind, and missed some.
    #[non_exhaustive]
    Missed {
        /// The number of missed events.
        count: u64,
    },
}

/// A stream of events, which ends when its client has stopped.
#[derive(Debug)]
pub struct Events {
    receiver: mpsc::Receiver<Event>,
    missed: Arc<AtomicU64>,
}

impl Events {
    /// Waits for the next event. Returns `None` when the client has stopped.
    pub async fn recv(&mut self) -> Option<Event> {
        futures_util::StreamExt::next(self).await
    }
}

impl futures_util::Stream for Events {
    type Item = Event;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Event>> {
        // The missed events came after the queued ones, so they are reported once the queue is
        // empty.
        if self.receiver.is_empty() {
            let count = self.missed.swap(0, Ordering::Relaxed);
            if count > 0 {
                return Poll::Ready(Some(Event::Missed { count }));
            }
        }
        self.receiver.poll_recv(context)
    }
}

/// The readers of one client's events.
#[derive(Default)]
pub(crate) struct Subscribers {
    /// The channel of each reader, and the number of events that the reader has missed.
    readers: Vec<(mpsc::Sender<Event>, Arc<AtomicU64>)>,
    is_closed: bool,
}

impl Subscribers {
    pub(crate) fn subscribe(&mut self) -> Events {
        let (sender, receiver) = mpsc::channel(EVENTS_MAX);
        let missed = Arc::default();
        self.readers.retain(|(sender, _)| !sender.is_closed());
        if !self.is_closed {
            self.readers.push((sender, Arc::clone(&missed)));
        }
        Events { receiver, missed }
    }

    /// Sends an event to every reader. `event` is called only if there is a reader.
    pub(crate) fn emit(&self, event: impl Fn() -> Event) {
        for (sender, missed) in &self.readers {
            // A reader that has missed events gets no more until it has received `Event::Missed`,
            // which resets the count. The check and the increment are one atomic step: otherwise
            // the count could rise again just after the reader took it, and nothing would wake the
            // reader.
            let is_behind = missed
                .try_update(Ordering::Relaxed, Ordering::Relaxed, |count| {
                    (count > 0).then_some(count + 1)
                })
                .is_ok();
            if is_behind {
                continue;
            }
            if sender.try_send(event()).is_err() {
                missed.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Ends all streams.
    pub(crate) fn close(&mut self) {
        self.readers.clear();
        self.is_closed = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_slow_reader_is_told_how_many_events_it_missed() {
        let mut subscribers = Subscribers::default();
        let mut events = subscribers.subscribe();
        (0..EVENTS_MAX + 3).for_each(|_| subscribers.emit(|| Event::Unblocked));
        subscribers.close();
        for _ in 0..EVENTS_MAX {
            assert_eq!(events.recv().await, Some(Event::Unblocked));
        }
        assert_eq!(events.recv().await, Some(Event::Missed { count: 3 }));
        assert_eq!(events.recv().await, None);
    }
}

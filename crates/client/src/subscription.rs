//! The subscription's interface. A task in `driver` owns the connection, and `flow` decides how
//! many messages the broker may send.

mod delivery;
mod driver;
mod flow;
mod stream;

use std::sync::Arc;

pub use self::delivery::{Acknowledger, Delivery};
use self::driver::{Phase, Shared};
use crate::connector::{Connector, IfUnreachable};
use crate::{ConnectOptions, Error, Event, Events, ShortString, Table};

/// Receives the messages of one queue, and leaves acknowledgement to the application.
///
/// A background task sends heartbeats, however slow the application is. After a lost connection, a
/// closed channel or a cancellation by the broker, it declares the topology and subscribes again.
/// The broker then redelivers what was not acknowledged, so delivery is at least once. A
/// cancellation replaces the connection, which deletes its exclusive queues.
///
/// Dropping the subscription closes it in the background.
///
/// ```no_run
/// use menzil_client::{ConnectOptions, Subscription, SubscriptionOptions};
///
/// # async fn example() -> Result<(), menzil_client::Error> {
/// let broker = ConnectOptions::new("amqp://localhost")?;
/// let mut options = SubscriptionOptions::new("orders");
/// options.limit = Some(10);
/// let subscription = Subscription::connect(broker, options).await?;
/// while let Some(delivery) = subscription.recv().await? {
///     println!("{:?}", delivery.message.body);
///     if let Err(error) = delivery.ack() {
///         eprintln!("{error}");
///     }
/// }
/// subscription.close().await
/// # }
/// ```
pub struct Subscription {
    shared: Arc<Shared>,
}

/// The queue and the limits of a [`Subscription`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SubscriptionOptions {
    /// The queue.
    pub queue: ShortString,
    /// How many unacknowledged messages the broker may send, which bounds memory. The default is
    /// 256, and zero counts as 1.
    pub prefetch: u16,
    /// The number of deliveries after which the subscription ends, including redeliveries. By
    /// default there is no limit.
    ///
    /// The broker sends no more messages than the limit, so later messages are not marked as
    /// redelivered. To stop exactly, the subscription starts a second AMQP consumer for the last
    /// messages. Do not use a limit with a stream, in which each consumer has its own offset.
    pub limit: Option<u64>,
    /// Arguments of `basic.consume`, such as `x-priority`.
    pub arguments: Table,
    /// Enables support for streams. The subscription then detects a stream, and resumes at its last
    /// offset after a reconnection. It calls this function with a description whenever messages may
    /// have been skipped. The function runs under the subscription's lock, so it must not use the
    /// subscription.
    #[doc(hidden)]
    pub on_stream_gap: Option<fn(&dyn std::fmt::Display)>,
}

impl SubscriptionOptions {
    /// Creates the default options for a queue.
    pub fn new(queue: impl Into<ShortString>) -> Self {
        Self {
            queue: queue.into(),
            prefetch: 256,
            limit: None,
            arguments: Table::new(),
            on_stream_gap: None,
        }
    }
}

impl Subscription {
    /// Connects, declares the topology and subscribes. It fails if no broker is reachable, the
    /// login is refused or the queue is missing.
    pub async fn connect(
        broker: ConnectOptions,
        options: SubscriptionOptions,
    ) -> Result<Self, Error> {
        let subscription = Self::spawn(Connector::new(broker, IfUnreachable::Fail), options);
        subscription.connected().await?;
        Ok(subscription)
    }

    /// Returns at once, and subscribes when a broker is reachable.
    ///
    /// If the first connection is refused, for example because the queue is missing, the
    /// subscription stops, and [`recv`](Self::recv) returns the reason.
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    pub fn start(broker: ConnectOptions, options: SubscriptionOptions) -> Self {
        Self::spawn(Connector::new(broker, IfUnreachable::Retry), options)
    }

    pub(crate) fn spawn(connector: Connector, options: SubscriptionOptions) -> Self {
        let shared = driver::spawn(connector, options);
        Self { shared }
    }

    /// Waits until the subscription is active, or fails with the reason why it has stopped.
    pub async fn connected(&self) -> Result<(), Error> {
        let check = |state: &mut driver::State| match state.phase {
            Phase::Connecting => None,
            Phase::Connected => Some(Ok(())),
            Phase::Stopped => Some(Err(state.stop_reason())),
        };
        self.shared.wait_until(check).await
    }

    /// Waits for the next message, also across reconnects. It is cancel safe.
    ///
    /// `None` means that the [`limit`](SubscriptionOptions::limit) is reached or the subscription
    /// is closed. An error means that the first connection was refused.
    pub async fn recv(&self) -> Result<Option<Delivery>, Error> {
        // The outer `None` means "keep waiting", and `Some` holds the result of this call.
        let check = |state: &mut driver::State| {
            if let Some(delivery) = state.take_delivery(&self.shared) {
                return Some(Ok(Some(delivery)));
            }
            let has_ended = state.remaining_deliveries == Some(0) || state.phase == Phase::Stopped;
            if !has_ended {
                return None;
            }
            match &state.failure {
                Some(error) => Some(Err(error.clone())),
                None => Some(Ok(None)),
            }
        };
        self.shared.wait_until(check).await
    }

    /// The next message, if it has already arrived.
    pub fn try_recv(&self) -> Option<Delivery> {
        self.shared.state.lock().take_delivery(&self.shared)
    }

    /// Whether the subscription reads a stream. This is detected only if `on_stream_gap` is set.
    #[doc(hidden)]
    pub fn is_stream(&self) -> bool {
        let state = self.shared.state.lock();
        state
            .stream_position
            .as_ref()
            .is_some_and(|position| position.is_stream)
    }

    /// Whether `on_stream_gap` has been called.
    #[doc(hidden)]
    pub fn has_stream_gap(&self) -> bool {
        let state = self.shared.state.lock();
        state
            .stream_position
            .as_ref()
            .is_some_and(|position| position.has_gap)
    }

    /// Returns a stream of the events that occur after this call.
    pub fn events(&self) -> Events {
        self.shared.state.lock().events.subscribe()
    }

    pub(crate) fn emit(&self, event: impl Fn() -> Event) {
        self.shared.state.lock().events.emit(event);
    }

    /// Sends the remaining acknowledgements and disconnects. Unacknowledged messages return to the
    /// queue with `basic.recover`, which Menzil does not count toward a delivery limit.
    ///
    /// `Ok` means that the broker has read the most recent acknowledgement, and all earlier ones on
    /// the same channel. After an error, acknowledged messages may be delivered again. This method
    /// waits at most 5 s for the broker.
    pub async fn close(&self) -> Result<(), Error> {
        self.shared.close_requested.notify_one();
        let check = |state: &mut driver::State| {
            (state.phase == Phase::Stopped).then(|| state.close_result())
        };
        self.shared.wait_until(check).await
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.shared.close_requested.notify_one();
    }
}

impl std::fmt::Debug for Subscription {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subscription").finish_non_exhaustive()
    }
}

//! The publisher's interface. `window` holds the messages, and a task in `driver` sends them.
//!
//! A message is *open* until it has an *outcome*, which is a confirm or a failure. The *window* is
//! the set of open messages, and is limited in count and size.

mod driver;
mod entry;
mod outcome;
mod snapshot;
mod window;

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use self::driver::{Phase, Shared};
use self::entry::Entry;
pub use self::outcome::{Confirmation, Confirmed, Failure, PublishError};
pub use self::snapshot::{CloseError, Counts, MessageState, OpenMessage, Snapshot};
use crate::connector::{Connector, IfUnreachable};
use crate::{ConnectOptions, Error, Events, Message};

/// Publishes on one connection with confirms, and resends messages whose outcome is unknown.
///
/// Delivery is at least once. A message that is sent again keeps its `message_id`, so that a
/// deduplicating queue or a consumer that records IDs can drop the copy.
///
/// Clones share the connection. When the last clone is dropped, open messages are still sent while
/// the runtime lives; call [`close`](Self::close) to wait for them.
#[derive(Clone)]
pub struct Publisher(Arc<Handle>);

/// Closes the publisher when its last clone is dropped.
struct Handle {
    shared: Arc<Shared>,
}

/// The limits of a [`Publisher`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PublisherOptions {
    /// How many messages may await their outcome. The default is 8,192.
    pub window_messages: usize,
    /// The total size of those messages, at most 4 GiB. The default is 64 MiB. A larger message is
    /// sent alone.
    pub window_bytes: usize,
    /// The time from the call until a message expires. The default is 60 s.
    pub timeout: Duration,
    /// How often a message is sent again after a nack. The default is 3. Later messages overtake it
    /// meanwhile.
    pub retries: u32,
    /// The delay between a nack and the next attempt. The default is 1 s.
    pub retry_delay: Duration,
    /// Whether a message without a `message_id` gets a version 7 UUID. The default is true.
    pub assign_ids: bool,
}

impl Default for PublisherOptions {
    fn default() -> Self {
        Self {
            window_messages: 8192,
            window_bytes: 64 << 20,
            timeout: Duration::from_mins(1),
            retries: 3,
            retry_delay: Duration::from_secs(1),
            assign_ids: true,
        }
    }
}

impl Publisher {
    /// Connects and declares the topology. It fails if no broker is reachable, or as
    /// soon as a broker refuses the login, the virtual host or a declaration.
    pub async fn connect(broker: ConnectOptions, options: PublisherOptions) -> Result<Self, Error> {
        let publisher = Self::spawn(Connector::new(broker, IfUnreachable::Fail), options);
        publisher.connected().await?;
        Ok(publisher)
    }

    /// Returns at once, and connects when a broker is reachable. Messages wait in the window.
    ///
    /// If the first connection is refused, for example because of the password, the publisher
    /// stops: see [`connected`](Self::connected).
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    pub fn start(broker: ConnectOptions, options: PublisherOptions) -> Self {
        Self::spawn(Connector::new(broker, IfUnreachable::Retry), options)
    }

    fn spawn(connector: Connector, options: PublisherOptions) -> Self {
        let shared = driver::spawn(connector, options);
        Self(Arc::new(Handle { shared }))
    }

    /// Waits until there is a connection, or fails with the reason why the publisher has stopped.
    pub async fn connected(&self) -> Result<(), Error> {
        let shared = &self.0.shared;
        match shared
            .wait_for_phase(|phase| phase != Phase::Connecting)
            .await
        {
            Phase::Connected => Ok(()),
            Phase::Connecting | Phase::Stopped => Err(self.stopped().await),
        }
    }

    /// Waits until the publisher has stopped, and returns the reason.
    pub async fn stopped(&self) -> Error {
        let shared = &self.0.shared;
        shared.wait_for_phase(|phase| phase == Phase::Stopped).await;
        shared.state.lock().stop_reason()
    }

    /// Publishes a message and waits for its outcome, for at most
    /// [`timeout`](PublisherOptions::timeout). `Ok` means confirmed and, if mandatory, routed.
    ///
    /// Dropping the future does not withdraw a message that has entered the window.
    pub async fn publish(&self, message: Message) -> Result<Confirmed, PublishError> {
        let confirmation = self.send(message).await;
        confirmation.await
    }

    /// Waits only for free space in the window, and returns the future of the outcome.
    ///
    /// Use it to publish many messages without waiting for each. They are sent in the order in
    /// which the calls return.
    pub async fn send(&self, message: Message) -> Confirmation {
        let retries_nacks = true;
        self.send_until(message, self.deadline(), retries_nacks)
            .await
    }

    /// When a message that is published now expires.
    pub(crate) fn deadline(&self) -> Instant {
        saturating_deadline(Instant::now(), self.0.shared.options.timeout)
    }

    /// Like [`Self::send`], but the message expires at `deadline`. Unless `retries_nacks` is set,
    /// its first nack is final.
    pub(crate) async fn send_until(
        &self,
        mut message: Message,
        deadline: Instant,
        retries_nacks: bool,
    ) -> Confirmation {
        let shared = &*self.0.shared;
        if shared.options.assign_ids {
            message.ensure_id();
        }
        let (sender, receiver) = oneshot::channel();
        match Entry::new(&mut message, deadline, sender) {
            Ok(mut entry) => {
                if !retries_nacks {
                    // With its retries used up, the message fails at its first nack.
                    entry.nacks = shared.options.retries;
                }
                shared.admit(entry).await;
            }
            Err((sender, error)) => {
                shared.state.lock().window.counts.refused += 1;
                let error = PublishError::new(Failure::Refused, error.text, message.clone());
                let _ = sender.send(Err(error));
            }
        }
        Confirmation::new(message.properties.message_id, receiver)
    }

    /// The number of messages in each state.
    pub fn counts(&self) -> Counts {
        self.0.shared.state.lock().window.counts()
    }

    /// The state of the connection and of every open message.
    pub fn snapshot(&self) -> Snapshot {
        self.0.shared.snapshot()
    }

    /// Returns a stream of the events that occur after this call.
    pub fn events(&self) -> Events {
        self.0.shared.state.lock().window.events.subscribe()
    }

    /// Accepts no more messages, waits up to `timeout` for the open ones, and disconnects.
    ///
    /// The error lists the messages that were still open; their futures end with
    /// [`Failure::Closed`]. `Ok` does not mean that all messages were confirmed: see
    /// [`Counts::failed`].
    pub async fn close(&self, timeout: Duration) -> Result<Counts, CloseError> {
        self.0
            .shared
            .close_at(saturating_deadline(Instant::now(), timeout));
        self.stopped().await;
        let state = self.0.shared.state.lock();
        if state.abandoned.is_empty() {
            Ok(state.window.counts())
        } else {
            Err(CloseError {
                open: state.abandoned.clone(),
            })
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        // Close once the open messages have their outcomes, without a time limit.
        self.shared
            .close_at(saturating_deadline(Instant::now(), Duration::MAX));
    }
}

impl std::fmt::Debug for Publisher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Publisher").field(&self.counts()).finish()
    }
}

/// Adds a duration to a time without overflow, so that `Duration::MAX` can stand for no limit.
pub(crate) fn saturating_deadline(now: Instant, duration: Duration) -> Instant {
    const CENTURY: Duration = Duration::from_hours(100 * 365 * 24);
    now + duration.min(CENTURY)
}

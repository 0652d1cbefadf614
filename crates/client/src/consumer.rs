//! The consumer's interface. `worker` runs the handler, and `dead_letter` publishes the messages
//! that the handler could not process.

mod dead_letter;
mod handler;
mod options;
mod worker;

use std::sync::Arc;
use std::time::Duration;

pub use self::handler::{Attempt, HandlerError};
pub use self::options::{ConsumerOptions, DeadLetter};
use self::worker::{Phase, Shared};
use crate::connector::IfUnreachable;
use crate::{ConnectOptions, Error, ErrorKind, Events};

/// Calls a handler for each message of a queue, and acknowledges the message after it succeeds.
///
/// A message whose handler fails or panics is retried after a delay, and dead-lettered after
/// [`attempts_max`](ConsumerOptions::attempts_max) failures. Between attempts, the message stays
/// unacknowledged in this process, so a crash cannot lose it. Later messages overtake it meanwhile.
///
/// Delivery is at least once: after a lost connection, a handler can get a message that was
/// already handled, or is still being handled. To apply its effect only once, record the message's
/// ID with the `inbox` module.
///
/// Dropping the consumer stops it in the background.
///
/// ```no_run
/// use std::time::Duration;
///
/// use menzil_client::{Attempt, ConnectOptions, Consumer, ConsumerOptions, HandlerError, Queue};
///
/// async fn handle(attempt: Attempt) -> Result<(), HandlerError> {
///     let order = str::from_utf8(&attempt.message.body).map_err(HandlerError::permanent)?;
///     println!("{order}");
///     Ok(())
/// }
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let broker = ConnectOptions::new("amqp://localhost")?.declare(Queue::new("orders"));
/// let consumer = Consumer::connect(broker, ConsumerOptions::new("orders"), handle).await?;
/// tokio::signal::ctrl_c().await?;
/// consumer.stop(Duration::from_secs(30)).await?;
/// # Ok(())
/// # }
/// ```
#[must_use = "a dropped consumer stops"]
pub struct Consumer {
    shared: Arc<Shared>,
}

impl Consumer {
    /// Connects, declares the topology and the dead-letter queue, and starts to consume. It fails
    /// if no broker is reachable, the login or a declaration is refused, or the queue is missing.
    pub async fn connect<F>(
        broker: ConnectOptions,
        options: ConsumerOptions,
        handler: impl Fn(Attempt) -> F + Send + Sync + 'static,
    ) -> Result<Self, Error>
    where
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let shared = worker::spawn(
            broker,
            IfUnreachable::Fail,
            options,
            handler::boxed(handler),
        );
        let consumer = Self { shared };
        consumer.connected().await?;
        Ok(consumer)
    }

    /// Returns at once, and starts to consume when a broker is reachable.
    ///
    /// If the first connection is refused, the consumer stops: see [`stopped`](Self::stopped).
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    pub fn start<F>(
        broker: ConnectOptions,
        options: ConsumerOptions,
        handler: impl Fn(Attempt) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let shared = worker::spawn(
            broker,
            IfUnreachable::Retry,
            options,
            handler::boxed(handler),
        );
        Self { shared }
    }

    /// Waits until the consumer is subscribed, or fails with the reason why it has stopped.
    pub async fn connected(&self) -> Result<(), Error> {
        match self.wait_for_phase(|phase| *phase != Phase::Starting).await {
            Phase::Starting | Phase::Running => self.shared.subscription.connected().await,
            Phase::Stopped(_) => Err(self.stopped().await),
        }
    }

    /// Waits until the consumer has stopped, and returns the reason.
    pub async fn stopped(&self) -> Error {
        match self.wait_for_result().await {
            Ok(()) => Error::new(ErrorKind::Closed, "the consumer has stopped"),
            Err(error) => error,
        }
    }

    /// The events from now on: connections, retries and dead letters.
    pub fn events(&self) -> Events {
        self.shared.subscription.events()
    }

    /// Starts no more handlers, waits up to `timeout` for the running ones, and disconnects.
    /// Messages that wait for a handler or a retry return to the queue.
    ///
    /// It fails if handlers had to be cancelled, or the broker may not have received the last
    /// acknowledgements. The broker delivers those messages again. Disconnecting from a silent
    /// broker takes up to 5 s more.
    pub async fn stop(&self, timeout: Duration) -> Result<(), Error> {
        self.shared.stop(timeout);
        self.wait_for_result().await
    }

    /// Waits until the worker has stopped, and returns its result.
    async fn wait_for_result(&self) -> Result<(), Error> {
        match self
            .wait_for_phase(|phase| matches!(phase, Phase::Stopped(_)))
            .await
        {
            Phase::Stopped(result) => result,
            Phase::Starting | Phase::Running => Ok(()),
        }
    }

    async fn wait_for_phase(&self, is_wanted: impl Fn(&Phase) -> bool) -> Phase {
        let mut phases = self.shared.phase.subscribe();
        match phases.wait_for(is_wanted).await {
            Ok(phase) => phase.clone(),
            Err(_) => Phase::Stopped(Ok(())),
        }
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        // Running handlers may finish without a time limit.
        self.shared.stop(Duration::MAX);
    }
}

impl std::fmt::Debug for Consumer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Consumer").finish_non_exhaustive()
    }
}

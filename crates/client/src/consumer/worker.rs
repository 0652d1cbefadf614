//! The consumer's tasks. The main task receives deliveries, and spawns a task for each of them that
//! calls the handler and retries it.
//!
//! A *slot* is a permit of the semaphore that limits concurrent handlers. A delivery is *stale*
//! once its channel is lost: it can no longer be settled, and the broker delivers the message
//! again.
//!
//! Invariants: a handler runs only while it holds a slot, even after a reconnection. A message is
//! acknowledged only after its handler succeeded or the broker confirmed its dead-letter copy.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;

use super::dead_letter::DeadLetterPublisher;
use super::handler::{self, FailureClass, Handler};
use crate::connector::{Connector, IfUnreachable};
use crate::{
    Acknowledger, Attempt, ConnectOptions, ConsumerOptions, DeadLetter, Delivery, Error, ErrorKind,
    Event, Message, Subscription, SubscriptionOptions,
};

/// The state that the application's `Consumer` shares with the tasks.
pub(super) struct Shared {
    pub(super) subscription: Subscription,
    pub(super) phase: watch::Sender<Phase>,
    options: ConsumerOptions,
    handler: Handler,
    dead_letters: Option<DeadLetterPublisher>,
    /// One permit for each handler that may run. The semaphore is closed when the consumer stops.
    slots: Arc<Semaphore>,
    /// How long running handlers may take to finish. It is `None` until a stop is requested.
    stop_timeout: watch::Sender<Option<Duration>>,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) enum Phase {
    Starting,
    Running,
    Stopped(Result<(), Error>),
}

/// The state of the consumer's main task. Dropping it publishes `result` as `Phase::Stopped`, even
/// if the runtime shuts down.
struct Worker {
    shared: Arc<Shared>,
    result: Result<(), Error>,
}

/// How a delivery is settled.
enum Outcome {
    Ack,
    Reject,
}

/// Starts the main task.
pub(super) fn spawn(
    broker: ConnectOptions,
    if_unreachable: IfUnreachable,
    options: ConsumerOptions,
    handler: Handler,
) -> Arc<Shared> {
    let dead_letters = match &options.dead_letter {
        DeadLetter::Queue(queue) => Some(DeadLetterPublisher::new(
            broker.clone(),
            options.queue.clone(),
            queue,
        )),
        DeadLetter::Reject => None,
    };
    let subscription_options = SubscriptionOptions {
        prefetch: options.prefetch.max(options.concurrency),
        arguments: options.arguments.clone(),
        ..SubscriptionOptions::new(options.queue.clone())
    };
    let shared = Arc::new(Shared {
        subscription: Subscription::spawn(
            Connector::new(broker, if_unreachable),
            subscription_options,
        ),
        phase: watch::Sender::new(Phase::Starting),
        slots: Arc::new(Semaphore::new(options.concurrency.max(1).into())),
        stop_timeout: watch::Sender::new(None),
        options,
        handler,
        dead_letters,
    });
    let worker = Worker {
        shared: Arc::clone(&shared),
        // This result remains only if the task is dropped before `run` finishes.
        result: Err(Error::new(ErrorKind::Closed, "the runtime has shut down")),
    };
    tokio::spawn(worker.run());
    shared
}

impl Worker {
    async fn run(mut self) {
        let shared = &self.shared;
        let mut tasks = JoinSet::new();
        let dispatched = tokio::select! {
            result = shared.dispatch(&mut tasks) => result,
            _ = shared.wait_for_stop_request() => Ok(()),
        };
        let finished = match dispatched {
            Ok(()) => join_or_cancel(tasks, shared.wait_for_stop_request().await).await,
            Err(error) => Err(error),
        };
        if let Some(dead_letters) = &shared.dead_letters {
            dead_letters.close();
        }
        let closed = shared.subscription.close().await;
        self.result = finished.and(closed);
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.shared
            .phase
            .send_replace(Phase::Stopped(self.result.clone()));
    }
}

/// Waits for the tasks, and cancels those that outlast the timeout.
async fn join_or_cancel(mut tasks: JoinSet<()>, timeout: Duration) -> Result<(), Error> {
    let join_all = async { while tasks.join_next().await.is_some() {} };
    if tokio::time::timeout(timeout, join_all).await.is_ok() || tasks.is_empty() {
        return Ok(());
    }
    let count = tasks.len();
    let text = format!("messages unfinished after {timeout:?} return to the queue: {count}");
    Err(Error::new(ErrorKind::Closed, text))
}

impl Shared {
    /// Tells the consumer to stop. Only the timeout of the first call applies.
    pub(super) fn stop(&self, timeout: Duration) {
        self.stop_timeout.send_modify(|stop_timeout| {
            stop_timeout.get_or_insert(timeout);
        });
        self.slots.close();
    }

    /// Waits until the consumer is told to stop, and returns the timeout for running handlers.
    async fn wait_for_stop_request(&self) -> Duration {
        let mut timeouts = self.stop_timeout.subscribe();
        match timeouts.wait_for(Option::is_some).await {
            Ok(timeout) => timeout.unwrap_or_default(),
            Err(_) => Duration::ZERO,
        }
    }

    async fn dispatch(self: &Arc<Self>, tasks: &mut JoinSet<()>) -> Result<(), Error> {
        self.subscription.connected().await?;
        if let Some(dead_letters) = &self.dead_letters {
            dead_letters.connect().await?;
        }
        self.phase.send_replace(Phase::Running);
        // Acquire a slot only after a delivery arrives. Otherwise this loop would occupy a slot
        // while the queue is empty, and could block retries.
        while let Some(mut delivery) = self.subscription.recv().await? {
            // If the delivery is dropped unsettled, it returns to the queue only when the channel
            // closes. Requeueing it at once would count toward the queue's delivery limit.
            delivery.hold_until_close();
            let Some(slot) = self.acquire_slot().await else {
                break;
            };
            // Free the tasks that have finished.
            while tasks.try_join_next().is_some() {}
            tasks.spawn(Arc::clone(self).handle_and_settle(delivery, slot));
        }
        Ok(())
    }

    /// Waits until another handler may run. Returns `None` if the consumer is stopping.
    async fn acquire_slot(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.slots).acquire_owned().await.ok()
    }

    async fn handle_and_settle(self: Arc<Self>, delivery: Delivery, slot: OwnedSemaphorePermit) {
        let redelivered = delivery.redelivered;
        let (message, acknowledger) = delivery.into_parts();
        let attempt = Attempt {
            redelivered,
            ..Attempt::new(message)
        };
        let Some(outcome) = self.call_with_retries(attempt, &acknowledger, slot).await else {
            return;
        };
        // Settling fails if the delivery is stale by now. The broker then delivers it again.
        let _ = match outcome {
            Outcome::Ack => acknowledger.ack(),
            Outcome::Reject => acknowledger.reject(),
        };
    }

    /// Calls the handler until it succeeds or the message is dead-lettered. Returns `None` if the
    /// delivery is stale or the consumer is stopping.
    async fn call_with_retries(
        &self,
        mut attempt: Attempt,
        acknowledger: &Acknowledger,
        mut slot: OwnedSemaphorePermit,
    ) -> Option<Outcome> {
        let mut failures = 0;
        while !acknowledger.is_stale() {
            let Err(error) = handler::call(&self.handler, attempt.clone()).await else {
                return Some(Outcome::Ack);
            };
            // Other handlers may run while this message waits for a retry or is dead-lettered.
            drop(slot);
            let is_last_attempt = match error.class {
                FailureClass::Permanent => true,
                FailureClass::Unavailable => false,
                FailureClass::Counted => {
                    failures += 1;
                    failures >= self.options.attempts_max
                }
            };
            if is_last_attempt {
                return self
                    .dead_letter(
                        &attempt.message,
                        &error.reason,
                        attempt.number,
                        acknowledger,
                    )
                    .await;
            }
            let delay = self.options.retry_delay(attempt.number);
            self.subscription.emit(|| Event::RetryScheduled {
                message_id: attempt.message.properties.message_id.clone(),
                attempts: attempt.number,
                delay,
                reason: error.reason.clone(),
            });
            self.wait_before_retry(delay, acknowledger).await?;
            slot = self.acquire_slot().await?;
            attempt.number = attempt.number.saturating_add(1);
        }
        None
    }

    /// Dead-letters a message, and returns how to settle the original: `Ack` once the dead-letter
    /// queue has a copy, or `Reject` if there is no such queue. Returns `None` if the delivery
    /// becomes stale, or the consumer stops while publishing is being retried.
    async fn dead_letter(
        &self,
        message: &Message,
        reason: &str,
        attempts: u32,
        acknowledger: &Acknowledger,
    ) -> Option<Outcome> {
        if acknowledger.is_stale() {
            return None;
        }
        let message_id = &message.properties.message_id;
        let mut outcome = Outcome::Reject;
        if let Some(dead_letters) = &self.dead_letters {
            let mut failures = 0_u32;
            while let Err(error) = dead_letters.publish(message, reason, attempts).await {
                self.subscription.emit(|| Event::DeadLetterFailed {
                    message_id: message_id.clone(),
                    reason: error.to_string(),
                });
                failures = failures.saturating_add(1);
                self.wait_before_retry(self.options.retry_delay(failures), acknowledger)
                    .await?;
            }
            outcome = Outcome::Ack;
        }
        self.subscription.emit(|| Event::DeadLettered {
            message_id: message_id.clone(),
            attempts,
            reason: reason.to_owned(),
        });
        Some(outcome)
    }

    /// Sleeps for `delay`. Returns `None` early if the delivery becomes stale or the consumer is
    /// stopping.
    async fn wait_before_retry(&self, delay: Duration, acknowledger: &Acknowledger) -> Option<()> {
        tokio::select! {
            biased;
            () = acknowledger.stale() => None,
            _ = self.wait_for_stop_request() => None,
            () = tokio::time::sleep(delay) => Some(()),
        }
    }
}

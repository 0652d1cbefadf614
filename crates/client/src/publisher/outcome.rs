//! The outcome of a publish, and the future that yields it.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::sync::oneshot;

use crate::{Message, ShortString};

/// The result of a publish. `Ok` holds the number of times that the message was sent.
pub(super) type Outcome = Result<u32, PublishError>;

/// A future that yields a message's outcome. It always completes. Dropping it does not withdraw the
/// message.
#[derive(Debug)]
#[must_use = "the outcome says whether the message was delivered"]
pub struct Confirmation {
    message_id: Option<ShortString>,
    receiver: oneshot::Receiver<Outcome>,
}

/// The broker has taken responsibility for a message.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Confirmed {
    /// The message's ID.
    pub message_id: Option<ShortString>,
    /// How often it was sent. After more than one attempt, a queue may have copies.
    pub attempts: u32,
}

/// A message was not confirmed, or not routed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PublishError {
    /// The kind of failure.
    pub failure: Failure,
    /// The broker's reply code for a returned or refused message.
    pub reply_code: Option<u16>,
    /// The cause.
    pub reason: String,
    /// Whether an attempt got no answer, so that a queue may have the message after all.
    pub may_be_stored: bool,
    /// The message with its ID, which can be published again.
    pub message: Box<Message>,
}

/// The ways in which a publish fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Failure {
    /// The message is mandatory and reached no queue.
    Returned,
    /// The broker sent a nack for every attempt, for example because a queue is full. Other
    /// queues that the message was routed to may have it.
    Rejected,
    /// The message cannot be published: it is too large or malformed, its exchange is missing, or
    /// the user has no permission. It is not retried.
    Refused,
    /// No answer came within the timeout.
    Expired,
    /// The publisher stopped before the message was confirmed.
    Closed,
}

impl Confirmation {
    pub(super) fn new(
        message_id: Option<ShortString>,
        receiver: oneshot::Receiver<Outcome>,
    ) -> Self {
        Self {
            message_id,
            receiver,
        }
    }

    /// The message's ID, until the future has ended.
    pub fn message_id(&self) -> Option<&ShortString> {
        self.message_id.as_ref()
    }
}

impl Future for Confirmation {
    type Output = Result<Confirmed, PublishError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let received = ready!(Pin::new(&mut self.receiver).poll(context));
        let message_id = self.message_id.take();
        let outcome = received.unwrap_or_else(|_| {
            // The message was lost with the task, so the error carries a placeholder with only its
            // ID.
            let mut message = Message::new("", "", "");
            message.properties.message_id.clone_from(&message_id);
            let reason = "the publisher's task panicked".to_owned();
            Err(PublishError {
                may_be_stored: true,
                ..PublishError::new(Failure::Closed, reason, message)
            })
        });
        Poll::Ready(outcome.map(|attempts| Confirmed {
            message_id,
            attempts,
        }))
    }
}

impl PublishError {
    pub(super) fn new(failure: Failure, reason: String, message: Message) -> Self {
        Self {
            failure,
            reply_code: None,
            reason,
            may_be_stored: false,
            message: Box::new(message),
        }
    }
}

impl fmt::Display for PublishError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let failure = match self.failure {
            Failure::Returned => "returned",
            Failure::Rejected => "rejected",
            Failure::Refused => "refused",
            Failure::Expired => "expired",
            Failure::Closed => "not confirmed",
        };
        write!(f, "{failure}: {}", self.reason)
    }
}

impl std::error::Error for PublishError {}

//! The argument and the error type of a consumer's handler.

use std::any::Any;
use std::fmt;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::task::Poll;

use futures_util::future::BoxFuture;

use crate::error::format_with_causes;
use crate::{Error, ErrorKind, Message};

const REASON_BYTES_MAX: usize = 1024;

type Cause = Box<dyn std::error::Error + Send + Sync>;

pub(super) type Handler =
    Box<dyn Fn(Attempt) -> BoxFuture<'static, Result<(), HandlerError>> + Send + Sync>;

/// One call of a [`Consumer`](crate::Consumer)'s handler.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Attempt {
    /// The message.
    pub message: Message,
    /// The number of this call for this delivery, from 1.
    pub number: u32,
    /// Whether the broker may have delivered the message before.
    pub redelivered: bool,
}

/// Why a handler failed, and what happens to the message.
///
/// | Created by | Retried | Dead-lettered |
/// |---|---|---|
/// | `?` or `into` on any error or string, or a panic | Yes | After the last attempt |
/// | [`permanent`](Self::permanent) | No | At once |
/// | [`unavailable`](Self::unavailable) | Yes | Never |
///
/// `?` treats two kinds of this library's [`Error`] specially. [`ErrorKind::Invalid`] is converted
/// as by `permanent`, and [`ErrorKind::Database`] as by `unavailable`. The `inbox` module returns
/// the first kind for a message without an ID.
///
/// ```
/// use menzil_client::HandlerError;
///
/// fn quantity(body: &str) -> Result<u32, HandlerError> {
///     body.parse().map_err(HandlerError::permanent)
/// }
/// assert_eq!(quantity("many").unwrap_err().to_string(), "invalid digit found in string");
/// ```
#[derive(Clone, Debug)]
pub struct HandlerError {
    pub(super) class: FailureClass,
    pub(super) reason: String,
}

/// The kind of a handler's failure, which decides whether the message is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureClass {
    /// The failure counts toward the limit on attempts.
    Counted,
    /// The message is dead-lettered at once.
    Permanent,
    /// The message is retried without a limit.
    Unavailable,
}

impl Attempt {
    /// Creates the first attempt for a message, to test a handler without a broker.
    pub fn new(message: Message) -> Self {
        Self {
            message,
            number: 1,
            redelivered: false,
        }
    }
}

impl HandlerError {
    /// Creates an error for a message that can never be handled, for example because its body is
    /// malformed. The message is dead-lettered at once.
    pub fn permanent(cause: impl Into<Cause>) -> Self {
        Self::new(FailureClass::Permanent, &*cause.into())
    }

    /// Creates an error for an outage of a service that the handler needs. The message is retried,
    /// and the failure does not count towards
    /// [`attempts_max`](crate::ConsumerOptions::attempts_max).
    pub fn unavailable(cause: impl Into<Cause>) -> Self {
        Self::new(FailureClass::Unavailable, &*cause.into())
    }

    fn new(class: FailureClass, cause: &(dyn std::error::Error + 'static)) -> Self {
        let mut reason = format_with_causes(cause);
        reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
        Self { class, reason }
    }
}

impl<E: Into<Cause>> From<E> for HandlerError {
    fn from(cause: E) -> Self {
        let cause = cause.into();
        let class = match cause.downcast_ref::<Error>().map(|error| error.kind) {
            Some(ErrorKind::Invalid) => FailureClass::Permanent,
            Some(ErrorKind::Database) => FailureClass::Unavailable,
            _ => FailureClass::Counted,
        };
        Self::new(class, &*cause)
    }
}

impl fmt::Display for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

pub(super) fn boxed<F>(handler: impl Fn(Attempt) -> F + Send + Sync + 'static) -> Handler
where
    F: Future<Output = Result<(), HandlerError>> + Send + 'static,
{
    Box::new(move |attempt| Box::pin(handler(attempt)))
}

/// Calls the handler, and turns a panic into a failure.
pub(super) async fn call(handler: &Handler, attempt: Attempt) -> Result<(), HandlerError> {
    // The handler is called inside the future, so a panic in the call itself is caught too.
    let mut work = pin!(async { handler(attempt).await });
    poll_fn(|context| {
        catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(context)))
            .unwrap_or_else(|panic| Poll::Ready(Err(from_panic(&*panic))))
    })
    .await
}

fn from_panic(panic: &(dyn Any + Send)) -> HandlerError {
    let text = panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref::<&str>().copied());
    format!("the handler panicked: {}", text.unwrap_or("no message")).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_of_the_library_choose_their_class() {
        let class = |kind| HandlerError::from(Error::new(kind, "")).class;
        assert_eq!(class(ErrorKind::Invalid), FailureClass::Permanent);
        assert_eq!(class(ErrorKind::Database), FailureClass::Unavailable);
        assert_eq!(class(ErrorKind::Network), FailureClass::Counted);
    }

    #[test]
    fn a_long_reason_is_cut_between_characters() {
        assert_eq!(HandlerError::from("€".repeat(999)).reason, "€".repeat(341));
    }
}

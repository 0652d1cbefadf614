//! The AMQP 0-9-1 class and method numbers that refusals report.

use crate::api::{Rejection, Request};

/// The class number and the method number of an AMQP 0-9-1 method.
pub(crate) type MethodId = (u16, u16);

/// Class and method number of `exchange.bind`.
pub(crate) const EXCHANGE_BIND: MethodId = (40, 30);

/// Class and method number of `queue.bind`.
pub(crate) const QUEUE_BIND: MethodId = (50, 20);

/// Class and method number of `basic.publish`.
pub(crate) const PUBLISH: MethodId = (60, 40);

/// Class and method number of `basic.ack`.
pub(crate) const ACK: MethodId = (60, 80);

/// Class and method number of `basic.reject`.
pub(crate) const REJECT: MethodId = (60, 90);

/// Class and method number of `basic.nack`.
pub(crate) const NACK: MethodId = (60, 120);

/// Class and method number of `confirm.identify`.
pub(crate) const IDENTIFY: MethodId = (85, 200);

/// Class and method number for an error that no method caused.
pub(crate) const NO_METHOD: MethodId = (0, 0);

/// Class and method number of a request, for the refusal that answers it.
pub(crate) fn amqp_method_id_of(request: &Request) -> MethodId {
    match request {
        Request::ExchangeDeclare(_) => (40, 10),
        Request::ExchangeDelete { .. } => (40, 20),
        Request::ExchangeBind(_) => EXCHANGE_BIND,
        Request::ExchangeUnbind(_) => (40, 40),
        Request::QueueDeclare(_) => (50, 10),
        Request::QueueBind(_) => QUEUE_BIND,
        Request::QueuePurge { .. } => (50, 30),
        Request::QueueDelete { .. } => (50, 40),
        Request::QueueUnbind(_) => (50, 50),
        Request::Qos { .. } => (60, 10),
        Request::Consume(_) => (60, 20),
        Request::Cancel { .. } => (60, 30),
        Request::Publish(_) => PUBLISH,
        Request::Get { .. } => (60, 70),
        Request::Ack { .. } => ACK,
        Request::Reject {
            method: Rejection::Reject,
            ..
        } => REJECT,
        Request::Reject {
            method: Rejection::Nack,
            ..
        } => NACK,
        Request::Recover { reply: false, .. } => (60, 100),
        Request::Recover { reply: true, .. } => (60, 110),
        Request::ConfirmSelect { .. } => (85, 10),
        Request::Identify(_) => IDENTIFY,
        Request::TxSelect => (90, 10),
        Request::TxCommit => (90, 20),
        Request::TxRollback => (90, 30),
        Request::Link(_) => NO_METHOD,
    }
}

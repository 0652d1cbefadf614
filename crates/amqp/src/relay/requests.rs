//! The incomplete requests of one relayed channel. The *relay* forwards a client's connection to
//! the *leader*, the node that runs its virtual host. If the leader crashes, the relay either
//! answers each request itself or sends it to the next leader; the functions here decide which is
//! possible.
//!
//! A request is *complete* when the client has its reply or, if it has none, when it is known to be
//! executed. Requests complete in order. They are numbered as in `ChannelProgress::requests`.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "each table names a few of all methods"
)]

use menzil_core::forwarding;
use menzil_core::resume::RelayNotice;
use menzil_model::table::Fields;

use super::content::decode_first_method;
use super::frame_log::FrameLog;
use crate::inbound::request::strip_line_breaks;
use crate::methods::{
    BasicCancelOk, BasicConsumeOk, BasicQosOk, BasicRecoverOk, ConfirmSelectOk, ExchangeBindOk,
    ExchangeDeclareOk, ExchangeDeleteOk, ExchangeUnbindOk, Method, QueueBindOk, QueueUnbindOk,
    TxCommitOk, TxRollbackOk, TxSelectOk,
};

#[derive(Debug, Default)]
pub(super) struct Requests {
    pub(super) log: FrameLog<PendingRequest>,
    /// The number of the last complete request.
    pub(super) completed: u64,
    /// The number of the last request that is known to be executed.
    pub(super) executed: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PendingRequest {
    /// The position of the request in the client's input.
    pub(super) input_position: u64,
    /// The number of the last publish before the request.
    pub(super) preceding_publishes: u64,
    pub(super) has_reply: bool,
}

impl Requests {
    pub(super) fn iter(&self) -> impl Iterator<Item = (PendingRequest, Method<'_>)> {
        self.log.iter().map_while(|(pending, frame)| {
            let (_, method, _) = decode_first_method(frame)?;
            Some((*pending, method))
        })
    }

    /// The number of executed requests that are not complete.
    pub(super) fn executed_count(&self) -> usize {
        usize::try_from(self.executed - self.completed).unwrap_or(usize::MAX)
    }

    /// Counts the requests up to and including the `basic.consume` with this tag. Returns 0 if
    /// there is no such request, or if it or an earlier request expects a reply.
    pub(super) fn count_through_consume(&self, tag: &[u8]) -> usize {
        let position = self
            .iter()
            .take_while(|(pending, _)| !pending.has_reply)
            .position(
                |(_, request)| matches!(request, Method::BasicConsume(m) if m.consumer_tag == tag),
            );
        position.map_or(0, |index| index + 1)
    }

    /// Whether the client's `channel.close` may have dropped a `basic.get` that was waiting for its
    /// message. The leader does not count such a request, so its count no longer tells which of the
    /// later requests were executed.
    pub(super) fn may_have_skipped_a_get(&self) -> bool {
        let mut executed = self.iter().take(self.executed_count());
        let has_uncounted_requests = self.executed < self.completed + self.log.count();
        has_uncounted_requests
            && executed.any(|(_, request)| matches!(request, Method::BasicGet(_)))
    }

    pub(super) fn complete_first(&mut self) {
        self.log.remove_first(1);
        self.completed += 1;
        self.executed = self.executed.max(self.completed);
    }
}

/// Returns whether the leader replies to a request. An error gives the reason why the request makes
/// it impossible to resume the channel on another leader.
pub(super) fn has_reply(request: &Method<'_>) -> Result<bool, &'static str> {
    let nowait = match request {
        Method::ConfirmIdentify(_) => return Err(USES_MESSAGE_IDENTIFIERS),
        Method::BasicConsume(m) if has_forwarding_argument(m.arguments) => {
            return Err(USES_MESSAGE_IDENTIFIERS);
        }
        Method::BasicConsume(m) if m.nowait && m.consumer_tag.is_empty() => {
            return Err(UNKNOWN_GENERATED_NAME);
        }
        Method::QueueDeclare(m) if m.nowait && is_server_named(m.queue) => {
            return Err(UNKNOWN_GENERATED_NAME);
        }
        Method::ExchangeDeclare(m) => m.nowait,
        Method::ExchangeDelete(m) => m.nowait,
        Method::ExchangeBind(m) => m.nowait,
        Method::ExchangeUnbind(m) => m.nowait,
        Method::QueueDeclare(m) => m.nowait,
        Method::QueueBind(m) => m.nowait,
        Method::QueuePurge(m) => m.nowait,
        Method::QueueDelete(m) => m.nowait,
        Method::BasicConsume(m) => m.nowait,
        Method::BasicCancel(m) => m.nowait,
        Method::ConfirmSelect(m) => m.nowait,
        Method::BasicCancelOk(_) | Method::BasicRecoverAsync(_) => true,
        Method::QueueUnbind(_)
        | Method::BasicQos(_)
        | Method::BasicGet(_)
        | Method::BasicRecover(_)
        | Method::TxSelect(_)
        | Method::TxCommit(_)
        | Method::TxRollback(_) => false,
        _ => return Err(INVALID_INPUT),
    };
    Ok(!nowait)
}

/// Whether `reply` is of the kind that answers `request`.
pub(super) fn is_reply_to(request: &Method<'_>, reply: &Method<'_>) -> bool {
    let request_id = request.id();
    let reply_id = reply.id();
    // A reply's method number is that of its request plus one, with two exceptions.
    match reply {
        Method::ExchangeUnbindOk(_) => matches!(request, Method::ExchangeUnbind(_)),
        Method::BasicGetEmpty(_) => matches!(request, Method::BasicGet(_)),
        _ => request_id.class == reply_id.class && request_id.method + 1 == reply_id.method,
    }
}

/// Builds the reply to a request that has succeeded. Returns `None` if the reply has content that
/// only the leader knew.
pub(super) fn success_reply<'a>(request: &Method<'a>) -> Option<Method<'a>> {
    Some(match request {
        Method::ExchangeDeclare(_) => Method::ExchangeDeclareOk(ExchangeDeclareOk {}),
        Method::ExchangeDelete(_) => Method::ExchangeDeleteOk(ExchangeDeleteOk {}),
        Method::ExchangeBind(_) => Method::ExchangeBindOk(ExchangeBindOk {}),
        Method::ExchangeUnbind(_) => Method::ExchangeUnbindOk(ExchangeUnbindOk {}),
        Method::QueueBind(_) => Method::QueueBindOk(QueueBindOk {}),
        Method::QueueUnbind(_) => Method::QueueUnbindOk(QueueUnbindOk {}),
        Method::BasicQos(_) => Method::BasicQosOk(BasicQosOk {}),
        Method::BasicConsume(m) if !m.consumer_tag.is_empty() => {
            Method::BasicConsumeOk(BasicConsumeOk {
                consumer_tag: m.consumer_tag,
            })
        }
        Method::BasicCancel(m) => Method::BasicCancelOk(BasicCancelOk {
            consumer_tag: m.consumer_tag,
        }),
        Method::BasicRecover(_) => Method::BasicRecoverOk(BasicRecoverOk {}),
        Method::ConfirmSelect(_) => Method::ConfirmSelectOk(ConfirmSelectOk {}),
        Method::TxSelect(_) => Method::TxSelectOk(TxSelectOk {}),
        Method::TxCommit(_) => Method::TxCommitOk(TxCommitOk {}),
        Method::TxRollback(_) => Method::TxRollbackOk(TxRollbackOk {}),
        _ => return None,
    })
}

/// Whether it is safe to execute a request a second time. Declaring a server-named queue again
/// generates another name, which is safe only if no later request can have used the first name.
pub(super) fn is_idempotent(request: &Method<'_>, is_last_executed: bool) -> bool {
    match request {
        Method::QueueDeclare(m) => is_last_executed || !is_server_named(m.queue),
        Method::BasicGet(m) => !m.no_ack,
        Method::BasicCancel(m) => RelayNotice::from_tag(m.consumer_tag).is_some(),
        Method::ExchangeDeclare(_)
        | Method::ExchangeBind(_)
        | Method::QueueBind(_)
        | Method::BasicQos(_)
        | Method::BasicConsume(_) => true,
        _ => false,
    }
}

/// Whether a consumer asks for message identifiers, which are an extension of Menzil.
fn has_forwarding_argument(arguments: &[u8]) -> bool {
    Fields::of(arguments).any(|(name, _)| name == forwarding::ARGUMENT.as_bytes())
}

fn is_server_named(queue: &[u8]) -> bool {
    strip_line_breaks(queue).is_empty()
}

pub(super) const INVALID_INPUT: &str = "the client sent an invalid frame";
const USES_MESSAGE_IDENTIFIERS: &str = "a channel uses message identifiers";
const UNKNOWN_GENERATED_NAME: &str =
    "a channel uses a generated name that the client did not wait for";

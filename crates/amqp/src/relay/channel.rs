//! The relay's state for one channel. An *opening* is one use of a channel number, from the
//! client's `channel.open` to the end of the closing handshake.
//!
//! The *relay* forwards a client's connection to the leader of its virtual host, and *keeps* copies
//! of input to send again if that leader crashes. The leader's *progress* records say how much
//! input its shard has executed. An `order` is a position in the client's input. A request is
//! *complete* when the client has its reply or, if it has none, when it is known to be executed. A
//! delivery is *stale* if it came from a leader that has crashed.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "all other methods are requests or their replies"
)]

use menzil_core::resume::{ChannelProgress, ChannelState};

use super::answers::PublishOutcomes;
use super::channels::MemoryUsage;
use super::content::{
    ExpectedFrame, PUBLISH_PREFIX, decode_method, simple_message_length, write_method,
};
use super::deliveries::{Deliveries, SettlementTarget};
use super::publishes::Publishes;
use super::requests::{self, INVALID_INPUT, PendingRequest, Requests};
use super::settings::ChannelSettings;
use crate::frame::{Frame, METHOD};
use crate::methods::{ChannelCloseOk, Method};
use crate::suspended::SentConfirms;

#[derive(Debug, Default)]
pub(super) struct Channel {
    pub(super) number: u16,
    /// The serial number of this opening among all those of the connection.
    pub(super) generation: u64,
    /// The position of the client's `channel.open` in its input, while that is unanswered.
    pub(super) open_position: Option<u64>,
    /// The position of the client's `channel.close`, while that is unanswered.
    pub(super) close_position: Option<u64>,
    /// Whether progress has shown that the shard opened the channel.
    pub(super) is_open_recorded: bool,
    /// Who has sent the client a `channel.close`.
    pub(super) closed_by: Option<CloseInitiator>,
    /// Whether the client has yet to answer that close.
    pub(super) awaits_close_ok: bool,
    /// Why the channel cannot be rebuilt. Its input is then not kept.
    pub(super) unresumable_reason: Option<&'static str>,
    pub(super) publishes: Publishes,
    /// The publisher confirms and returns that the client has yet to receive.
    pub(super) outcomes: PublishOutcomes,
    pub(super) requests: Requests,
    pub(super) settings: ChannelSettings,
    pub(super) deliveries: Deliveries,
    /// The transaction state, which exists from the client's `tx.select` on, even before that is
    /// executed.
    pub(super) transaction: Option<Transaction>,
    /// The unanswered `channel.flow` and `access.request` methods, which the shard never sees.
    pub(super) pending_flows: u64,
    pub(super) pending_access_requests: u64,
    /// The number of the last publish before a complete request.
    pub(super) publishes_before_reply: u64,
}

/// The party that sent the client a `channel.close`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CloseInitiator {
    Leader,
    /// The current leader does not know the channel, so the relay completes the handshake.
    Relay,
}

#[derive(Debug, Default)]
pub(super) struct Transaction {
    /// The number of the last publish before the first transaction that has not ended.
    pub(super) start: u64,
    /// The order of the last settlement, until a later commit or rollback is complete.
    pub(super) last_settlement: Option<u64>,
    /// The deliveries that a rollback would make unsettled again.
    settled: u64,
}

impl Channel {
    pub(super) fn new(number: u16, opening: u64, order: u64) -> Self {
        Self {
            number,
            generation: opening,
            open_position: Some(order),
            ..Self::default()
        }
    }

    /// Creates the channel from the state that was handed over in a *move*, a planned change of
    /// leader.
    pub(super) fn after_move(state: &ChannelState, confirms: Option<&SentConfirms>) -> Self {
        let progress = &state.progress;
        // The relay lacks the publishes of a transaction that was open during the move. A start
        // before the last publish marks that transaction as one that cannot be sent again.
        let transaction = state.is_transactional.then(|| Transaction {
            start: if state.has_pending_work {
                progress.publishes.saturating_sub(1)
            } else {
                progress.publishes
            },
            ..Transaction::default()
        });
        Self {
            number: progress.channel,
            generation: progress.open_ordinal,
            is_open_recorded: true,
            publishes: Publishes::resume_after(progress.publishes),
            outcomes: PublishOutcomes::after_move(state, confirms),
            requests: Requests {
                completed: progress.requests,
                executed: progress.requests,
                ..Requests::default()
            },
            settings: ChannelSettings::after_move(state),
            deliveries: Deliveries::after_move(state),
            transaction,
            ..Self::default()
        }
    }

    /// A channel that only awaits the client's `channel.close-ok`.
    pub(super) fn closed_by_leader(number: u16) -> Self {
        let mut channel = Self {
            number,
            ..Self::default()
        };
        channel.close(CloseInitiator::Leader);
        channel
    }

    /// Records that the client is sent a `channel.close`, and drops the channel's other state.
    pub(super) fn close(&mut self, closer: CloseInitiator) {
        *self = Self {
            number: self.number,
            generation: self.generation,
            close_position: self.close_position,
            closed_by: Some(closer),
            awaits_close_ok: true,
            ..Self::default()
        };
    }

    /// Whether both sides have finished with this opening.
    #[inline]
    pub(super) fn has_ended(&self) -> bool {
        self.closed_by.is_some() && !self.awaits_close_ok && self.close_position.is_none()
    }

    /// Records why the channel cannot be rebuilt, and drops its kept input.
    pub(super) fn disable_resumption(&mut self, reason: &'static str) {
        self.unresumable_reason.get_or_insert(reason);
        self.publishes = Publishes::default();
        self.outcomes = PublishOutcomes::default();
        self.requests = Requests::default();
    }

    /// Returns the memory of the kept input. An unanswered `channel.open` counts as the size of
    /// this struct, so that the limit on kept input also covers pending channels.
    #[inline]
    pub(super) fn memory_usage(&self) -> MemoryUsage {
        let logs = self.publishes.log.complete_bytes() + self.requests.log.complete_bytes();
        let unopened = if self.open_position.is_some() {
            size_of::<Self>()
        } else {
            0
        };
        MemoryUsage {
            complete_bytes: logs + self.outcomes.return_bytes + unopened,
            incomplete_bytes: self.publishes.log.incomplete_bytes(),
        }
    }

    pub(super) fn shrink(&mut self) {
        self.publishes.log.shrink();
        self.requests.log.shrink();
    }

    /// Tracks a frame from the client, other than `channel.open`. Returns whether to forward it to
    /// the leader.
    #[inline]
    pub(super) fn on_input(
        &mut self,
        frame: Frame<'_>,
        bytes: &[u8],
        order: u64,
        to_client: &mut Vec<u8>,
    ) -> bool {
        if self.closed_by.is_some() || self.close_position.is_some() {
            return self.on_input_while_closing(frame, order, to_client);
        }
        let is_content = frame.kind != METHOD
            || frame.payload.starts_with(&PUBLISH_PREFIX)
            || self.publishes.expected_frame != ExpectedFrame::Method;
        if !is_content {
            return self.on_method(decode_method(frame), bytes, order);
        }
        if self.unresumable_reason.is_none() && !self.publishes.add_frame(frame, bytes, order) {
            self.disable_resumption(INVALID_INPUT);
        }
        true
    }

    /// Keeps the complete publishes at the start of `bytes` that have at most one body frame each.
    /// Advances `order` for each publish, and returns their total length in bytes.
    #[inline]
    pub(super) fn on_publishes(&mut self, bytes: &[u8], frame_max: u32, order: &mut u64) -> usize {
        let is_open = self.closed_by.is_none() && self.close_position.is_none();
        if !is_open
            || self.unresumable_reason.is_some()
            || self.publishes.expected_frame != ExpectedFrame::Method
        {
            return 0;
        }
        let before = *order;
        let length = self.publishes.log.append_messages(bytes, |rest| {
            let length = simple_message_length(rest, self.number, PUBLISH_PREFIX, frame_max)?;
            *order += 1;
            Some((length, *order))
        });
        self.publishes.received += *order - before;
        length
    }

    /// Tracks the closing handshake. Returns whether to forward the frame to the leader.
    fn on_input_while_closing(&mut self, frame: Frame<'_>, order: u64, out: &mut Vec<u8>) -> bool {
        let is_local = self.closed_by == Some(CloseInitiator::Relay);
        match decode_method(frame) {
            Some(Method::ChannelCloseOk(_)) => self.awaits_close_ok = false,
            Some(Method::ChannelClose(_)) if is_local => self.write_close_ok(out),
            Some(Method::ChannelClose(_)) => self.close_position = Some(order),
            _ => {}
        }
        !is_local
    }

    pub(super) fn write_close_ok(&self, out: &mut Vec<u8>) {
        write_method(self.number, &Method::ChannelCloseOk(ChannelCloseOk {}), out);
    }

    /// Tracks a method other than `basic.publish`; `None` stands for one that cannot be decoded.
    /// Returns whether to forward it to the leader.
    fn on_method(&mut self, method: Option<Method<'_>>, bytes: &[u8], order: u64) -> bool {
        match method {
            Some(Method::BasicAck(m)) => return self.settle(m.delivery_tag, m.multiple, order),
            Some(Method::BasicNack(m)) => {
                if m.requeue && m.multiple && m.delivery_tag == 0 && self.is_ending_after_crash() {
                    self.deliveries.clear_stale();
                }
                return self.settle(m.delivery_tag, m.multiple, order);
            }
            Some(Method::BasicReject(m)) => return self.settle(m.delivery_tag, false, order),
            Some(Method::ChannelClose(_)) => self.close_position = Some(order),
            Some(Method::ChannelFlow(flow)) if flow.active => self.pending_flows += 1,
            Some(Method::AccessRequest(_)) => self.pending_access_requests += 1,
            Some(request) => self.keep_request(&request, bytes, order),
            None => self.disable_resumption(INVALID_INPUT),
        }
        true
    }

    /// Whether a client with stale deliveries has cancelled all its consumers. If such a client
    /// requeues all its deliveries, that nack must reach the leader. Otherwise closing the channel
    /// would count as a failed delivery of those messages.
    fn is_ending_after_crash(&self) -> bool {
        if !self.deliveries.has_stale() || self.transaction.is_some() {
            return false;
        }
        let pending_cancels = self
            .requests
            .iter()
            .filter(|(_, request)| matches!(request, Method::BasicCancel(_)))
            .count();
        self.settings.consumers().len() <= pending_cancels
    }

    /// Records an ack, nack or reject. Returns whether the leader gets the settlement.
    #[inline]
    fn settle(&mut self, tag: u64, multiple: bool, order: u64) -> bool {
        let settlement = self.deliveries.settle(tag, multiple);
        let Some(transaction) = &mut self.transaction else {
            return matches!(settlement, SettlementTarget::Current(_));
        };
        match settlement {
            SettlementTarget::Current(count) => transaction.settled += count,
            // The transaction must not commit without this settlement, so the leader gets the
            // stale tag and refuses it.
            SettlementTarget::Stale => {}
            SettlementTarget::Ambiguous => return false,
        }
        transaction.last_settlement = Some(order);
        true
    }

    fn keep_request(&mut self, request: &Method<'_>, bytes: &[u8], order: u64) {
        let has_reply = match requests::has_reply(request) {
            Ok(has_reply) if self.unresumable_reason.is_none() => has_reply,
            Ok(_) => return,
            Err(reason) => return self.disable_resumption(reason),
        };

        let publishes = self.publishes.received;
        match (request, &mut self.transaction) {
            (Method::ConfirmSelect(_), _) => {
                self.outcomes.confirm_offset.get_or_insert(publishes);
            }
            (Method::TxSelect(_), None) => {
                self.transaction = Some(Transaction {
                    start: publishes,
                    ..Transaction::default()
                });
            }
            (Method::TxCommit(_), Some(transaction)) => transaction.settled = 0,
            (Method::TxRollback(_), Some(transaction)) => {
                self.deliveries.unsettled += std::mem::take(&mut transaction.settled);
            }
            _ => {}
        }

        self.requests.log.append(bytes);
        self.requests.log.finish_message(PendingRequest {
            input_position: order,
            preceding_publishes: publishes,
            has_reply,
        });
    }

    /// Follows a method from the leader.
    #[inline]
    pub(super) fn on_output(&mut self, method: &Method<'_>) {
        match method {
            Method::BasicDeliver(m) => self.on_deliveries(m.consumer_tag, m.delivery_tag, 1),
            Method::BasicAck(m) => self
                .outcomes
                .on_confirm_forwarded(m.delivery_tag, m.multiple),
            Method::BasicNack(m) => self
                .outcomes
                .on_confirm_forwarded(m.delivery_tag, m.multiple),
            Method::BasicReturn(_) => self.outcomes.on_return_forwarded(),
            Method::BasicCancel(m) => self.on_cancelled(m.consumer_tag),
            Method::ChannelOpenOk(_) => self.open_position = None,
            Method::ChannelFlowOk(_) => self.pending_flows = self.pending_flows.saturating_sub(1),
            Method::AccessRequestOk(_) => {
                self.pending_access_requests = self.pending_access_requests.saturating_sub(1);
            }
            Method::ChannelClose(_) => self.close(CloseInitiator::Leader),
            Method::ChannelCloseOk(_) => {
                self.closed_by.get_or_insert(CloseInitiator::Leader);
                self.close_position = None;
            }
            reply => self.on_reply(reply),
        }
    }

    /// Follows `count` deliveries to one consumer.
    pub(super) fn on_deliveries(&mut self, consumer_tag: &[u8], last_tag: u64, count: u64) {
        let consumer = self.settings.consumer(consumer_tag);
        let needs_ack = consumer.is_none_or(|consumer| !consumer.no_ack);
        let unsettled = if needs_ack { count } else { 0 };
        self.deliveries.deliver(last_tag, unsettled);
    }

    /// Removes a consumer that the leader has cancelled. If its `basic.consume` had `nowait` and no
    /// progress has covered it yet, that request is completed first.
    fn on_cancelled(&mut self, tag: &[u8]) {
        if self.settings.consumer(tag).is_none() {
            for _ in 0..self.requests.count_through_consume(tag) {
                self.complete_first_request(None);
            }
        }
        self.settings.cancel(tag);
    }

    /// Completes the request that `reply` answers, and those without a reply before it.
    pub(super) fn on_reply(&mut self, reply: &Method<'_>) {
        while self.first_request_has_reply() == Some(false) {
            self.complete_first_request(None);
        }
        let request = self.requests.iter().next().map(|(_, request)| request);
        if let Method::BasicGetOk(get_ok) = reply {
            let needs_ack = !matches!(request, Some(Method::BasicGet(get)) if get.no_ack);
            self.deliveries
                .deliver(get_ok.delivery_tag, needs_ack.into());
        }
        if !request.is_some_and(|request| requests::is_reply_to(&request, reply)) {
            return self.disable_resumption("a channel's replies do not match its requests");
        }
        self.complete_first_request(match reply {
            Method::QueueDeclareOk(m) => Some(m.queue),
            Method::BasicConsumeOk(m) => Some(m.consumer_tag),
            _ => None,
        });
        self.complete_executed_requests();
    }

    fn first_request_has_reply(&self) -> Option<bool> {
        let first = self.requests.log.iter().next();
        first.map(|(pending, _)| pending.has_reply)
    }

    /// Applies the oldest request to the channel's settings, and removes it. `name` is the queue or
    /// consumer tag in the reply.
    pub(super) fn complete_first_request(&mut self, name: Option<&[u8]>) {
        let Some((pending, request)) = self.requests.iter().next() else {
            return;
        };
        self.settings.apply(&request, name);
        self.publishes_before_reply = pending.preceding_publishes;
        if let (Method::TxCommit(_) | Method::TxRollback(_), Some(transaction)) =
            (request, &mut self.transaction)
        {
            transaction.start = pending.preceding_publishes;
            transaction
                .last_settlement
                .take_if(|last| *last < pending.input_position);
        }
        self.requests.complete_first();
    }

    /// Completes the executed requests that have no reply, and drops what is no longer needed.
    pub(super) fn complete_executed_requests(&mut self) {
        while self.requests.executed_count() > 0 && self.first_request_has_reply() == Some(false) {
            self.complete_first_request(None);
        }
        let droppable = self.droppable(self.publishes.executed);
        self.publishes.drop_through(droppable);
    }

    /// The last of the `executed` publishes that is not in an open transaction.
    fn droppable(&self, executed: u64) -> u64 {
        self.transaction
            .as_ref()
            .map_or(executed, |transaction| executed.min(transaction.start))
    }

    /// Drops all executed publishes, including those of an open transaction, which then cannot be
    /// sent again.
    pub(super) fn drop_executed_publishes(&mut self) {
        self.publishes.drop_through(self.publishes.executed);
    }

    /// Applies the leader's record of how many publishes and requests it has executed.
    pub(super) fn record_progress(&mut self, progress: &ChannelProgress) {
        self.is_open_recorded = true;
        if self.closed_by.is_some() || self.unresumable_reason.is_some() {
            return;
        }
        if progress.publishes > self.publishes.received
            || progress.requests > self.requests.completed + self.requests.log.count()
        {
            return self.disable_resumption("the leader counted more input than the client sent");
        }
        let droppable = self.droppable(progress.publishes);
        self.outcomes
            .record(progress, &mut self.publishes, droppable);
        self.publishes.executed = self.publishes.executed.max(progress.publishes);
        self.requests.executed = self.requests.executed.max(progress.requests);
        self.complete_executed_requests();
    }
}

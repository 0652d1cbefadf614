//! The relay's state for one channel, from the client's `channel.open` to the end of the closing
//! handshake.
//!
//! The *relay* forwards a client's connection to the *leader*, the node that runs its virtual host.
//! It keeps copies of the client's publishes and requests, so that it can *resume* the channel on
//! the next leader after a crash. The leader's *progress* records say how much of that input it has
//! executed. Each piece of input has a *position*, which gives its order within the connection.
//!
//! A request is *complete* when the client has its reply. A request without a reply is complete
//! when it is known to be executed.
//!
//! A *settlement* is an ack, nack or reject of a delivery. A delivery is *stale* if it came from a
//! leader that has crashed.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "all other methods are requests or their replies"
)]

use menzil_core::resume::{ChannelProgress, ChannelState, RelayNotice};

use super::Disposition;
use super::answers::PublishOutcomes;
use super::channels::MemoryUsage;
use super::content::{PUBLISH_PREFIX, decode_method, simple_message_length, write_method};
use super::deliveries::{Deliveries, SettlementTarget};
use super::publishes::Publishes;
use super::requests::{self, INVALID_INPUT, PendingRequest, Requests};
use super::settings::ChannelSettings;
use crate::frame::{Frame, METHOD};
use crate::methods::{BasicCancel, ChannelCloseOk, Method};
use crate::suspended::SentConfirms;

#[derive(Debug, Default)]
pub(super) struct Channel {
    pub(super) number: u16,
    /// The serial number of this channel's `channel.open` within the connection. Progress records
    /// call it `open_ordinal`.
    pub(super) generation: u64,
    /// The position of the client's `channel.open` in its input, while that is unanswered.
    pub(super) open_position: Option<u64>,
    /// The position of the client's `channel.close`, while that is unanswered.
    pub(super) close_position: Option<u64>,
    /// Whether progress has shown that the leader opened the channel.
    pub(super) is_open_recorded: bool,
    /// Who has sent the client a `channel.close`.
    pub(super) closed_by: Option<CloseInitiator>,
    /// Whether the client has yet to answer that close.
    pub(super) awaits_close_ok: bool,
    /// Why the channel cannot be resumed. Its input is then not kept.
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
    /// The unanswered `channel.flow` and `access.request` methods, which progress records do not
    /// count.
    pub(super) pending_flows: u64,
    pub(super) pending_access_requests: u64,
    /// The number of the last publish before the latest complete request. All publishes up to this
    /// one must have been executed.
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
    pub(super) preceding_publishes: u64,
    /// The position of the last settlement, until a later commit or rollback is complete.
    pub(super) last_settlement: Option<u64>,
    /// The deliveries that a rollback would make unsettled again.
    settled_count: u64,
}

impl Channel {
    pub(super) fn new(number: u16, generation: u64, position: u64) -> Self {
        Self {
            number,
            generation,
            open_position: Some(position),
            ..Self::default()
        }
    }

    /// Creates the channel from the state that was handed over in a *move*, a planned change of
    /// leader.
    pub(super) fn after_move(state: &ChannelState, confirms: Option<&SentConfirms>) -> Self {
        let progress = &state.progress;
        // The relay lacks the publishes of a transaction that was open during the move. Counting
        // the last publish as part of that transaction makes a later resumption see that a publish
        // is missing, and close the channel.
        let transaction = state.is_transactional.then(|| Transaction {
            preceding_publishes: if state.pending_work.has_publishes {
                progress.publishes.saturating_sub(1)
            } else {
                progress.publishes
            },
            last_settlement: (state.pending_work.settlements > 0).then_some(0),
            settled_count: state.pending_work.settlements,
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
    pub(super) fn close(&mut self, initiator: CloseInitiator) {
        *self = Self {
            number: self.number,
            generation: self.generation,
            close_position: self.close_position,
            closed_by: Some(initiator),
            awaits_close_ok: true,
            ..Self::default()
        };
    }

    /// Whether either side has sent `channel.close`.
    #[inline]
    pub(super) fn is_closing(&self) -> bool {
        self.closed_by.is_some() || self.close_position.is_some()
    }

    #[inline]
    fn is_resumable(&self) -> bool {
        self.unresumable_reason.is_none()
    }

    /// Whether both sides have finished with the channel.
    #[inline]
    pub(super) fn has_ended(&self) -> bool {
        self.closed_by.is_some() && !self.awaits_close_ok && self.close_position.is_none()
    }

    /// Records why the channel cannot be resumed, and drops its kept input.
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
        let log_bytes = self.publishes.log.complete_bytes() + self.requests.log.complete_bytes();
        let pending_open_bytes = if self.open_position.is_some() {
            size_of::<Self>()
        } else {
            0
        };
        MemoryUsage {
            complete_bytes: log_bytes + self.outcomes.return_bytes + pending_open_bytes,
            incomplete_bytes: self.publishes.log.incomplete_bytes(),
        }
    }

    pub(super) fn shrink(&mut self) {
        self.publishes.log.shrink();
        self.requests.log.shrink();
    }

    /// Tracks a frame from the client, other than `channel.open`.
    #[inline]
    pub(super) fn on_input(
        &mut self,
        frame: Frame<'_>,
        bytes: &[u8],
        position: u64,
        to_client: &mut Vec<u8>,
    ) -> Disposition {
        if self.is_closing() {
            return self.on_input_while_closing(frame, position, to_client);
        }
        let is_part_of_publish = frame.kind != METHOD
            || frame.payload.starts_with(&PUBLISH_PREFIX)
            || self.publishes.has_incomplete_message();
        if !is_part_of_publish {
            return self.on_method(decode_method(frame), bytes, position);
        }
        if self.is_resumable() && self.publishes.add_frame(frame, bytes, position).is_err() {
            self.disable_resumption(INVALID_INPUT);
        }
        Disposition::Forward
    }

    /// Keeps the complete publishes at the start of `bytes` that have at most one body frame each.
    /// Advances `position` for each publish, and returns their total length in bytes.
    #[inline]
    pub(super) fn on_publishes(
        &mut self,
        bytes: &[u8],
        frame_max: u32,
        position: &mut u64,
    ) -> usize {
        let keeps_input = !self.is_closing() && self.is_resumable();
        if !keeps_input || self.publishes.has_incomplete_message() {
            return 0;
        }
        let start_position = *position;
        let length = self.publishes.log.append_messages(bytes, |rest| {
            let length = simple_message_length(rest, self.number, PUBLISH_PREFIX, frame_max)?;
            *position += 1;
            Some((length, *position))
        });
        self.publishes.received += *position - start_position;
        length
    }

    /// Tracks the closing handshake.
    fn on_input_while_closing(
        &mut self,
        frame: Frame<'_>,
        position: u64,
        out: &mut Vec<u8>,
    ) -> Disposition {
        let is_closed_by_relay = self.closed_by == Some(CloseInitiator::Relay);
        match decode_method(frame) {
            Some(Method::ChannelCloseOk(_)) => self.awaits_close_ok = false,
            Some(Method::ChannelClose(_)) if is_closed_by_relay => self.write_close_ok(out),
            Some(Method::ChannelClose(_)) => self.close_position = Some(position),
            _ => {}
        }
        if is_closed_by_relay {
            Disposition::Discard
        } else {
            Disposition::Forward
        }
    }

    pub(super) fn write_close_ok(&self, out: &mut Vec<u8>) {
        write_method(self.number, &Method::ChannelCloseOk(ChannelCloseOk {}), out);
    }

    /// Tracks a method other than `basic.publish`; `None` stands for one that cannot be decoded.
    fn on_method(
        &mut self,
        method: Option<Method<'_>>,
        bytes: &[u8],
        position: u64,
    ) -> Disposition {
        match method {
            Some(Method::BasicAck(m)) => return self.settle(m.delivery_tag, m.multiple, position),
            Some(Method::BasicNack(m)) => {
                let requeues_all = m.requeue && m.multiple && m.delivery_tag == 0;
                if requeues_all && self.is_shutting_down_with_stale_deliveries() {
                    self.deliveries.clear_stale();
                }
                return self.settle(m.delivery_tag, m.multiple, position);
            }
            Some(Method::BasicReject(m)) => {
                let multiple = false;
                return self.settle(m.delivery_tag, multiple, position);
            }
            Some(Method::ChannelClose(_)) => self.close_position = Some(position),
            Some(Method::ChannelFlow(flow)) if flow.active => self.pending_flows += 1,
            Some(Method::AccessRequest(_)) => self.pending_access_requests += 1,
            Some(request) => self.keep_request(&request, bytes, position),
            None => self.disable_resumption(INVALID_INPUT),
        }
        Disposition::Forward
    }

    /// Whether a client with stale deliveries has cancelled all its consumers. If such a client
    /// requeues all its deliveries, the nack must not be discarded as referring only to stale
    /// deliveries. If the leader did not get the nack, closing the channel would count as a failed
    /// delivery of those messages.
    fn is_shutting_down_with_stale_deliveries(&self) -> bool {
        if !self.deliveries.has_stale() || self.transaction.is_some() {
            return false;
        }
        let pending_cancels = self
            .requests
            .iter()
            .filter(|(_, request)| matches!(request, Method::BasicCancel(_)))
            .count();
        self.settings.consumer_count() <= pending_cancels
    }

    /// Records an ack, nack or reject.
    #[inline]
    fn settle(&mut self, tag: u64, multiple: bool, position: u64) -> Disposition {
        let settlement = self.deliveries.settle(tag, multiple);
        let Some(transaction) = &mut self.transaction else {
            return match settlement {
                SettlementTarget::Current(_) => Disposition::Forward,
                SettlementTarget::BatchThrough(tag) => Disposition::ForwardWithTag(tag),
                SettlementTarget::Stale | SettlementTarget::Ambiguous => Disposition::Discard,
            };
        };
        match settlement {
            SettlementTarget::Current(count) => transaction.settled_count += count,
            // The transaction must not commit without this settlement, so the leader gets the
            // stale tag and refuses it.
            SettlementTarget::Stale | SettlementTarget::BatchThrough(_) => {}
            SettlementTarget::Ambiguous => return Disposition::Discard,
        }
        transaction.last_settlement = Some(position);
        Disposition::Forward
    }

    /// Whether a method can be inserted into the channel's input now.
    pub(super) fn can_send_notice(&self) -> bool {
        self.is_resumable() && !self.is_closing() && !self.publishes.has_incomplete_message()
    }

    /// Sends a notice to the leader, which counts it as a request of the client.
    pub(super) fn send_notice(&mut self, notice: RelayNotice, position: u64, out: &mut Vec<u8>) {
        let tag = notice.to_tag();
        let cancel = Method::BasicCancel(BasicCancel {
            consumer_tag: tag.as_bytes(),
            nowait: true,
        });
        let mut frame = Vec::new();
        write_method(self.number, &cancel, &mut frame);
        self.keep_request(&cancel, &frame, position);
        out.append(&mut frame);
    }

    fn keep_request(&mut self, request: &Method<'_>, bytes: &[u8], position: u64) {
        let has_reply = match requests::has_reply(request) {
            // A channel that cannot be resumed keeps no requests.
            Ok(has_reply) if self.is_resumable() => has_reply,
            Ok(_) => return,
            Err(reason) => return self.disable_resumption(reason),
        };

        let publishes = self.publishes.received;
        match (request, &mut self.transaction) {
            (Method::ConfirmSelect(_), _) => {
                self.outcomes.confirm_offset.get_or_insert(publishes);
            }
            (Method::TxSelect(_), None) => {
                self.deliveries.reserved_prefetch = 0;
                self.transaction = Some(Transaction {
                    preceding_publishes: publishes,
                    ..Transaction::default()
                });
            }
            (Method::BasicRecover(_) | Method::BasicRecoverAsync(_), _) => {
                self.deliveries.recover();
            }
            (Method::TxCommit(_), Some(transaction)) => transaction.settled_count = 0,
            (Method::TxRollback(_), Some(transaction)) => {
                self.deliveries.unsettled += std::mem::take(&mut transaction.settled_count);
            }
            _ => {}
        }

        self.requests.log.append(bytes);
        self.requests.log.finish_message(PendingRequest {
            input_position: position,
            preceding_publishes: publishes,
            has_reply,
        });
    }

    /// Tracks a method from the leader, which is at the start of `frames`.
    #[inline]
    pub(super) fn on_output(&mut self, method: &Method<'_>, frames: &[u8]) {
        match method {
            Method::BasicDeliver(m) => {
                self.on_deliveries(m.consumer_tag, m.delivery_tag, 1, frames);
            }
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

    /// Tracks `count` deliveries to one consumer, the last of which is at the start of `frames`.
    pub(super) fn on_deliveries(
        &mut self,
        consumer_tag: &[u8],
        last_tag: u64,
        count: u64,
        frames: &[u8],
    ) {
        if self.requests.log.count() > 0
            && !self.settings.has_consumer(consumer_tag)
            && self.requests.count_through_consume(consumer_tag) > 0
        {
            self.settings
                .record_early_delivery(consumer_tag, last_tag, frames);
        }
        let holder = self
            .settings
            .record_delivery(consumer_tag, last_tag, frames);
        let unsettled = if let Some(holder) = holder {
            self.deliveries.held.add(holder, last_tag, count);
            count
        } else {
            0
        };
        self.deliveries.deliver(last_tag, unsettled);
    }

    /// Removes a consumer that the leader has cancelled. If its `basic.consume` had `nowait` and no
    /// progress has covered it yet, that request is completed first.
    fn on_cancelled(&mut self, tag: &[u8]) {
        if !self.settings.has_consumer(tag) {
            for _ in 0..self.requests.count_through_consume(tag) {
                self.complete_first_request();
            }
        }
        self.settings.cancel(tag, &self.deliveries);
    }

    /// Completes the request that `reply` answers, and those without a reply before it.
    pub(super) fn on_reply(&mut self, reply: &Method<'_>) {
        while self.is_first_request_without_reply() {
            self.complete_first_request();
        }
        let request = self.requests.iter().next().map(|(_, request)| request);
        if let Method::BasicRecoverOk(_) = reply {
            self.deliveries.unsettled = 0;
        }
        if let Method::BasicGetOk(get_ok) = reply {
            if self.settings.consumer_count() == 0 {
                // The client has asked for each delivery, so its next tag 0 includes this one.
                self.deliveries.include_stale_in_tag_zero();
            }
            let needs_ack = !matches!(request, Some(Method::BasicGet(get)) if get.no_ack);
            self.deliveries
                .deliver(get_ok.delivery_tag, needs_ack.into());
            if needs_ack && let Some(Method::BasicGet(get)) = &request {
                let tag = get_ok.delivery_tag;
                let recipient = self.settings.record_get(get.queue, tag, &self.deliveries);
                self.deliveries.held.add(recipient, tag, 1);
            }
        }
        if !request.is_some_and(|request| requests::is_reply_to(&request, reply)) {
            return self.disable_resumption("a channel's replies do not match its requests");
        }

        let name = match reply {
            Method::QueueDeclareOk(m) => Some(m.queue),
            Method::BasicConsumeOk(m) => Some(m.consumer_tag),
            _ => None,
        };
        self.complete_first_request_with_name(name);
        self.complete_executed_requests();
    }

    fn is_first_request_without_reply(&self) -> bool {
        let first = self.requests.log.iter().next();
        first.is_some_and(|(pending, _)| !pending.has_reply)
    }

    pub(super) fn complete_first_request(&mut self) {
        self.complete_first_request_with_name(None);
    }

    /// Applies the oldest request to the channel's settings, and removes it. `name` is the queue or
    /// consumer tag in the reply.
    fn complete_first_request_with_name(&mut self, name: Option<&[u8]>) {
        let Some((pending, request)) = self.requests.iter().next() else {
            return;
        };
        self.settings.apply(&request, name, &self.deliveries);
        self.publishes_before_reply = pending.preceding_publishes;
        if let (Method::TxCommit(_) | Method::TxRollback(_), Some(transaction)) =
            (request, &mut self.transaction)
        {
            transaction.preceding_publishes = pending.preceding_publishes;
            transaction
                .last_settlement
                .take_if(|last| *last < pending.input_position);
        }
        self.requests.complete_first();
    }

    /// Completes the executed requests that have no reply, and drops what is no longer needed.
    pub(super) fn complete_executed_requests(&mut self) {
        while self.requests.executed_count() > 0 && self.is_first_request_without_reply() {
            self.complete_first_request();
        }
        let last_droppable = self.last_droppable(self.publishes.executed);
        self.publishes.drop_through(last_droppable);
    }

    /// The last of the `executed` publishes that is not in an open transaction.
    fn last_droppable(&self, executed: u64) -> u64 {
        self.transaction.as_ref().map_or(executed, |transaction| {
            executed.min(transaction.preceding_publishes)
        })
    }

    /// Drops all executed publishes, including those of an open transaction, which then cannot be
    /// sent again.
    pub(super) fn drop_executed_publishes(&mut self) {
        self.publishes.drop_through(self.publishes.executed);
    }

    /// Applies the leader's record of how many publishes and requests it has executed.
    pub(super) fn record_progress(&mut self, progress: &ChannelProgress) {
        self.is_open_recorded = true;
        if self.closed_by.is_some() || !self.is_resumable() {
            return;
        }

        let received_requests = self.requests.completed + self.requests.log.count();
        if progress.publishes > self.publishes.received || progress.requests > received_requests {
            return self.disable_resumption("the leader counted more input than the client sent");
        }
        let last_droppable = self.last_droppable(progress.publishes);
        self.outcomes
            .record(progress, &mut self.publishes, last_droppable);
        self.publishes.executed = self.publishes.executed.max(progress.publishes);
        self.requests.executed = self.requests.executed.max(progress.requests);
        self.complete_executed_requests();
    }
}

//! Resumes a relayed connection after its leader has crashed.
//!
//! The *relay* forwards a client's connection to the *leader*, the node that runs its virtual host.
//! It keeps copies of the client's publishes and requests, and the leader's *progress* record
//! counts those that were executed. After a crash, the relay answers the executed input itself, and
//! sends the rest to the next leader.
//!
//! An *opening* is one use of a channel number, from open to close. Its *generation* is a serial
//! number within the connection.
//!
//! Input that is sent again gets higher publish numbers, request numbers and generations than any
//! progress record has. If the next leader crashes too, an old record therefore cannot make that
//! input look executed.

use std::collections::VecDeque;

use menzil_core::DIRECT_REPLY_TO;
use menzil_core::resume::{
    ChannelProgress, ChannelState, ClientState, ConsumerState, PendingWork, RelayOutput,
};

use super::AmqpRelay;
use super::channel::{Channel, CloseInitiator};
use super::content::write_method;
use super::output::OutputBuffer;
use super::requests::{is_idempotent, success_reply};
use crate::methods::{
    AccessRequestOk, ChannelClose, ChannelFlowOk, ChannelOpen, ChannelOpenOk, ConnectionClose,
    Method,
};
use crate::violation::{Code, Violation};

/// A piece of input that is sent again.
enum Input<'a> {
    Frames(&'a [u8]),
    /// The `channel.open` of this channel.
    Open(u16),
    /// The `channel.close` of this channel.
    Close(u16),
}

impl AmqpRelay {
    /// Sends the client its missing replies and the next leader the kept input. Returns the state
    /// that this leader must restore, or else the reason for closing the connection.
    pub(super) fn continue_after_crash(
        &mut self,
        out: &mut RelayOutput,
    ) -> Result<ClientState, &'static str> {
        if let Some(reason) = self.unresumable_reason {
            return Err(reason);
        }
        if !self.is_handshake_complete {
            return Err("the connection was not open yet");
        }

        // The old leader's incomplete message never reached the client, and is dropped.
        self.output = OutputBuffer::default();
        self.input.reset_for_new_leader();
        let mut state = ClientState {
            channels_opened: self.channels_opened,
            channels: Vec::new(),
        };
        let mut remaining = Vec::new();
        for mut openings in self.channels.take_all() {
            state
                .channels
                .extend(resume_openings(&mut openings, &mut out.to_client)?);
            remaining.extend(openings);
        }

        // The client will process no more deliveries, so do not restore consumers that would lose
        // messages.
        if self.has_client_closed || self.is_client_gone {
            for channel in &mut state.channels {
                channel.consumers.retain(is_safe_without_client);
            }
        }
        self.assign_new_generations(&mut remaining);

        // Input that was waiting for the old leader is replaced by the kept copies.
        out.to_leader.clear();
        self.write_kept_input(&remaining, &mut out.to_leader);
        for channel in remaining {
            self.channels.add(channel);
        }
        self.stale_watch.start();
        Ok(state)
    }

    /// Gives new generations to the openings whose `channel.open` is sent again, in the client's
    /// order.
    fn assign_new_generations(&mut self, channels: &mut [Channel]) {
        let mut unopened: Vec<_> = channels
            .iter_mut()
            .filter(|channel| channel.open_position.is_some())
            .collect();
        unopened.sort_unstable_by_key(|channel| channel.open_position);
        for channel in unopened {
            self.channels_opened += 1;
            channel.generation = self.channels_opened;
        }
    }

    /// Writes the kept input of all channels, in the order in which the client sent it.
    fn write_kept_input(&self, channels: &[Channel], out: &mut Vec<u8>) {
        let mut inputs: Vec<_> = self
            .secret_updates
            .iter()
            .map(|(position, frame)| (*position, Input::Frames(frame.as_bytes())))
            .chain(channels.iter().flat_map(Channel::kept_input))
            .collect();
        inputs.sort_by_key(|(position, _)| *position);
        for (_, input) in inputs {
            match input {
                Input::Frames(frames) => out.extend_from_slice(frames),
                Input::Open(number) => {
                    let open = ChannelOpen { out_of_band: b"" };
                    write_method(number, &Method::ChannelOpen(open), out);
                }
                Input::Close(number) => write_method(number, &CHANNEL_CLOSE, out),
            }
        }
        if self.has_client_closed {
            write_method(0, &CONNECTION_CLOSE, out);
        }
    }
}

/// Resumes one channel number. Openings that the old leader has closed are finished, and the next
/// opening is resumed. Any later openings were not executed, so all their input is sent again.
/// Returns the state to restore, or `None` if the channel is closed. An error closes the
/// connection.
fn resume_openings(
    openings: &mut VecDeque<Channel>,
    out: &mut Vec<u8>,
) -> Result<Option<ChannelState>, &'static str> {
    if let Some(reason) = openings
        .iter()
        .find_map(|channel| channel.unresumable_reason)
    {
        return Err(reason);
    }

    while let Some(mut channel) = openings.pop_front() {
        if channel.closed_by.is_some() {
            channel.take_over_close(out);
        } else if openings.iter().any(|later| later.is_open_recorded) {
            channel.finish_executed_close(out)?;
            continue;
        } else if let Err(reason) = channel.resume(out) {
            channel.close_unresumable(reason, out);
        }
        if channel.has_ended() {
            continue;
        }

        let is_open = channel.closed_by.is_none();
        let is_reopened_while_closing = !is_open && !openings.is_empty();
        // The relay keeps no copy of `channel.flow` or `access.request` to send again, so a later
        // opening would never get those replies.
        if is_reopened_while_closing || openings.iter().any(Channel::awaits_flow_or_access_reply) {
            return Err(REOPENED_TOO_EARLY);
        }
        let state = is_open.then(|| channel.state());
        openings.push_front(channel);
        return Ok(state);
    }
    Ok(None)
}

impl Channel {
    fn awaits_flow_or_access_reply(&self) -> bool {
        self.pending_flows > 0 || self.pending_access_requests > 0
    }

    /// Sends the client a `channel.close` that says why the channel cannot be resumed.
    fn close_unresumable(&mut self, reason: &str, out: &mut Vec<u8>) {
        let text = format!("the leader of the virtual host changed, and {reason}");
        Violation::new(Code::PreconditionFailed, text).write_channel_close(self.number, out);
        self.close(CloseInitiator::Relay);
        self.take_over_close(out);
    }

    /// Completes a closing handshake that the next leader knows nothing of.
    fn take_over_close(&mut self, out: &mut Vec<u8>) {
        self.closed_by = Some(CloseInitiator::Relay);
        if self.close_position.take().is_some() {
            self.write_close_ok(out);
        }
    }

    /// Answers the requests and the close of an opening whose number the old leader has opened
    /// again. The old leader has then executed everything up to the close, but may no longer have
    /// this opening's progress.
    fn finish_executed_close(&mut self, out: &mut Vec<u8>) -> Result<(), &'static str> {
        self.answer_executed(out).map_err(|_| REOPENED_TOO_EARLY)?;
        let lacks_confirms = self.outcomes.confirm_offset.is_some()
            && self.publishes.executed < self.publishes.received;
        if lacks_confirms || self.requests.iter().any(|(pending, _)| pending.has_reply) {
            return Err(REOPENED_TOO_EARLY);
        }
        self.write_close_ok(out);
        Ok(())
    }

    /// Prepares the channel for the next leader. An error is the reason for closing it.
    fn resume(&mut self, out: &mut Vec<u8>) -> Result<(), &'static str> {
        self.answer_executed(out)?;
        if let Err(reason) = self.check_kept_input() {
            if self.settings.is_confirming {
                self.outcomes
                    .write_nacks(self.number, self.publishes.received, out);
            }
            return Err(reason);
        }

        self.deliveries.mark_all_stale();
        self.deliveries.owes_notice = self.settings.update_histories(&self.deliveries);
        if self.transaction.is_none() {
            self.deliveries
                .reserve_prefetch(self.settings.sole_prefetch());
        }
        // The incomplete requests are sent again, so their numbers continue after the executed
        // ones.
        self.requests.completed = self.requests.executed;
        if let Some(transaction) = &mut self.transaction {
            // The executed publishes of the open transaction are sent again under new numbers.
            let resent_count = self
                .publishes
                .executed
                .saturating_sub(transaction.preceding_publishes);
            transaction.preceding_publishes += resent_count;
            self.publishes.received += resent_count;
            for pending in self.requests.log.items_mut() {
                pending.preceding_publishes += resent_count;
            }
        }
        Ok(())
    }

    /// Writes the replies, returns and confirms that the client lacks, up to the first request
    /// whose reply is unknown.
    fn answer_executed(&mut self, out: &mut Vec<u8>) -> Result<(), &'static str> {
        let number = self.number;
        if self.open_position.take().is_some() {
            let open_ok = ChannelOpenOk { channel_id: b"" };
            write_method(number, &Method::ChannelOpenOk(open_ok), out);
        }

        self.infer_executed_publishes();
        // The returns of a transaction precede its commit-ok.
        self.outcomes.write_returns(out)?;
        self.write_success_replies(out);
        self.write_flow_and_access_replies(out);
        if self.settings.is_confirming {
            self.outcomes
                .write_confirms(number, self.publishes.executed, out)?;
        }
        Ok(())
    }

    /// Advances the count of executed publishes. The client's confirms and replies prove that the
    /// earlier publishes were executed.
    fn infer_executed_publishes(&mut self) {
        let last_proven = self
            .outcomes
            .last_confirmed()
            .max(self.publishes_before_reply);
        if last_proven > self.publishes.executed {
            self.publishes.executed = last_proven.min(self.publishes.received);
            self.outcomes.mark_unknown_through(last_proven);
        }
    }

    /// Answers the executed requests, up to the first whose reply only the old leader knew.
    fn write_success_replies(&mut self, out: &mut Vec<u8>) {
        self.complete_executed_requests();
        while self.requests.executed_count() > 0 {
            let first = self.requests.iter().next();
            let Some(reply) = first.and_then(|(_, request)| success_reply(&request)) else {
                break;
            };
            write_method(self.number, &reply, out);
            self.complete_first_request();
            self.complete_executed_requests();
        }
    }

    fn write_flow_and_access_replies(&mut self, out: &mut Vec<u8>) {
        for _ in 0..std::mem::take(&mut self.pending_flows) {
            let flow_ok = ChannelFlowOk { active: true };
            write_method(self.number, &Method::ChannelFlowOk(flow_ok), out);
        }
        for _ in 0..std::mem::take(&mut self.pending_access_requests) {
            let request_ok = AccessRequestOk { ticket: 1 };
            write_method(self.number, &Method::AccessRequestOk(request_ok), out);
        }
    }

    /// Checks that sending the kept input again has the effect that the client expects.
    fn check_kept_input(&self) -> Result<(), &'static str> {
        let count = self.requests.executed_count();
        let can_repeat = self
            .requests
            .iter()
            .take(count)
            .enumerate()
            .all(|(index, (_, request))| is_idempotent(&request, index + 1 == count));
        let is_count_unreliable =
            self.close_position.is_some() && self.requests.may_have_skipped_a_get();
        if !can_repeat || is_count_unreliable {
            return Err("the reply to an executed request was lost");
        }
        if let Some(transaction) = &self.transaction {
            if transaction.last_settlement.is_some() || self.deliveries.unsettled > 0 {
                return Err("the deliveries of this transactional channel were requeued");
            }
            if self.publishes.last_dropped() > transaction.preceding_publishes {
                return Err("the open transaction was rolled back");
            }
        }
        if self.publishes.has_discarded_message() {
            return Err("a message was too large to be sent again");
        }
        Ok(())
    }

    /// Returns the state from which the next leader restores the channel.
    fn state(&self) -> ChannelState {
        let settings = &self.settings;
        let publishes = self.publishes.executed;
        let confirm_offset = if settings.is_confirming {
            self.outcomes.confirm_offset
        } else {
            None
        };
        let mut consumers = settings.consumers();
        if self.close_position.is_some() {
            consumers.retain(is_safe_without_client);
        }

        ChannelState {
            progress: ChannelProgress {
                channel: self.number,
                open_ordinal: self.generation,
                publishes,
                requests: self.requests.executed,
                returned: self.outcomes.return_count,
                outcomes: Vec::new(),
                outcomes_dropped_through: 0,
            },
            last_tag: self.deliveries.last_tag,
            last_confirm: confirm_offset
                .map(|confirm_offset| publishes.saturating_sub(confirm_offset)),
            is_transactional: settings.is_transactional,
            pending_work: PendingWork::default(),
            resent_requests: self.requests_through_last_consume(),
            resent_publishes: self.publishes.log.count(),
            prefetch_next: settings.consumer_prefetch,
            prefetch_channel: settings.channel_prefetch,
            last_queue: settings.last_queue.clone(),
            consumers,
            held_queues: settings.held_queues(),
            reserved_prefetch: self.deliveries.reserved_prefetch,
        }
    }

    fn requests_through_last_consume(&self) -> u32 {
        (1..)
            .zip(self.requests.iter())
            .filter(|(_, (_, request))| matches!(request, Method::BasicConsume(_)))
            .last()
            .map_or(0, |(count, _)| count)
    }

    /// Returns the channel's input to send again, each piece with its position in the client's
    /// input.
    fn kept_input(&self) -> impl Iterator<Item = (u64, Input<'_>)> {
        let publishes = self
            .publishes
            .log
            .iter()
            .map(|(position, frames)| (*position, frames));
        let requests = self
            .requests
            .log
            .iter()
            .map(|(pending, frame)| (pending.input_position, frame));
        // An incomplete message is sorted last, because the client's next input continues it.
        let incomplete = (u64::MAX, self.publishes.log.incomplete_frames());
        let open = self
            .open_position
            .map(|position| (position, Input::Open(self.number)));
        let close = self
            .close_position
            .map(|position| (position, Input::Close(self.number)));

        publishes
            .chain(requests)
            .chain([incomplete])
            .map(|(position, frames)| (position, Input::Frames(frames)))
            .chain(open)
            .chain(close)
    }
}

/// Whether a consumer whose client no longer reads can continue without a loss of messages. A
/// `no_ack` consumer cannot, because its messages are removed when they are sent.
fn is_safe_without_client(consumer: &ConsumerState) -> bool {
    !consumer.no_ack || consumer.queue.as_bytes() == DIRECT_REPLY_TO
}

const REOPENED_TOO_EARLY: &str =
    "a channel was opened again before its earlier requests were answered";

const CHANNEL_CLOSE: Method<'static> = Method::ChannelClose(ChannelClose {
    reply_code: 200,
    reply_text: b"",
    class_id: 0,
    method_id: 0,
});

const CONNECTION_CLOSE: Method<'static> = Method::ConnectionClose(ConnectionClose {
    reply_code: 200,
    reply_text: b"",
    class_id: 0,
    method_id: 0,
});

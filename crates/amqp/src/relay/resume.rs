//! Continues after the leader's crash: answers what was executed, and sends the rest again.
//!
//! Input that is sent again gets numbers above all progress so far, and a `channel.open` gets a new
//! opening. If the next leader crashes too, old progress therefore covers none of it.
//!
//! The relay, which forwards the connection, *keeps* copies of the client's publishes and requests.
//! A leader's *progress* counts those that its shard has executed. An *opening* is one use of a
//! channel number, from open to close, and has a serial number of its own.

use std::collections::VecDeque;

use menzil_core::DIRECT_REPLY_TO;
use menzil_core::resume::{ChannelProgress, ChannelState, ClientState, ConsumerState, RelayOutput};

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
        if !self.is_open {
            return Err("the connection was not open yet");
        }

        // The old leader's incomplete message never reached the client, and is dropped.
        self.output = OutputBuffer::default();
        self.input.reset_for_new_leader();
        let mut state = ClientState {
            channels_opened: self.openings,
            channels: Vec::new(),
        };
        let mut remaining = Vec::new();
        for mut openings in self.channels.take_all() {
            state
                .channels
                .extend(resume_openings(&mut openings, &mut out.to_client)?);
            remaining.extend(openings);
        }

        if self.has_client_closed || self.is_client_gone {
            for channel in &mut state.channels {
                channel.consumers.retain(is_safe_without_client);
            }
        }
        self.assign_new_openings(&mut remaining);

        // Input that was waiting for the old leader is replaced by the kept copies.
        out.to_leader.clear();
        self.write_kept_input(&remaining, &mut out.to_leader);
        for channel in remaining {
            self.channels.add(channel);
        }
        Ok(state)
    }

    /// Numbers the openings whose `channel.open` is sent again, in the client's order.
    fn assign_new_openings(&mut self, channels: &mut [Channel]) {
        let mut unopened: Vec<_> = channels
            .iter_mut()
            .filter(|channel| channel.open_position.is_some())
            .collect();
        unopened.sort_unstable_by_key(|channel| channel.open_position);
        for channel in unopened {
            self.openings += 1;
            channel.generation = self.openings;
        }
    }

    /// Writes the kept input of all channels, in the order in which the client sent it.
    fn write_kept_input(&self, channels: &[Channel], out: &mut Vec<u8>) {
        let mut inputs: Vec<_> = self
            .secrets
            .iter()
            .map(|(order, frame)| (*order, Input::Frames(frame.as_bytes())))
            .chain(channels.iter().flat_map(Channel::kept_input))
            .collect();
        inputs.sort_by_key(|(order, _)| *order);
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

/// Resumes one channel number. Openings that the shard has closed are finished, and the next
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
            let text = format!("the leader of the virtual host changed, and {reason}");
            Violation::new(Code::PreconditionFailed, text).write_channel_close(channel.number, out);
            channel.close(CloseInitiator::Relay);
            channel.take_over_close(out);
        }
        if channel.has_ended() {
            continue;
        }
        // The relay answers `channel.flow` and `access.request` only for the resumed opening, and
        // keeps no copy of them, so a later opening would never get those replies.
        let has_own_replies =
            |later: &Channel| later.pending_flows + later.pending_access_requests > 0;
        let is_open = channel.closed_by.is_none();
        if (!is_open && !openings.is_empty()) || openings.iter().any(has_own_replies) {
            return Err(REOPENED);
        }
        let state = is_open.then(|| channel.state());
        openings.push_front(channel);
        return Ok(state);
    }
    Ok(None)
}

impl Channel {
    /// Completes a closing handshake that the next leader knows nothing of.
    fn take_over_close(&mut self, out: &mut Vec<u8>) {
        self.closed_by = Some(CloseInitiator::Relay);
        if self.close_position.take().is_some() {
            self.write_close_ok(out);
        }
    }

    /// Answers the requests and the close of an opening whose number the shard has opened again.
    /// The shard has then executed everything up to the close, but may no longer have this
    /// opening's progress.
    fn finish_executed_close(&mut self, out: &mut Vec<u8>) -> Result<(), &'static str> {
        self.answer_executed(out).map_err(|_| REOPENED)?;
        let lacks_confirms = self.outcomes.confirm_offset.is_some()
            && self.publishes.executed < self.publishes.received;
        if lacks_confirms || self.requests.iter().any(|(pending, _)| pending.has_reply) {
            return Err(REOPENED);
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
        self.requests.completed = self.requests.executed;
        if let Some(open) = &mut self.transaction {
            // The executed publishes of the open transaction are sent again under new numbers.
            let repeated = self.publishes.executed.saturating_sub(open.start);
            open.start += repeated;
            self.publishes.received += repeated;
            for pending in self.requests.log.items_mut() {
                pending.preceding_publishes += repeated;
            }
        }
        Ok(())
    }

    /// Writes the replies, returns and confirms that the client lacks, up to the first request whose
    /// reply is unknown.
    fn answer_executed(&mut self, out: &mut Vec<u8>) -> Result<(), &'static str> {
        let number = self.number;
        if self.open_position.take().is_some() {
            let open_ok = ChannelOpenOk { channel_id: b"" };
            write_method(number, &Method::ChannelOpenOk(open_ok), out);
        }

        // The client's confirms and replies prove that the earlier publishes were executed.
        let proven = self
            .outcomes
            .last_confirmed()
            .max(self.publishes_before_reply);
        if proven > self.publishes.executed {
            self.publishes.executed = proven.min(self.publishes.received);
            self.outcomes.mark_unknown_through(proven);
        }

        // The returns of a transaction precede its commit-ok.
        self.outcomes.write_returns(out)?;
        self.complete_executed_requests();
        while self.requests.executed_count() > 0 {
            let first = self.requests.iter().next();
            let Some(reply) = first.and_then(|(_, request)| success_reply(&request)) else {
                break;
            };
            write_method(number, &reply, out);
            self.complete_first_request(None);
            self.complete_executed_requests();
        }

        for _ in 0..std::mem::take(&mut self.pending_flows) {
            let flow_ok = ChannelFlowOk { active: true };
            write_method(number, &Method::ChannelFlowOk(flow_ok), out);
        }
        for _ in 0..std::mem::take(&mut self.pending_access_requests) {
            let request_ok = AccessRequestOk { ticket: 1 };
            write_method(number, &Method::AccessRequestOk(request_ok), out);
        }
        if self.settings.is_confirming {
            self.outcomes
                .write_confirms(number, self.publishes.executed, out)?;
        }
        Ok(())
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
        if !can_repeat || (self.close_position.is_some() && self.requests.may_have_skipped_a_get())
        {
            return Err("the reply to an executed request was lost");
        }
        if let Some(open) = &self.transaction {
            if open.last_settlement.is_some() || self.deliveries.unsettled > 0 {
                return Err("the deliveries of this transactional channel were requeued");
            }
            if self.publishes.last_dropped() > open.start {
                return Err("the open transaction was rolled back");
            }
        }
        if self.publishes.has_unbuffered_message() {
            return Err("a message was too large to be sent again");
        }
        Ok(())
    }

    /// Returns the state from which the next leader restores the channel.
    fn state(&self) -> ChannelState {
        let settings = &self.settings;
        let publishes = self.publishes.executed;
        let offset = if settings.is_confirming {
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
            last_confirm: offset.map(|offset| publishes.saturating_sub(offset)),
            is_transactional: settings.is_transactional,
            has_pending_work: false,
            resent_publishes: self.publishes.log.count(),
            prefetch_next: settings.consumer_prefetch,
            prefetch_channel: settings.channel_prefetch,
            last_queue: settings.last_queue.clone(),
            consumers,
        }
    }

    /// Returns the channel's input to send again, each piece with its position in the client's
    /// input.
    fn kept_input(&self) -> impl Iterator<Item = (u64, Input<'_>)> {
        let publishes = self
            .publishes
            .log
            .iter()
            .map(|(order, frames)| (*order, frames));
        let requests = self
            .requests
            .log
            .iter()
            .map(|(pending, frame)| (pending.input_position, frame));
        // An incomplete message is sorted last, because the client's next input continues it.
        let incomplete = (u64::MAX, self.publishes.log.incomplete_frames());
        publishes
            .chain(requests)
            .chain([incomplete])
            .map(|(order, frames)| (order, Input::Frames(frames)))
            .chain(
                self.open_position
                    .map(|order| (order, Input::Open(self.number))),
            )
            .chain(
                self.close_position
                    .map(|order| (order, Input::Close(self.number))),
            )
    }
}

/// Whether a consumer whose client no longer reads can continue without a loss of messages. A
/// `no_ack` consumer cannot, because its messages are removed when they are sent.
fn is_safe_without_client(consumer: &ConsumerState) -> bool {
    !consumer.no_ack || consumer.queue.as_bytes() == DIRECT_REPLY_TO
}

const REOPENED: &str = "a channel was opened again before its earlier requests were answered";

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

//! The outbound half of a connection: turns effects into bytes.
//!
//! The *driver* is the caller that owns the socket. Tasks of other connections add deliveries, so
//! this half is behind the driver's lock and shares no state with [`crate::Inbound`]. It uses no
//! sockets or clocks. An output is sent only after its journal index is committed, and each
//! channel's outputs keep the order in which the core produced them. An output *bypasses* its
//! channel's buffer if it can be encoded at once.
//!
//! An *effect* is a result of the core, the state machine of exchanges and queues. Its `after`
//! value is the journal index that must be committed before it is sent; 0 needs no commit. *Credit*
//! limits the unsent deliveries of a connection: the core charges each delivery's size, and gets
//! that amount back when the delivery is sent or dropped.

mod channel_buffer;
mod close;
mod confirms;
mod encode;
mod suspend;
mod template;
mod write;

use std::io::IoSlice;

use menzil_core::{
    ConnectionOutput, DeliveryRef, DeliveryRun, Effect, Outbox, Output, Reply, SendBuffer,
    credit_bytes,
};
use menzil_model::wire::Writer;
use menzil_model::{ChannelId, DeliveryTag, Name};

use self::channel_buffer::{ChannelBuffer, PendingOutput};
use self::template::{Content, CopyLimits};
use self::write::write_confirm;
use crate::action::Outgoing;
use crate::channel_map::ChannelMap;
use crate::frame::{FRAME_BYTES_MIN, FRAME_OVERHEAD_BYTES, HEARTBEAT_FRAME};
use crate::handshake::PROTOCOL_HEADER;
use crate::method::MethodId;
use crate::methods::{ConnectionBlocked, ConnectionOpenOk, ConnectionUnblocked, Method};
use crate::refusal;
use crate::violation::Violation;

/// The outbound half of one connection.
#[derive(Debug)]
pub struct Outbound {
    /// The encoded bytes that are ready for the socket.
    outbox: Outbox,
    /// The output of each channel that is not encoded yet.
    buffers: ChannelMap<Box<ChannelBuffer>>,
    /// The channels that have pending output.
    pending_channels: Vec<ChannelId>,
    /// The highest journal index that is known to be committed.
    committed: u64,
    frame_bytes_max: u32,
    heartbeat_ms: u64,
    last_sent_ms: u64,
    /// Whether the client supports `connection.blocked`.
    blocked_notify: bool,
    /// Whether the last notice was `connection.blocked`.
    is_blocked: bool,
    vhost: Name,
    close_state: CloseState,
    /// The flow-control credit of dropped deliveries, to be returned to the core.
    dropped_credit: u64,
    /// The error from a message that could not be encoded for this connection.
    failure: Option<Violation>,
}

/// The progress of closing the connection.
#[derive(Debug)]
enum CloseState {
    /// No close is in progress. If the core reports the connection closed, the client closed it.
    Open,
    /// This error will be sent once the core has closed the connection.
    Exception(Violation),
    /// The core has closed the connection; the final frame waits for this index to be committed.
    /// An error also waits for the pending output of all channels.
    AwaitingCommit(u64, Option<Violation>),
    /// The final frame has been encoded.
    Sent,
}

impl Outbound {
    /// Creates the outbound half for a socket accepted at `now_ms`.
    pub fn new(now_ms: u64) -> Self {
        Self {
            outbox: Outbox::default(),
            buffers: ChannelMap::default(),
            pending_channels: Vec::new(),
            committed: 0,
            frame_bytes_max: FRAME_BYTES_MIN,
            heartbeat_ms: 0,
            last_sent_ms: now_ms,
            blocked_notify: false,
            is_blocked: false,
            vhost: Name::empty(),
            close_state: CloseState::Open,
            dropped_credit: 0,
            failure: None,
        }
    }

    /// Handles an effect addressed to this connection.
    pub fn handle(&mut self, effect: Effect) {
        match effect {
            Effect::Channel { to, after, output } => {
                self.handle_channel_output(to.channel, after, output);
            }
            Effect::Connection {
                after,
                output: ConnectionOutput::Closed,
                ..
            } => self.on_core_closed(after),
            // These effects are never addressed to an AMQP connection.
            Effect::Session { .. } | Effect::Stream { .. } | Effect::Fetch { .. } => {}
        }
    }

    /// Encodes a delivery immediately if it may be sent now; otherwise buffers a copy.
    pub fn deliver(&mut self, delivery: &DeliveryRef<'_>) {
        if delivery.after <= self.committed
            && !self.is_closed_or_failed()
            && let Some(content) = Content::from_delivery(delivery)
            && content.fits(self.copy_limits())
            && let Some(buffer) = self.buffers.get_or_insert_default(delivery.to.channel)
            && buffer.can_bypass()
        {
            buffer.count_bypasses(1);
            let start = self.outbox.end();
            let template = buffer.template.get_or_insert_default();
            self.outbox.write(
                #[inline(always)]
                |out| template.write(delivery, content, out),
            );
            // Attach the credit to these bytes, so that it is returned when they have been sent.
            self.outbox.mark(start, delivery.credit_bytes());
            return;
        }
        self.handle_channel_output(delivery.to.channel, delivery.after, delivery.output());
    }

    /// Like [`Outbound::deliver`] for each delivery of a *run*, which is a batch of consecutive
    /// deliveries to one consumer.
    #[doc(hidden)]
    pub fn deliver_run(&mut self, run: &DeliveryRun<'_>) {
        let encoded = self.encode_start_of_run(run);
        if encoded < run.messages.len() {
            for delivery in run.deliveries().skip(encoded) {
                self.deliver(&delivery);
            }
        }
    }

    /// Encodes deliveries up to the first that must wait or is large. Returns their number.
    fn encode_start_of_run(&mut self, run: &DeliveryRun<'_>) -> usize {
        if self.is_closed_or_failed() {
            return 0;
        }
        let limits = self.copy_limits();
        let Some(buffer) = self.buffers.get_or_insert_default(run.to.channel) else {
            return 0;
        };
        if !buffer.can_bypass() {
            return 0;
        }

        let start = self.outbox.end();
        let committed = self.committed;
        let template = buffer.template.get_or_insert_default();
        let mut count = 0_usize;
        let mut credit = 0;
        self.outbox.write(|out| {
            for (after, message) in run.messages {
                let Some(content) = Content::from_message(message) else {
                    break;
                };
                if *after > committed || !content.fits(limits) {
                    break;
                }
                let tag = DeliveryTag(run.first_tag.0 + count as u64);
                let redelivered = false;
                template.write_parts(
                    run.to.channel,
                    run.consumer_tag,
                    tag,
                    redelivered,
                    &content,
                    out,
                );
                count += 1;
                credit += credit_bytes(message);
            }
        });
        if count > 0 {
            buffer.count_bypasses(count as u64);
            self.outbox.mark(start, credit);
        }
        count
    }

    /// Returns the number of publisher confirms that the channel has not sent yet.
    pub fn unconfirmed(&self, channel: ChannelId) -> u64 {
        self.buffers
            .get(channel)
            .map_or(0, |buffer| buffer.confirms.pending_count())
    }

    /// Buffers a publisher confirm (ack or nack) until journal index `after` is committed.
    pub fn confirm(&mut self, channel: ChannelId, after: u64, sequence: u64, accepted: bool) {
        if self.is_closed_or_failed() {
            return;
        }
        let Some(buffer) = self.buffers.get_or_insert_default(channel) else {
            return;
        };
        buffer.push_confirm(sequence, accepted, after);
        if !buffer.is_in_pending_list && !buffer.is_empty() {
            buffer.is_in_pending_list = true;
            self.pending_channels.push(channel);
        }
    }

    /// Returns the size limits of a delivery that is copied straight into the outbox. Its body must
    /// fit in one frame, and be too small to be worth sharing by reference.
    #[inline]
    fn copy_limits(&self) -> CopyLimits {
        let frame_bytes_max = self.frame_bytes_max as usize;
        CopyLimits {
            frame_bytes_max,
            body_bytes_max: (frame_bytes_max - FRAME_OVERHEAD_BYTES).min(encode::COPIED_BYTES_MAX),
        }
    }

    /// Encodes or buffers an output of the core that is addressed to a channel.
    #[inline]
    fn handle_channel_output(&mut self, channel: ChannelId, after: u64, output: Output) {
        if self.is_closed_or_failed() {
            self.drop_output(&output);
            return;
        }
        match output {
            Output::Confirm { sequence, accepted } => {
                self.confirm(channel, after, sequence, accepted);
            }
            Output::Refused { refusal, method } => {
                let (class, method) = method;
                let violation = refusal::violation(&refusal, self.vhost.as_bytes())
                    .by(MethodId { class, method });
                self.push_item(channel, after, PendingOutput::Close(violation));
            }
            Output::Reply(Reply::ChannelOpened | Reply::ChannelClosed) => {
                // These replies never bypass the buffer, which tracks whether the channel is
                // closing.
                self.push_item(channel, after, PendingOutput::Output(output));
            }
            Output::Reply(_)
            | Output::Deliver { .. }
            | Output::GetOk { .. }
            | Output::Return { .. }
            | Output::Link(_)
            | Output::Cancelled { .. } => {
                let Some(buffer) = self.buffers.get_or_insert_default(channel) else {
                    return;
                };
                if after <= self.committed && buffer.can_bypass() {
                    buffer.count_bypasses(1);
                    self.write_output(channel, &output);
                } else {
                    self.push_item(channel, after, PendingOutput::Output(output));
                }
            }
        }
    }

    /// Sends output that originates in the protocol session.
    pub fn send(&mut self, outgoing: Outgoing) {
        match outgoing {
            Outgoing::ProtocolHeader => self.outbox.write(|out| out.put(&PROTOCOL_HEADER)),
            Outgoing::Frame(frame) => self.outbox.write(|out| out.put(&frame)),
            Outgoing::ChannelFrame { channel, frame } => {
                self.push_item(channel, 0, PendingOutput::Frame(frame));
            }
            Outgoing::ChannelCloseOk { channel } => {
                self.push_item(channel, 0, PendingOutput::CloseOk);
            }
            Outgoing::ChannelException { channel, violation } => {
                self.push_item(channel, 0, PendingOutput::Close(violation));
                if let Some(buffer) = self.buffers.get_or_insert_default(channel) {
                    buffer.suppress_close_ok();
                }
            }
            Outgoing::ConnectionException { violation, is_open } => {
                self.close_with_error(violation, is_open);
            }
            Outgoing::Tuned {
                frame_bytes_max,
                heartbeat_seconds,
                blocked_notify,
            } => {
                self.frame_bytes_max = frame_bytes_max.max(FRAME_BYTES_MIN);
                self.heartbeat_ms = u64::from(heartbeat_seconds) * 1000;
                self.blocked_notify = blocked_notify;
            }
            Outgoing::Opened { vhost } => {
                self.vhost = vhost;
                let open_ok = ConnectionOpenOk { known_hosts: b"" };
                encode::write_method(&mut self.outbox, 0, &Method::ConnectionOpenOk(open_ok));
            }
            Outgoing::Blocked { reason } => {
                let reason = reason.as_bytes();
                self.send_blocked_notice(&Method::ConnectionBlocked(ConnectionBlocked { reason }));
            }
            Outgoing::Unblocked => {
                self.send_blocked_notice(&Method::ConnectionUnblocked(ConnectionUnblocked {}));
            }
        }
    }

    fn send_blocked_notice(&mut self, method: &Method<'_>) {
        if self.blocked_notify && !self.is_closed_or_failed() {
            self.is_blocked = matches!(method, Method::ConnectionBlocked(_));
            encode::write_method(&mut self.outbox, 0, method);
        }
    }

    /// Releases the output that was waiting for the journal to commit up to `index`.
    pub fn committed(&mut self, index: u64) {
        self.committed = self.committed.max(index);
        for channel in std::mem::take(&mut self.pending_channels) {
            if let Some(buffer) = self.buffers.get_mut(channel) {
                buffer.is_in_pending_list = false;
            }
            self.encode_ready_items(channel);
            self.mark_pending(channel);
        }
        self.close_if_due();
    }

    /// Returns the lowest journal index that pending output is waiting for.
    pub fn waits_for(&self) -> Option<u64> {
        let close_index = match self.close_state {
            CloseState::AwaitingCommit(after, _) => (after > self.committed).then_some(after),
            CloseState::Open | CloseState::Exception(_) | CloseState::Sent => None,
        };
        self.pending_channels
            .iter()
            .filter_map(|pending| self.buffers.get(*pending))
            .filter_map(|buffer| buffer.waits_for(self.committed))
            .chain(close_index)
            .min()
    }

    /// Encodes the publisher confirms that are ready, coalescing them into cumulative frames. Call
    /// this once per batch of effects or commit, before [`Outbound::transmit`].
    pub fn flush(&mut self) {
        for channel in std::mem::take(&mut self.pending_channels) {
            self.encode_ready_confirms(channel);
            if let Some(buffer) = self.buffers.get_mut(channel) {
                buffer.is_in_pending_list = false;
            }
            self.mark_pending(channel);
        }
    }

    /// Appends the bytes to send next to `slices`. Call [`Outbound::flush`] first.
    pub fn transmit<'a>(&'a self, slices: &mut Vec<IoSlice<'a>>) {
        self.outbox.slices(slices);
    }

    /// Records that `count` bytes were sent. Returns the credit of the deliveries that were sent,
    /// for [`menzil_core::Command::Drained`].
    pub fn advance(&mut self, now_ms: u64, count: usize) -> u64 {
        if count > 0 {
            self.last_sent_ms = now_ms;
        }
        self.outbox.advance(count) + std::mem::take(&mut self.dropped_credit)
    }

    /// Moves pending bytes into `sending` if the previous contents of `sending` have been sent.
    /// Unlike with [`Outbound::transmit`], the caller can write them without holding the lock. It
    /// then calls [`Outbound::has_sent`].
    pub fn hand_over(&mut self, sending: &mut SendBuffer) {
        sending.take_over(&mut self.outbox);
    }

    /// Records that bytes from [`Outbound::hand_over`] were written to the socket.
    pub fn has_sent(&mut self, now_ms: u64) {
        self.last_sent_ms = now_ms;
    }

    /// Takes the credit of deliveries that were dropped instead of sent.
    pub fn take_credit(&mut self) -> u64 {
        std::mem::take(&mut self.dropped_credit)
    }

    /// Returns the number of encoded bytes not sent yet. Call [`Outbound::flush`] first.
    pub fn pending_bytes(&self) -> usize {
        self.outbox.pending_bytes()
    }

    /// Returns the time at which to call [`Outbound::heartbeat`].
    pub fn heartbeat_due(&self) -> Option<u64> {
        (self.heartbeat_ms > 0).then_some(self.last_sent_ms + self.heartbeat_ms / 2)
    }

    /// Sends a heartbeat if nothing was sent for half an interval. Also frees the buffers of an
    /// idle connection, even if heartbeats are disabled.
    pub fn heartbeat(&mut self, now_ms: u64) {
        let is_idle = self.outbox.pending_bytes() == 0;
        if is_idle {
            self.outbox.shrink();
            for buffer in self.buffers.values_mut() {
                buffer.template = None;
            }
        }
        if self.heartbeat_due().is_some_and(|due| due <= now_ms) {
            self.last_sent_ms = now_ms;
            if is_idle {
                self.outbox.write(|out| out.put(&HEARTBEAT_FRAME));
            }
        }
    }

    /// Returns the error if a delivery cannot be sent on this connection. The driver must then call
    /// [`crate::Inbound::fail`]; nothing more is sent until it does.
    pub fn failure(&self) -> Option<&Violation> {
        self.failure.as_ref()
    }

    /// Checks internal invariants, for tests and the simulation.
    ///
    /// # Panics
    /// If the list of channels with pending output is inconsistent with their buffers.
    pub fn check_invariants(&self) {
        self.outbox.check_invariants();
        for (channel, buffer) in self.buffers.iter() {
            let listed = self
                .pending_channels
                .iter()
                .filter(|pending| **pending == channel)
                .count();
            assert_eq!(
                listed,
                usize::from(buffer.is_in_pending_list),
                "{channel:?}"
            );
            assert!(
                buffer.is_in_pending_list || buffer.is_empty(),
                "a channel with pending output is not listed"
            );
        }
        let is_sent = matches!(self.close_state, CloseState::Sent);
        assert!(
            !is_sent || self.buffers.is_empty(),
            "output is pending after the final frame"
        );
    }

    fn is_closed_or_failed(&self) -> bool {
        self.failure.is_some() || matches!(self.close_state, CloseState::Sent)
    }

    /// Appends an item to the channel's buffer, and encodes the items that are ready.
    fn push_item(&mut self, channel: ChannelId, after: u64, item: PendingOutput) {
        if self.is_closed_or_failed() {
            self.drop_item(&item);
            return;
        }
        let Some(buffer) = self.buffers.get_or_insert_default(channel) else {
            return;
        };
        if let Some(rejected) = buffer.push(after, item) {
            self.drop_item(&rejected);
            return;
        }
        self.encode_ready_items(channel);
        self.mark_pending(channel);
        self.close_if_due();
    }

    /// Encodes the items at the front of the channel's buffer that are ready.
    fn encode_ready_items(&mut self, channel: ChannelId) {
        while let Some(buffer) = self.buffers.get_mut(channel) {
            if buffer.must_flush_confirms(self.committed) {
                self.encode_ready_confirms(channel);
            }
            let buffer = self.buffers.get_mut(channel);
            let Some(item) = buffer.and_then(|buffer| buffer.pop(self.committed)) else {
                return;
            };
            self.write_item(channel, &item);
        }
    }

    /// Encodes the channel's publisher confirms that are ready, combining them where possible.
    fn encode_ready_confirms(&mut self, channel: ChannelId) {
        let Self {
            buffers,
            outbox,
            committed,
            ..
        } = self;
        if let Some(buffer) = buffers.get_mut(channel) {
            let released = buffer.released_count();
            let write = |frame| write_confirm(outbox, channel, frame);
            buffer.confirms.coalesce(*committed, released, write);
        }
    }

    /// Adds the channel to the list of channels with pending output, if it has any.
    fn mark_pending(&mut self, channel: ChannelId) {
        if let Some(buffer) = self.buffers.get_mut(channel)
            && !buffer.is_in_pending_list
            && !buffer.is_empty()
        {
            buffer.is_in_pending_list = true;
            self.pending_channels.push(channel);
        }
    }

    fn drop_item(&mut self, item: &PendingOutput) {
        if let PendingOutput::Output(output) = item {
            self.drop_output(output);
        }
    }

    /// Reclaims the credit of a delivery that will never be sent.
    fn drop_output(&mut self, output: &Output) {
        if let Output::Deliver { message, .. } | Output::GetOk { message, .. } = output {
            self.dropped_credit += credit_bytes(message);
        }
    }
}

/// Returns the AMQP 0-9-1 property list in a message's stored properties, which may start with an
/// extension that holds data of other protocols.
#[inline]
fn property_list(stored: &[u8]) -> &[u8] {
    let (_, list) = menzil_model::Properties::split(stored);
    list
}

//! The state machine of one connection, which dispatches the client's frames to its sessions.
//!
//! The *driver* is the caller that owns the socket and performs each [`Action`] in the *shard*, the
//! state machine of the virtual host. The shard answers with *effects*. An *outcome* is the
//! broker's result for a published message, such as `accepted`. Outcomes are held back until the
//! journal has committed the message.

use std::collections::VecDeque;

use menzil_amqp1_codec::{Items, Value, code};
use menzil_core::{LinkRequest, Request, SendBuffer};
use menzil_model::ChannelId;
use menzil_model::wire::Writer as _;

use crate::context::{Action, Context, Features, FlowRenewal, QueuedItem, Terms};
use crate::envelope::{Scratch, Transfer};
use crate::fault::{Fault, Scope, condition};
use crate::frame::{
    AMQP_FRAME_TYPE, CONNECTION_CHANNEL, FRAME_BYTES_MIN, Frame, HEARTBEAT, encode_to_vec,
    write_performative,
};
use crate::handshake::{Open, write_open};
use crate::performative::{Attach, Disposition, Flow, TransferFrame};
use crate::session::{LinkSlot, PublishBuffers, Session};
use crate::wire::OutputQueue;

/// Both directions of a connection. They are one state machine because windows, credit and
/// settlement tie them together.
#[derive(Debug)]
pub struct Endpoint {
    pub(crate) cx: Context,
    /// The sessions, indexed by channel number.
    pub(crate) sessions: Vec<Option<Box<Session>>>,
    /// The interval of the broker's heartbeats, or 0 if none are sent.
    heartbeat_ms: u64,
    last_sent_ms: u64,
}

impl Endpoint {
    /// Creates the endpoint of a connection whose handshake is not complete.
    pub fn new(terms: Terms) -> Self {
        let cx = Context {
            terms,
            features: Features::default(),
            client_frame_max: FRAME_BYTES_MIN,
            output: OutputQueue::default(),
            action_queue: VecDeque::new(),
            link_locations: Vec::new(),
            pending_attach: None,
            management_request: None,
            renewals: Vec::new(),
            is_alarm_active: false,
            is_memory_short: false,
            credit_bytes_max: None,
            is_credit_withheld: false,
            sender_count: 0,
            assembling_bytes: 0,
            blocked_bytes: 0,
        };
        Self {
            cx,
            sessions: Vec::new(),
            heartbeat_ms: 0,
            last_sent_ms: 0,
        }
    }

    /// Replaces the default features.
    #[doc(hidden)]
    pub fn set_features(&mut self, features: Features) {
        self.cx.features = features;
    }

    /// Sends bytes of the handshake.
    pub fn send(&mut self, bytes: &[u8]) {
        self.cx.output.outbox.write(|out| out.put(bytes));
    }

    /// Answers the client's `open`. Returns the highest channel number that both accept.
    pub fn open(
        &mut self,
        open: &Open,
        virtual_host: &menzil_model::Name,
        properties: &[(&str, &str)],
    ) -> u16 {
        let Context {
            terms,
            output,
            client_frame_max,
            ..
        } = &mut self.cx;
        terms.channel_max = terms
            .channel_max
            .min(open.channel_max.try_into().unwrap_or(u16::MAX));
        terms.virtual_host = virtual_host.clone();
        *client_frame_max = open.frame_max;
        // Half of the client's idle timeout leaves time for a delayed heartbeat to arrive.
        self.heartbeat_ms = u64::from(open.idle_ms / 2);
        output
            .outbox
            .write(|out| write_open(terms, properties, out));
        terms.channel_max
    }

    /// Sends `close`, after the outcomes that wait for their commit.
    pub fn close(&mut self, fault: Option<&Fault>) {
        let error = self.cx.encode_error(fault);
        self.cx.output.write_in_order(&encode_to_vec(|out| {
            write_performative(
                out,
                CONNECTION_CHANNEL,
                code::CLOSE,
                &[Value::encoded(&error)],
            );
        }));
        self.cx.action_queue.clear();
        self.sessions.clear();
        self.heartbeat_ms = 0;
    }

    /// Handles a frame, and returns the message to publish if the frame completes one. Unless the
    /// frame [is a disposition](Frame::is_disposition), all earlier actions must have been done.
    #[inline]
    pub fn receive<'a>(
        &mut self,
        frame: Frame<'a>,
        scratch: &'a mut Scratch,
    ) -> Option<Transfer<'a>> {
        let Scratch {
            assembled_message,
            joined_body,
            envelope,
        } = scratch;
        let buffers = PublishBuffers {
            envelope,
            assembled_message,
            joined_body,
        };
        match self.dispatch(frame, buffers) {
            Ok(body) => envelope.transfer(body?),
            Err(fault) => {
                self.fail(frame.channel, fault);
                None
            }
        }
    }

    /// Passes a frame to its session. Returns the body of the message that it completes, if any.
    #[inline]
    fn dispatch<'a>(
        &mut self,
        frame: Frame<'a>,
        buffers: PublishBuffers<'_, 'a>,
    ) -> Result<Option<&'a [u8]>, Fault> {
        if frame.kind != AMQP_FRAME_TYPE {
            return Err(Fault::new(
                condition::FRAMING_ERROR,
                "a frame has the wrong type",
            ));
        }
        // An empty frame is a heartbeat.
        if frame.body.is_empty() {
            return Ok(None);
        }

        let (code, fields, payload) = frame.read()?;
        let cx = &mut self.cx;
        match (code, self.sessions.get_mut(usize::from(frame.channel))) {
            (code::TRANSFER, Some(Some(session))) => {
                let transfer = TransferFrame::read(fields, payload)?;
                let result = session.handle_transfer(cx, &transfer, buffers);
                return session.detach_on_link_error(cx, transfer.handle, result);
            }
            (code::DISPOSITION, Some(Some(session))) => {
                session.window.unsettled.apply_disposition(
                    cx,
                    frame.channel,
                    &Disposition::read(fields)?,
                )?;
            }
            _ => self.dispatch_control(frame, code, fields)?,
        }
        Ok(None)
    }

    /// Handles all frames except the transfers and dispositions of an open session.
    #[inline(never)]
    fn dispatch_control(
        &mut self,
        frame: Frame<'_>,
        code: u16,
        fields: Items<'_>,
    ) -> Result<(), Fault> {
        let channel = frame.channel;
        let cx = &mut self.cx;
        if channel > cx.terms.channel_max {
            let description = format!(
                "channel {channel} exceeds the channel-max of {}: see amqp1_sessions_max",
                cx.terms.channel_max
            );
            return Err(Fault::new(condition::FRAMING_ERROR, description));
        }

        let session = self
            .sessions
            .get_mut(usize::from(channel))
            .and_then(Option::as_mut);
        match (code, session) {
            (code::FLOW, Some(session)) => session.handle_flow(cx, &Flow::read(fields)?)?,
            (code::ATTACH, Some(session)) => {
                let attach = Attach::read(fields)?;
                let attached = session.attach(cx, frame.body, &attach);
                session.detach_on_link_error(cx, attach.handle, attached)?;
            }
            (code::DETACH, Some(session)) => session.handle_detach(cx, fields)?,
            (code::END, Some(_)) => self.end(channel, None),
            (code::BEGIN, None) => self.begin(channel, fields)?,
            (code::CLOSE, _) => cx.push_action(Action::Close(None)),
            // The broker has ended the session, and the client did not know it yet.
            (code::ATTACH..=code::END, None) => {}
            (code::OPEN | code::BEGIN, _) => {
                return Err(Fault::new(
                    condition::ILLEGAL_STATE,
                    "the connection or the session is already open",
                ));
            }
            _ => {
                return Err(Fault::new(
                    condition::DECODE_ERROR,
                    "a frame has an unknown performative",
                ));
            }
        }
        Ok(())
    }

    fn begin(&mut self, channel: u16, fields: Items<'_>) -> Result<(), Fault> {
        self.cx.push_action(Action::Begin(channel_id(channel)));
        let session = Box::new(Session::begin(&mut self.cx, channel, fields)?);

        let index = usize::from(channel);
        if index >= self.sessions.len() {
            self.sessions.resize_with(index + 1, || None);
        }
        if let Some(slot) = self.sessions.get_mut(index) {
            *slot = Some(session);
        }
        Ok(())
    }

    /// Closes the connection if `fault` is a connection error, and otherwise ends the session on
    /// `channel`.
    #[cold]
    pub(crate) fn fail(&mut self, channel: u16, fault: Fault) {
        if fault.scope() == Scope::Connection {
            self.cx.push_action(Action::Close(Some(fault)));
        } else {
            self.end(channel, Some(&fault));
        }
    }

    /// Removes a session with its links, and sends `end`.
    fn end(&mut self, channel: u16, fault: Option<&Fault>) {
        let Some(mut session) = self
            .sessions
            .get_mut(usize::from(channel))
            .and_then(Option::take)
        else {
            return;
        };

        let cx = &mut self.cx;
        let is_denied_or_over_limit = matches!(
            fault.map(Fault::condition),
            Some(condition::UNAUTHORIZED_ACCESS | condition::RESOURCE_LIMIT_EXCEEDED)
        );
        if is_denied_or_over_limit {
            // The client did not choose to detach its receivers, so their auto-delete queues must
            // survive. `HoldQueue` prevents the deletion.
            for slot in &session.slots {
                if let LinkSlot::Outgoing(outgoing) = slot {
                    cx.push_request(outgoing.link.id, Request::Link(LinkRequest::HoldQueue));
                }
            }
        }

        for handle in (0..).take(session.slots.len()) {
            session.remove_link(cx, handle, LinkSlot::Free);
        }
        cx.pending_attach
            .take_if(|pending| pending.location.channel == channel);
        cx.management_request
            .take_if(|pending| pending.location.channel == channel);
        cx.push_action(Action::End(channel_id(channel)));
        let error = cx.encode_error(fault);
        cx.push_frame(channel, code::END, &[Value::encoded(&error)]);
    }

    /// Returns the driver's next action, and sends the frames that were queued before it.
    #[inline]
    pub fn next_action(&mut self) -> Option<Action> {
        loop {
            match self.cx.action_queue.pop_front()? {
                QueuedItem::Action(action) => return Some(action),
                QueuedItem::Frame(frame) => self.cx.output.write_in_order(&frame),
            }
        }
    }

    /// Whether the driver must call [`Endpoint::next_action`]. Both frames and effects can queue
    /// actions.
    #[inline]
    pub fn has_actions(&self) -> bool {
        !self.cx.action_queue.is_empty()
    }

    /// Sets whether a resource alarm is active. An alarm closes the incoming windows of all
    /// sessions.
    pub fn set_alarm(&mut self, is_active: bool) {
        self.cx.is_alarm_active = is_active;
        for session in self.sessions.iter_mut().flatten() {
            session.window.send_session_flow(&mut self.cx);
        }
    }

    /// Sets whether memory is near its limit. Deliveries that wait for a session's window then keep their
    /// credit, so the connection gets no more than any other that does not read.
    #[inline]
    pub fn set_memory_short(&mut self, is_short: bool) {
        self.cx.is_memory_short = is_short;
    }

    /// Limits the size of the messages that a link gets credit for, if the connection also receives.
    /// Those messages can still arrive after [`Self::set_throttled`].
    pub fn set_credit_bytes_max(&mut self, bytes_max: Option<u64>) {
        self.cx.credit_bytes_max = bytes_max;
    }

    /// Throttles a connection that also receives by renewing no link credit, so that its dispositions can
    /// still be read. Returns whether credit is withheld.
    pub fn set_throttled(&mut self, is_throttled: bool) -> bool {
        self.cx.is_credit_withheld = is_throttled && self.has_outgoing_link();
        self.flush();
        self.cx.is_credit_withheld
    }

    fn take_due_renewal(&mut self) -> Option<FlowRenewal> {
        let cx = &mut self.cx;
        let index = cx
            .renewals
            .iter()
            .rposition(|renewal| renewal.handle.is_none() || !cx.is_credit_withheld)?;
        Some(cx.renewals.remove(index))
    }

    fn has_outgoing_link(&self) -> bool {
        let mut slots = self
            .sessions
            .iter()
            .flatten()
            .flat_map(|session| &session.slots);
        slots.any(|slot| matches!(slot, LinkSlot::Outgoing(_)))
    }

    /// The bytes of messages that are partly received.
    pub fn assembling_bytes(&self) -> u64 {
        self.cx.assembling_bytes
    }

    /// Records that the journal has committed up to `index`.
    pub fn committed(&mut self, index: u64) {
        self.cx.output.committed = self.cx.output.committed.max(index);
    }

    /// Encodes the outcomes that are committed, and replenishes the link credit and session windows
    /// that are half used. Call this once after each batch of frames or effects.
    pub fn flush(&mut self) {
        self.cx.output.flush();
        while let Some(FlowRenewal { channel, handle }) = self.take_due_renewal() {
            let bytes_max = match self.cx.credit_bytes_max {
                Some(bytes) if self.has_outgoing_link() => Some(bytes),
                Some(_) | None => None,
            };
            let Some(Some(session)) = self.sessions.get_mut(usize::from(channel)) else {
                continue;
            };
            if let Some(handle) = handle {
                if let Some(LinkSlot::Incoming(incoming)) = session.slots.get_mut(handle as usize) {
                    incoming.grant_credit(&mut self.cx, &mut session.window, bytes_max);
                }
            } else if session.window.is_incoming_half_used() && !self.cx.is_alarm_active {
                session.window.send_session_flow(&mut self.cx);
            }
        }
    }

    /// Returns the lowest journal index that must be committed before more output can be sent.
    pub fn waits_for(&self) -> Option<u64> {
        self.cx.output.waits_for()
    }

    /// Discards the output that waits for a commit. Call this when the journal will commit nothing
    /// more.
    pub fn discard_waiting(&mut self) {
        self.cx.output.discard_uncommitted();
    }

    /// Moves the pending bytes to `sending`, if that buffer is empty.
    pub fn hand_over(&mut self, sending: &mut SendBuffer) {
        sending.take_over(&mut self.cx.output.outbox);
    }

    /// Records a write to the socket.
    pub fn has_sent(&mut self, now_ms: u64) {
        self.last_sent_ms = now_ms;
    }

    /// Takes the number of bytes that no longer count against the shard's limit of unsent
    /// deliveries, because their deliveries were dropped or are waiting for a session window.
    pub fn take_credit(&mut self) -> u64 {
        std::mem::take(&mut self.cx.output.credit)
    }

    /// Bytes that wait for the socket or for a commit.
    pub fn pending_bytes(&self) -> usize {
        self.cx.output.pending_bytes()
    }

    /// Returns the number of the link's publishes whose outcomes wait for a commit.
    pub fn unconfirmed(&self, link: ChannelId) -> u64 {
        self.cx.output.unconfirmed_count(link)
    }

    /// Returns the time at which to call [`Endpoint::rest`] for a heartbeat.
    pub fn heartbeat_due(&self) -> Option<u64> {
        (self.heartbeat_ms > 0).then_some(self.last_sent_ms + self.heartbeat_ms)
    }

    /// Sends a heartbeat if one is due, and frees the buffers of an idle connection.
    pub fn rest(&mut self, now_ms: u64) {
        let is_idle = self.cx.output.outbox.pending_bytes() == 0;
        self.cx.output.shrink();
        self.cx.action_queue.shrink_to_fit();
        for session in self.sessions.iter_mut().flatten() {
            session.window.unsettled.shrink();
            for slot in &mut session.slots {
                if let LinkSlot::Outgoing(outgoing) = slot {
                    outgoing.shrink();
                }
            }
        }
        if self.heartbeat_due().is_some_and(|due| due <= now_ms) {
            self.last_sent_ms = now_ms;
            // Any frame counts as a heartbeat, so none is needed while other output is pending.
            if is_idle {
                self.send(&HEARTBEAT);
            }
        }
    }
}

/// Returns the ID under which a session counts against the channel limit. IDs start at 1.
fn channel_id(channel: u16) -> ChannelId {
    ChannelId(std::num::NonZeroU16::MIN.saturating_add(channel))
}

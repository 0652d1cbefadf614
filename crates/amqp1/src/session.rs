//! A session: its links by their handles, and the frames that concern them.
//!
//! Each link has a channel of its own in the *shard*, the state machine of the virtual host. The
//! client sends on an *incoming* link, and receives on an *outgoing* one.
//!
//! As a Menzil extension, a client that forwards messages between brokers can receive and send a
//! *message identifier* with each message, so that the destination can detect duplicates.

use menzil_amqp1_codec::{Items, Value, code};
use menzil_core::{LinkRequest, Request, forwarding};
use menzil_model::{ChannelId, Name};

use crate::context::{Context, FlowRenewal, LinkLocation};
use crate::envelope::{Envelope, read_message};
use crate::fault::{Fault, Scope, condition};
use crate::incoming::{IncomingLink, Target};
use crate::outgoing::OutgoingLink;
use crate::performative::{FieldReader, Flow, TransferFrame};
use crate::window::Window;

/// The state of a session. The broker uses the client's channel and handle numbers as its own.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) window: Window,
    pub(crate) handle_max: u32,
    pub(crate) slots: Vec<LinkSlot>,
}

/// The state of one link handle.
#[derive(Debug, Default)]
pub(crate) enum LinkSlot {
    #[default]
    Free,
    /// The broker has detached the link. Frames that the client sent before it received the
    /// `detach` are ignored.
    Detached,
    Incoming(Box<IncomingLink>),
    Outgoing(Box<OutgoingLink>),
}

/// The state that incoming and outgoing links have in common.
#[derive(Debug)]
pub(crate) struct Link {
    /// The link's channel in the shard.
    pub(crate) id: ChannelId,
    pub(crate) handle: u32,
    pub(crate) name: Name,
    /// The address of the broker's end, which is empty for an anonymous target.
    pub(crate) address: String,
    pub(crate) delivery_count: u32,
    pub(crate) credit: u32,
}

/// The reusable buffers in which a received message is prepared for the shard. They are borrowed
/// from a [`crate::Scratch`].
pub(crate) struct PublishBuffers<'e, 'a> {
    /// The route and the properties of the message.
    pub(crate) envelope: &'e mut Envelope,
    /// The whole message, if it arrived in several frames.
    pub(crate) assembled_message: &'a mut Vec<u8>,
    pub(crate) joined_body: &'a mut Vec<u8>,
}

impl Link {
    #[inline]
    pub(crate) fn count_delivery(&mut self) {
        self.delivery_count = self.delivery_count.wrapping_add(1);
        self.credit = self.credit.saturating_sub(1);
    }

    pub(crate) fn flow_fields(&self) -> [Value<'static>; 3] {
        [self.handle, self.delivery_count, self.credit].map(Value::U32)
    }
}

impl Session {
    /// Creates a session from the client's `begin`, and queues the reply.
    pub(crate) fn begin(cx: &mut Context, channel: u16, fields: Items<'_>) -> Result<Self, Fault> {
        let mut fields = FieldReader::new(fields);
        let remote_channel = fields.optional_number()?;
        if remote_channel.is_some() {
            return Err(Fault::new(
                condition::ILLEGAL_STATE,
                "begin names a remote channel, but the broker begins no sessions",
            ));
        }

        let next_outgoing_id = fields.number()?;
        let incoming_window = fields.number()?;
        let outgoing_window = fields.number()?;
        let mut window = Window::new(channel, next_outgoing_id, incoming_window, outgoing_window);
        let handle_max = cx
            .terms
            .handle_max
            .min(fields.optional_number()?.unwrap_or(u32::MAX));

        let reply = [
            Value::U16(channel),                   // remote-channel
            Value::U32(0),                         // next-outgoing-id
            Value::U32(window.grant_incoming(cx)), // incoming-window
            Value::U32(u32::MAX),                  // outgoing-window
            Value::U32(handle_max),
        ];
        cx.push_frame(channel, code::BEGIN, &reply);
        Ok(Self {
            window,
            handle_max,
            slots: Vec::new(),
        })
    }

    pub(crate) fn link_location(&self, handle: u32) -> LinkLocation {
        LinkLocation {
            channel: self.window.channel,
            handle,
        }
    }

    /// Detaches the link and returns `T::default()` if `result` is a link error. Any other result
    /// is returned unchanged.
    #[inline]
    pub(crate) fn detach_on_link_error<T: Default>(
        &mut self,
        cx: &mut Context,
        handle: u32,
        result: Result<T, Fault>,
    ) -> Result<T, Fault> {
        match result {
            Err(fault) if fault.scope() == Scope::Link => {
                self.fail_link(cx, handle, &fault);
                Ok(T::default())
            }
            other => other,
        }
    }

    #[cold]
    pub(crate) fn fail_link(&mut self, cx: &mut Context, handle: u32, fault: &Fault) {
        // If the link is still being attached, the client must get an `attach` before the `detach`.
        self.refuse_attach(cx, handle);
        self.remove_link(cx, handle, LinkSlot::Detached);
        let error = cx.encode_error(Some(fault));
        cx.push_frame(
            self.window.channel,
            code::DETACH,
            &[
                Value::U32(handle),
                // The link is closed, not only detached.
                Value::Bool(true),
                Value::encoded(&error),
            ],
        );
    }

    /// Ends the link with this handle, and stores `replacement` in its slot. Returns whether a link
    /// was attached.
    pub(crate) fn remove_link(
        &mut self,
        cx: &mut Context,
        handle: u32,
        replacement: LinkSlot,
    ) -> bool {
        let Some(slot) = self.slots.get_mut(handle as usize) else {
            return false;
        };
        match std::mem::replace(slot, replacement) {
            LinkSlot::Incoming(mut incoming) => {
                let renewal = FlowRenewal {
                    channel: self.window.channel,
                    handle: Some(handle),
                };
                cx.renewals.retain(|pending| *pending != renewal);
                // Discard any partially received message.
                incoming.take_partial(cx);
                cx.close_link(incoming.link.id);
            }
            LinkSlot::Outgoing(outgoing) => {
                self.window
                    .remove_link_deliveries(cx, handle, outgoing.link.id);
                cx.close_link(outgoing.link.id);
            }
            LinkSlot::Free | LinkSlot::Detached => return false,
        }
        true
    }

    pub(crate) fn handle_detach(
        &mut self,
        cx: &mut Context,
        fields: Items<'_>,
    ) -> Result<(), Fault> {
        let mut fields = FieldReader::new(fields);
        let handle = fields.number()?;
        let is_closed = fields.flag()?;
        if let Some(LinkSlot::Outgoing(outgoing)) = self.slots.get(handle as usize) {
            // Requeue the unsettled messages without counting them as failed deliveries.
            cx.push_request(outgoing.link.id, Request::Link(LinkRequest::Release));
            if outgoing.tags_have_message_ids && is_closed {
                // Cancelling this reserved tag tells the shard that a receiver which uses message
                // identifiers will not attach again.
                let release = Request::Cancel {
                    consumer_tag: forwarding::RELEASE_TAG.into(),
                    nowait: true,
                };
                cx.push_request(outgoing.link.id, release);
            }
        }

        if self.remove_link(cx, handle, LinkSlot::Free) {
            cx.push_frame(
                self.window.channel,
                code::DETACH,
                &[Value::U32(handle), Value::Bool(is_closed)],
            );
        }
        Ok(())
    }

    pub(crate) fn handle_flow(&mut self, cx: &mut Context, flow: &Flow) -> Result<(), Fault> {
        self.window.receive_flow(flow)?;
        self.send_blocked(cx);
        let Some(handle) = flow.handle else {
            if flow.echo {
                self.window.send_session_flow(cx);
            }
            return Ok(());
        };

        match self.slots.get_mut(handle as usize) {
            None | Some(LinkSlot::Free) => return Err(unattached(handle)),
            Some(LinkSlot::Outgoing(outgoing)) => outgoing.receive_flow(cx, flow),
            Some(LinkSlot::Incoming(incoming)) => {
                // The identifiers are assigned to the following publishes in order, so they need a
                // fixed target. An anonymous link stays attached after a refused message, and would
                // give that message's identifier to the next message.
                if let (Some(message_ids), Target::Fixed { .. }) =
                    (&flow.forwarded_ids, &incoming.target)
                {
                    cx.push_request(incoming.link.id, Request::Identify(message_ids.clone()));
                }
                if flow.echo {
                    self.window.send_flow(cx, &incoming.link.flow_fields());
                }
            }
            Some(LinkSlot::Detached) => {}
        }
        Ok(())
    }

    /// Sends the queued deliveries that the client's window has room for.
    pub(crate) fn send_blocked(&mut self, cx: &mut Context) {
        while let Some(handle) = self.window.send_next_blocked(cx) {
            if let Some(LinkSlot::Outgoing(outgoing)) = self.slots.get_mut(handle as usize) {
                outgoing.on_queued_sent(cx, &mut self.window);
            }
        }
    }

    /// Handles a `transfer` frame. If it completes a message to publish, fills the envelope in
    /// `buffers` and returns the body.
    #[inline]
    pub(crate) fn handle_transfer<'a>(
        &mut self,
        cx: &mut Context,
        frame: &TransferFrame<'a>,
        buffers: PublishBuffers<'_, 'a>,
    ) -> Result<Option<&'a [u8]>, Fault> {
        let PublishBuffers {
            envelope,
            assembled_message,
            joined_body,
        } = buffers;
        self.window.receive_transfer(cx)?;
        let channel = self.window.channel;
        let incoming = match self.slots.get_mut(frame.handle as usize) {
            Some(LinkSlot::Incoming(incoming)) => incoming,
            Some(LinkSlot::Detached) => return Ok(None),
            _ => return Err(unattached(frame.handle)),
        };

        let Some(message) = incoming.assemble(cx, channel, frame, assembled_message)? else {
            return Ok(None);
        };
        if matches!(incoming.target, Target::Management) {
            let sections = read_message(message)?;
            // Accept the request message itself. Its result is sent in a separate response.
            incoming.settle_current(cx, channel, None);
            self.handle_management_request(cx, frame.handle, &sections)?;
            return Ok(None);
        }
        incoming.convert_message(cx, channel, message, envelope, joined_body)
    }
}

#[cold]
fn unattached(handle: u32) -> Fault {
    Fault::session(
        condition::UNATTACHED_HANDLE,
        format!("no such link is attached with handle {handle}"),
    )
}

//! A session: its links by their handles, and the frames that concern them.

use menzil_amqp1_codec::{Items, Value, code};
use menzil_core::{LinkRequest, Request, forwarding};
use menzil_model::{ChannelId, Name};

use crate::context::Context;
use crate::envelope::{Envelope, read_message};
use crate::fault::{Fault, Scope, condition};
use crate::incoming::{Incoming, Target};
use crate::outgoing::Outgoing;
use crate::performative::{Fields, Flow, Part};
use crate::window::Window;

/// See the module. The broker uses the client's channel and handle numbers as its own.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) window: Window,
    pub(crate) handle_max: u32,
    pub(crate) slots: Vec<Slot>,
}

#[derive(Debug, Default)]
pub(crate) enum Slot {
    #[default]
    Free,
    /// The broker has detached it. Frames that the client sent before it knew are ignored.
    Detached,
    Incoming(Box<Incoming>),
    Outgoing(Box<Outgoing>),
}

/// What the links of both directions have.
#[derive(Debug)]
pub(crate) struct Link {
    /// Its channel in the shard.
    pub(crate) id: ChannelId,
    pub(crate) handle: u32,
    pub(crate) name: Name,
    /// Of the broker's end; empty for an anonymous target.
    pub(crate) address: String,
    pub(crate) delivery_count: u32,
    pub(crate) credit: u32,
}

/// The parts of a [`crate::Scratch`].
pub(crate) type Buffers<'e, 'a> = (&'e mut Envelope, &'a mut Vec<u8>, &'a mut Vec<u8>);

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
    pub(crate) fn begin(cx: &mut Context, channel: u16, fields: Items<'_>) -> Result<Self, Fault> {
        let mut fields = Fields(fields);
        if fields.optional()?.is_some() {
            return Err(Fault::new(
                condition::ILLEGAL_STATE,
                "begin names a remote channel, but the broker begins no sessions",
            ));
        }
        let mut window = Window::new(
            channel,
            [fields.number()?, fields.number()?, fields.number()?],
        );
        let handle_max = cx
            .terms
            .handle_max
            .min(fields.optional()?.unwrap_or(u32::MAX));
        let [next_id, incoming, outgoing, handles] =
            [0, window.grant(cx), u32::MAX, handle_max].map(Value::U32);
        cx.then_send(
            channel,
            code::BEGIN,
            &[Value::U16(channel), next_id, incoming, outgoing, handles],
        );
        Ok(Self {
            window,
            handle_max,
            slots: Vec::new(),
        })
    }

    /// Detaches the link if the error concerns no more than that, and passes any other on.
    #[inline]
    pub(crate) fn contain<T: Default>(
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
    fn fail_link(&mut self, cx: &mut Context, handle: u32, fault: &Fault) {
        self.refuse_attach(cx, handle);
        self.remove(cx, handle, Slot::Detached);
        let error = cx.error(Some(fault));
        cx.then_send(
            self.window.channel,
            code::DETACH,
            &[
                Value::U32(handle),
                Value::Bool(true),
                Value::encoded(&error),
            ],
        );
    }

    /// Ends a link and leaves `next` in its place. Returns whether there was one.
    pub(crate) fn remove(&mut self, cx: &mut Context, handle: u32, next: Slot) -> bool {
        match self
            .slots
            .get_mut(handle as usize)
            .map(|slot| std::mem::replace(slot, next))
        {
            Some(Slot::Incoming(mut incoming)) => {
                cx.running_low
                    .retain(|low| *low != (self.window.channel, Some(handle)));
                incoming.take_partial(cx);
                cx.close_link(incoming.link.id);
            }
            Some(Slot::Outgoing(outgoing)) => {
                self.window.forget(cx, handle, outgoing.link.id);
                cx.close_link(outgoing.link.id);
            }
            _ => return false,
        }
        true
    }

    pub(crate) fn detach(&mut self, cx: &mut Context, fields: Items<'_>) -> Result<(), Fault> {
        let mut fields = Fields(fields);
        let handle = fields.number()?;
        let is_closed = fields.flag()?;
        if let Some(Slot::Outgoing(outgoing)) = self.slots.get(handle as usize) {
            cx.ask(outgoing.link.id, Request::Link(LinkRequest::Release));
            if outgoing.has_ids && is_closed {
                let release = Request::Cancel {
                    consumer_tag: forwarding::RELEASE_TAG.into(),
                    nowait: true,
                };
                cx.ask(outgoing.link.id, release);
            }
        }
        if self.remove(cx, handle, Slot::Free) {
            cx.then_send(
                self.window.channel,
                code::DETACH,
                &[Value::U32(handle), Value::Bool(is_closed)],
            );
        }
        Ok(())
    }

    pub(crate) fn flow(&mut self, cx: &mut Context, flow: &Flow) -> Result<(), Fault> {
        self.window.receive_flow(flow)?;
        self.send_blocked(cx);
        match flow
            .handle
            .map(|handle| (handle, self.slots.get_mut(handle as usize)))
        {
            Some((handle, None | Some(Slot::Free))) => return Err(unattached(handle)),
            Some((_, Some(Slot::Outgoing(outgoing)))) => outgoing.receive_flow(cx, flow),
            Some((_, Some(Slot::Incoming(incoming)))) => {
                // Other targets outlive a refused message, whose identifier would go to the next.
                if let (Some(identify), Target::Fixed { .. }) = (&flow.identify, &incoming.target) {
                    cx.ask(incoming.link.id, Request::Identify(identify.clone()));
                }
                if flow.echoes {
                    self.window.send_flow(cx, &incoming.link.flow_fields());
                }
            }
            None if flow.echoes => self.window.send_flow(cx, &[]),
            _ => {}
        }
        Ok(())
    }

    /// Sends the queued deliveries that the client's window has room for.
    pub(crate) fn send_blocked(&mut self, cx: &mut Context) {
        while let Some(handle) = self.window.send_next(cx) {
            if let Some(Slot::Outgoing(outgoing)) = self.slots.get_mut(handle as usize) {
                outgoing.unblock(cx, &mut self.window);
            }
        }
    }

    /// Returns the body of a message that is to be published in `envelope`.
    #[inline]
    pub(crate) fn transfer<'a>(
        &mut self,
        cx: &mut Context,
        part: &Part<'a>,
        (envelope, assembled, joined): Buffers<'_, 'a>,
    ) -> Result<Option<&'a [u8]>, Fault> {
        self.window.receive_transfer(cx)?;
        let channel = self.window.channel;
        let incoming = match self.slots.get_mut(part.handle as usize) {
            Some(Slot::Incoming(incoming)) => incoming,
            Some(Slot::Detached) => return Ok(None),
            _ => return Err(unattached(part.handle)),
        };
        let Some(message) = incoming.assemble(cx, channel, part, assembled)? else {
            return Ok(None);
        };
        if matches!(incoming.target, Target::Management) {
            let sections = read_message(message)?;
            incoming.settle_current(cx, channel, None);
            return self.manage(cx, part.handle, &sections).map(|()| None);
        }
        incoming.convert(cx, channel, message, envelope, joined)
    }
}

#[cold]
fn unattached(handle: u32) -> Fault {
    Fault::session(
        condition::UNATTACHED_HANDLE,
        format!("no such link is attached with handle {handle}"),
    )
}

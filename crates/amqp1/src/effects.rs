//! Passes the shard's effects to the links that they are for.

use menzil_core::{
    Delivering, DeliveryContent, Effect, LinkOutput, LinkRequest, Output, Refusal, Reply, Request,
    Terminus, credit_bytes,
};
use menzil_model::ChannelId;

use crate::context::{Context, Place};
use crate::endpoint::Endpoint;
use crate::fault::Fault;
use crate::incoming::Target;
use crate::management::Answer;
use crate::session::{Session, Slot};

impl Endpoint {
    /// Takes an effect for this connection.
    pub fn handle(&mut self, effect: Effect) {
        let (to, after, output) = match effect {
            Effect::Channel { to, after, output } => (to, after, output),
            Effect::Connection { after, .. } => return self.cx.wire.wait_for(after),
            _ => return,
        };
        match &output {
            Output::Confirm { sequence, accepted } => {
                self.confirm(to.channel, after, *sequence, *accepted);
            }
            Output::Deliver {
                consumer_tag,
                delivery_tag,
                redelivered,
                properties,
                message,
            } => self.deliver(&Delivering {
                to,
                after,
                consumer_tag,
                delivery_tag: *delivery_tag,
                redelivered: *redelivered,
                content: DeliveryContent::Stored(message),
                properties: properties.as_deref(),
            }),
            Output::GetOk { message, .. } => self.cx.wire.credit += credit_bytes(message),
            _ => {
                self.cx.wire.wait_for(after);
                let place = self.cx.place_of(to.channel);
                self.with_link(place, |session, cx, handle| {
                    session.take(cx, handle, to.channel, &output)
                });
            }
        }
    }

    /// Takes a delivery.
    #[inline]
    pub fn deliver(&mut self, delivery: &Delivering<'_>) {
        let mut is_taken = false;
        self.with_link(
            self.cx.place_of(delivery.to.channel),
            |session, cx, handle| {
                if let Some(Slot::Outgoing(outgoing)) = session.slots.get_mut(handle as usize) {
                    is_taken = true;
                    if outgoing.deliver(cx, &mut session.window, delivery)? {
                        session.send_blocked(cx);
                    }
                }
                Ok(())
            },
        );
        if !is_taken {
            self.cx.wire.credit += delivery.credit_bytes();
        }
    }

    /// Whether the link is attached or being attached.
    pub fn has_link(&self, link: ChannelId) -> bool {
        self.cx.place_of(link).is_some()
    }

    /// The largest message that can be delivered on a link. `None` unless the client receives on it.
    pub fn message_bytes_max(&self, link: ChannelId) -> Option<u64> {
        let (channel, handle) = self.cx.place_of(link)?;
        let session = self.sessions.get(usize::from(channel))?.as_ref()?;
        match session.slots.get(handle as usize)? {
            Slot::Outgoing(outgoing) => Some(outgoing.message_bytes_max),
            _ => None,
        }
    }

    /// Takes the result of a publish.
    #[inline]
    pub fn confirm(&mut self, link: ChannelId, after: u64, sequence: u64, accepted: bool) {
        self.with_link(self.cx.place_of(link), |session, cx, handle| {
            if let Some(Slot::Incoming(incoming)) = session.slots.get_mut(handle as usize) {
                incoming.confirm(cx, session.window.channel, after, sequence, accepted);
            }
            Ok(())
        });
    }

    /// Answers [`crate::Action::Token`]. As in RabbitMQ, the targets of senders are checked again.
    pub fn accept_token(&mut self) {
        let place = self.cx.request.as_ref().map(|request| request.place);
        self.with_link(place, |session, cx, _| session.respond(cx, &Answer::Done));
        for slot in self.sessions.iter().flatten().flat_map(|one| &one.slots) {
            if let Slot::Incoming(incoming) = slot
                && let Target::Fixed { exchange, .. } | Target::BySubject(exchange) =
                    &incoming.target
            {
                let check = LinkRequest::CheckTarget(exchange.clone());
                self.cx.ask(incoming.link.id, Request::Link(check));
            }
        }
    }

    #[inline]
    fn with_link(
        &mut self,
        place: Option<Place>,
        work: impl FnOnce(&mut Session, &mut Context, u32) -> Result<(), Fault>,
    ) {
        if let Some((channel, handle)) = place
            && let Some(Some(session)) = self.sessions.get_mut(usize::from(channel))
            && let Err(fault) = work(session, &mut self.cx, handle)
            && let Err(fault) = session.contain::<()>(&mut self.cx, handle, Err(fault))
        {
            self.fail(channel, fault);
        }
    }
}

impl Session {
    fn take(
        &mut self,
        cx: &mut Context,
        handle: u32,
        link: ChannelId,
        output: &Output,
    ) -> Result<(), Fault> {
        let place = (self.window.channel, handle);
        let is_asking = cx
            .request
            .as_ref()
            .is_some_and(|request| request.place == place);
        match (output, self.slots.get_mut(handle as usize)) {
            (Output::Link(output), _) => return self.take_own(cx, handle, output),
            (Output::Return { .. }, Some(Slot::Incoming(incoming))) => {
                incoming.is_unroutable = true;
            }
            (Output::Reply(Reply::ChannelOpened | Reply::ChannelClosed), _) => {}
            (Output::Reply(reply), _) if is_asking => {
                return self.respond(cx, &Answer::Reply(reply));
            }
            (Output::Refused { refusal, .. }, _)
                if is_asking && !matches!(refusal, Refusal::Access { .. }) =>
            {
                // The refusal has closed the link's channel.
                let attach = LinkRequest::Attach {
                    terminus: Box::new(Terminus::Unbound),
                    is_temporary: false,
                };
                cx.open_link(link, attach);
                return self.respond(cx, &Answer::Refused(refusal));
            }
            (Output::Refused { refusal, .. }, _) => return Err(cx.fault_of(refusal, place)),
            _ => {}
        }
        Ok(())
    }

    fn take_own(
        &mut self,
        cx: &mut Context,
        handle: u32,
        output: &LinkOutput,
    ) -> Result<(), Fault> {
        match (output, self.slots.get_mut(handle as usize)) {
            (
                LinkOutput::Attached {
                    reply_name,
                    is_stream,
                },
                _,
            ) => {
                self.accept_attach(cx, handle, reply_name.as_ref(), *is_stream);
            }
            (
                LinkOutput::Flow {
                    available,
                    is_drained,
                    is_active,
                },
                Some(Slot::Outgoing(outgoing)),
            ) => {
                outgoing.report(cx, &mut self.window, *available, *is_active, *is_drained);
            }
            (
                LinkOutput::Rejected {
                    sequence,
                    queue,
                    is_disk_full,
                },
                Some(Slot::Incoming(incoming)),
            ) => {
                incoming.reject(cx, *sequence, queue, *is_disk_full);
            }
            (LinkOutput::PublishRefused(refusal), Some(Slot::Incoming(incoming))) => {
                return incoming.refuse_for(cx, self.window.channel, refusal);
            }
            (LinkOutput::Queue(queue), _) => return self.respond(cx, &Answer::Queue(queue)),
            (LinkOutput::Bindings(all), _) => return self.respond(cx, &Answer::Bindings(all)),
            _ => {}
        }
        Ok(())
    }
}

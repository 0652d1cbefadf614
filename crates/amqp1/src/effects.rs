//! Passes each effect to the link that it is addressed to.
//!
//! An *effect* is a result of the *shard*, the state machine of the virtual host, in which each
//! link has a channel. An effect's `after` value is the journal index that must be committed before
//! the client sees the effect.
//!
//! The shard limits the bytes of a connection's unsent deliveries. Each delivery uses *credit* from
//! that limit, which is returned when the delivery is sent or dropped. This is not link credit.

use menzil_core::{
    DeliveryContent, DeliveryRef, Effect, LinkOutput, LinkRequest, Output, Refusal, Reply, Request,
    Terminus, credit_bytes,
};
use menzil_model::ChannelId;

use crate::context::{Context, LinkLocation};
use crate::endpoint::Endpoint;
use crate::fault::{Fault, Scope};
use crate::incoming::Target;
use crate::management::ManagementResult;
use crate::outgoing::SendStatus;
use crate::session::{LinkSlot, Session};

impl Endpoint {
    /// Handles an effect that is addressed to this connection.
    pub fn handle(&mut self, effect: Effect) {
        let (to, after, output) = match effect {
            Effect::Channel { to, after, output } => (to, after, output),
            // This effect produces no frame, but later output must wait for its journal index.
            Effect::Connection { after, .. } => return self.cx.output.hold_until_committed(after),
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
            } => self.deliver(&DeliveryRef {
                to,
                after,
                consumer_tag,
                delivery_tag: *delivery_tag,
                redelivered: *redelivered,
                content: DeliveryContent::Stored(message),
                properties: properties.as_deref(),
            }),
            // AMQP 1.0 has no equivalent of `basic.get`, so only the credit is returned.
            Output::GetOk { message, .. } => self.cx.output.credit += credit_bytes(message),
            _ => {
                self.cx.output.hold_until_committed(after);
                let location = self.cx.link_location(to.channel);
                self.with_link(location, |session, cx, handle| {
                    session.handle_output(cx, handle, to.channel, &output)
                });
            }
        }
    }

    /// Sends a delivery on its link. If the link is gone, the delivery's credit goes back to the
    /// shard.
    #[inline]
    pub fn deliver(&mut self, delivery: &DeliveryRef<'_>) {
        let mut has_link = false;
        self.with_link(
            self.cx.link_location(delivery.to.channel),
            |session, cx, handle| {
                if let Some(LinkSlot::Outgoing(outgoing)) = session.slots.get_mut(handle as usize) {
                    has_link = true;
                    let status = outgoing.deliver(cx, &mut session.window, delivery)?;
                    if matches!(status, SendStatus::Blocked) {
                        session.send_blocked(cx);
                    }
                }
                Ok(())
            },
        );
        if !has_link {
            self.cx.output.credit += delivery.credit_bytes();
        }
    }

    /// Whether the link is attached or being attached.
    pub fn has_link(&self, link: ChannelId) -> bool {
        self.cx.link_location(link).is_some()
    }

    /// The largest message that can be delivered on a link. `None` unless the client receives on
    /// it.
    pub fn message_bytes_max(&self, link: ChannelId) -> Option<u64> {
        let LinkLocation { channel, handle } = self.cx.link_location(link)?;
        let session = self.sessions.get(usize::from(channel))?.as_ref()?;
        match session.slots.get(handle as usize)? {
            LinkSlot::Outgoing(outgoing) => Some(outgoing.message_bytes_max),
            _ => None,
        }
    }

    /// Settles a client's publish once the journal has committed index `after`.
    #[inline]
    pub fn confirm(&mut self, link: ChannelId, after: u64, sequence: u64, accepted: bool) {
        self.with_link(self.cx.link_location(link), |session, cx, handle| {
            if let Some(LinkSlot::Incoming(incoming)) = session.slots.get_mut(handle as usize) {
                incoming.confirm(cx, session.window.channel, after, sequence, accepted);
            }
            Ok(())
        });
    }

    /// Reports that the token from [`crate::Action::Token`] is valid. The token may grant other
    /// permissions, so access to the target of each sending link is checked again, as in RabbitMQ.
    pub fn accept_token(&mut self) {
        let location = self
            .cx
            .management_request
            .as_ref()
            .map(|request| request.location);
        self.with_link(location, |session, cx, _| {
            session.respond(cx, &ManagementResult::Done)
        });
        for slot in self
            .sessions
            .iter()
            .flatten()
            .flat_map(|session| &session.slots)
        {
            if let LinkSlot::Incoming(incoming) = slot
                && let Target::Fixed { exchange, .. } | Target::BySubject(exchange) =
                    &incoming.target
            {
                let check = LinkRequest::CheckTarget(exchange.clone());
                self.cx.push_request(incoming.link.id, Request::Link(check));
            }
        }
    }

    /// Runs `operation` for a link if its session exists. An error closes the link, the session or
    /// the connection, depending on its scope.
    #[inline]
    fn with_link(
        &mut self,
        location: Option<LinkLocation>,
        operation: impl FnOnce(&mut Session, &mut Context, u32) -> Result<(), Fault>,
    ) {
        let Some(LinkLocation { channel, handle }) = location else {
            return;
        };
        let Some(Some(session)) = self.sessions.get_mut(usize::from(channel)) else {
            return;
        };
        let Err(fault) = operation(session, &mut self.cx, handle) else {
            return;
        };
        if fault.scope() == Scope::Link {
            session.fail_link(&mut self.cx, handle, &fault);
        } else {
            self.fail(channel, fault);
        }
    }
}

impl Session {
    fn handle_output(
        &mut self,
        cx: &mut Context,
        handle: u32,
        link: ChannelId,
        output: &Output,
    ) -> Result<(), Fault> {
        let location = self.link_location(handle);
        let has_pending_request = cx
            .management_request
            .as_ref()
            .is_some_and(|request| request.location == location);
        match (output, self.slots.get_mut(handle as usize)) {
            (Output::Link(output), _) => return self.handle_link_output(cx, handle, output),
            (Output::Return { .. }, Some(LinkSlot::Incoming(incoming))) => {
                incoming.is_unroutable = true;
            }
            (Output::Reply(Reply::ChannelOpened | Reply::ChannelClosed), _) => {}
            (Output::Reply(reply), _) if has_pending_request => {
                return self.respond(cx, &ManagementResult::Reply(reply));
            }
            // A refused management request gets an error response. A missing permission ends the
            // session instead, in the next arm.
            (Output::Refused { refusal, .. }, _)
                if has_pending_request && !matches!(refusal, Refusal::Access { .. }) =>
            {
                // The refusal has closed the link's channel in the shard. A management link must
                // survive a failed request, so open the channel again.
                let attach = LinkRequest::Attach {
                    terminus: Box::new(Terminus::Unbound),
                    is_temporary: false,
                };
                cx.open_link(link, attach);
                return self.respond(cx, &ManagementResult::Refused(refusal));
            }
            (Output::Refused { refusal, .. }, _) => {
                return Err(cx.refusal_to_fault(refusal, location));
            }
            _ => {}
        }
        Ok(())
    }

    fn handle_link_output(
        &mut self,
        cx: &mut Context,
        handle: u32,
        output: &LinkOutput,
    ) -> Result<(), Fault> {
        let slot = self.slots.get_mut(handle as usize);
        match output {
            LinkOutput::Attached {
                reply_name,
                is_stream,
            } => {
                self.accept_attach(cx, handle, reply_name.as_ref(), *is_stream);
            }
            LinkOutput::Flow {
                available,
                is_drained,
                is_active,
            } => {
                if let Some(LinkSlot::Outgoing(outgoing)) = slot {
                    outgoing.send_flow(cx, &mut self.window, *available, *is_active, *is_drained);
                }
            }
            LinkOutput::Rejected {
                sequence,
                queue,
                is_disk_full,
            } => {
                if let Some(LinkSlot::Incoming(incoming)) = slot {
                    incoming.record_rejection(cx, *sequence, queue, *is_disk_full);
                }
            }
            LinkOutput::PublishRefused(refusal) => {
                if let Some(LinkSlot::Incoming(incoming)) = slot {
                    incoming.handle_refusal(cx, self.window.channel, refusal)?;
                }
            }
            LinkOutput::Queue(queue) => self.respond(cx, &ManagementResult::Queue(queue))?,
            LinkOutput::Bindings(bindings) => {
                self.respond(cx, &ManagementResult::Bindings(bindings))?;
            }
            // This output only carries a journal index, which `Endpoint::handle` has already
            // recorded.
            LinkOutput::Synced => {}
        }
        Ok(())
    }
}

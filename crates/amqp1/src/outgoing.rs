//! A link on which the client receives.

use menzil_amqp1_codec::{Envelope, Value, Wrapping, write_map};
use menzil_core::forwarding::MessageId;
use menzil_core::{Body, Delivering, DeliveryContent, LinkRequest, Request};
use menzil_model::wire::Writer as _;
use menzil_model::{Name, Properties};

use crate::context::Context;
use crate::fault::{Fault, condition::MESSAGE_SIZE_EXCEEDED};
use crate::frame::encoded;
use crate::performative::Flow;
use crate::session::Link;
use crate::window::{HEAD_BYTES, Head, Window, remaining};

/// See the module.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub(crate) link: Link,
    pub(crate) sends_settled: bool,
    pub(crate) message_bytes_max: u64,
    /// The names of its filters, and the text of those that are strings.
    pub(crate) filters: Vec<(String, String)>,
    /// Its delivery tags are message identifiers.
    pub(crate) has_ids: bool,
    drains: bool,
    /// Its deliveries that wait for the session's window.
    blocked: usize,
    /// A flow that is to follow them.
    report: Option<Report>,
    last: Option<Box<Last>>,
}

#[derive(Clone, Copy, Debug)]
struct Report {
    available: u64,
    is_active: Option<bool>,
}

/// The sections of the last envelope, which the next message often shares.
#[derive(Debug, Default)]
struct Last {
    /// That of a passing message, or else the lengths and the bytes of a stored one.
    number: Option<u64>,
    lengths: (usize, usize, usize),
    bytes: Vec<u8>,
    wrapping: Wrapping,
}

impl Last {
    /// Returns the sections and the body of a delivery.
    #[inline]
    fn wrap<'a>(&mut self, delivery: &Delivering<'a>) -> (&Wrapping, Body<'a>) {
        let (is_same, body) = match delivery.content {
            DeliveryContent::Passing { publish, envelope } => {
                (self.number == Some(envelope), publish.body)
            }
            DeliveryContent::Stored(message) => {
                let is_same = self.lengths == message.envelope_lengths().into()
                    && self.bytes == message.envelope();
                (
                    is_same,
                    if message.chunks().is_empty() {
                        Body::Whole(message.inline_body())
                    } else {
                        Body::Parts(message.chunks())
                    },
                )
            }
        };
        if !is_same || delivery.redelivered || delivery.properties.is_some() {
            self.fill(delivery);
        }
        (&self.wrapping, body)
    }

    #[inline(never)]
    fn fill(&mut self, delivery: &Delivering<'_>) {
        // Properties are never empty, so no envelope has these lengths.
        self.number = None;
        self.lengths = (0, 0, 0);
        let is_usual = !delivery.redelivered && delivery.properties.is_none();
        let (exchange, routing_key, properties) = match delivery.content {
            DeliveryContent::Passing { publish, envelope } => {
                self.number = is_usual.then_some(envelope);
                (publish.exchange, publish.routing_key, publish.properties)
            }
            DeliveryContent::Stored(message) => {
                if is_usual {
                    self.lengths = message.envelope_lengths().into();
                    message.envelope().clone_into(&mut self.bytes);
                }
                (
                    message.exchange(),
                    message.routing_key(),
                    message.properties(),
                )
            }
        };
        // The shard replaces the properties of a redelivery only in a queue that counts failures.
        let counted = delivery.properties.filter(|_| delivery.redelivered);
        let envelope = Envelope {
            exchange,
            routing_key,
            properties: delivery.properties.unwrap_or(properties),
            is_redelivered: Some(delivery.redelivered),
        };
        let failures = counted.and_then(delivery_count).unwrap_or_default();
        self.wrapping.fill_with_count(&envelope, failures);
    }
}

impl Outgoing {
    pub(crate) fn new(link: Link, sends_settled: bool, message_bytes_max: Option<u64>) -> Self {
        let message_bytes_max = message_bytes_max
            .filter(|bytes| *bytes > 0)
            .unwrap_or(u64::MAX);
        Self {
            link,
            sends_settled,
            message_bytes_max,
            filters: Vec::new(),
            has_ids: false,
            drains: false,
            blocked: 0,
            report: None,
            last: None,
        }
    }

    pub(crate) fn receive_flow(&mut self, cx: &mut Context, flow: &Flow) {
        if let Some(granted) = flow.credit {
            let seen = flow.delivery_count.unwrap_or_default();
            self.link.credit =
                remaining(granted, seen, self.link.delivery_count).unwrap_or(granted);
        }
        self.drains = flow.drains;
        let request = LinkRequest::Credit {
            credit: self.link.credit,
            drains: flow.drains,
            echoes: flow.echoes,
        };
        cx.ask(self.link.id, Request::Link(request));
    }

    /// Returns whether the message waits for [`Window::send_next`].
    #[inline]
    pub(crate) fn deliver(
        &mut self,
        cx: &mut Context,
        window: &mut Window,
        delivery: &Delivering<'_>,
    ) -> Result<bool, Fault> {
        let (wrapping, body) = self.last.get_or_insert_default().wrap(delivery);
        let unsettled = (!self.sends_settled).then_some((self.link.id, delivery.delivery_tag));
        let head = Head {
            handle: self.link.handle,
            unsettled,
            after: delivery.after,
            credit: delivery.credit_bytes(),
        };
        let room = self
            .message_bytes_max
            .min(u64::from(cx.client_frame_max) - HEAD_BYTES as u64);
        if let Body::Whole(body) = body
            && window.is_clear()
            && !self.has_ids
            && (wrapping.bytes_max() + body.len()) as u64 <= room
        {
            self.link.count_delivery();
            window.send_whole(cx, head, |out| wrapping.write(body, out));
            return Ok(false);
        }
        let message = encoded(|out| write_message(wrapping, body, out));
        let id = delivery.consumer_tag;
        let tag = (self.has_ids && MessageId::of_tag(id.as_bytes()).is_some()).then(|| id.clone());
        self.queue(cx, window, head, tag, message).map(|()| true)
    }

    /// Queues a message for [`Window::send_next`].
    pub(crate) fn queue(
        &mut self,
        cx: &mut Context,
        window: &mut Window,
        head: Head,
        tag: Option<Name>,
        message: Vec<u8>,
    ) -> Result<(), Fault> {
        if message.len() as u64 > self.message_bytes_max {
            cx.wire.credit += head.credit;
            let size = message.len();
            let limit = self.message_bytes_max;
            let why = format!(
                "a message of {size} bytes exceeds the receiver's max-message-size of {limit}"
            );
            return Err(Fault::link(MESSAGE_SIZE_EXCEEDED, why));
        }
        self.link.count_delivery();
        self.blocked += 1;
        window.block(cx, head, tag, message);
        Ok(())
    }

    /// A queued message has been sent.
    pub(crate) fn unblock(&mut self, cx: &mut Context, window: &mut Window) {
        self.blocked -= 1;
        self.send_report(cx, window);
    }

    /// Sends the state of the link behind its deliveries.
    pub(crate) fn report(
        &mut self,
        cx: &mut Context,
        window: &mut Window,
        available: u64,
        is_active: Option<bool>,
        is_drained: bool,
    ) {
        if is_drained {
            self.link.delivery_count = self
                .link
                .delivery_count
                .wrapping_add(std::mem::take(&mut self.link.credit));
        }
        self.report = Some(Report {
            available,
            is_active: is_active.or_else(|| self.report.and_then(|before| before.is_active)),
        });
        self.send_report(cx, window);
    }

    fn send_report(&mut self, cx: &mut Context, window: &mut Window) {
        let Some(report) = self.report.take_if(|_| self.blocked == 0) else {
            return;
        };
        let active = |flag| {
            encoded(|out| write_map(out, [(Value::symbol("rabbitmq:active"), Value::Bool(flag))]))
        };
        let properties = report.is_active.map(active).unwrap_or_default();
        let [handle, count, credit] = self.link.flow_fields();
        let available = Value::U32(report.available.try_into().unwrap_or(u32::MAX));
        window.send_flow(
            cx,
            &[
                handle,
                count,
                credit,
                available,
                Value::Bool(self.drains),
                Value::Bool(false),
                Value::encoded(&properties),
            ],
        );
    }

    pub(crate) fn shrink(&mut self) {
        self.last = None;
    }
}

fn delivery_count(properties: &[u8]) -> Option<u32> {
    let mut headers = Properties::of_stored(properties).header_fields();
    let (_, count) = headers.find(|(name, _)| *name == b"x-delivery-count")?;
    count.as_integer()?.try_into().ok()
}

fn write_message(wrapping: &Wrapping, body: Body<'_>, out: &mut Vec<u8>) {
    match body {
        Body::Whole(body) => wrapping.write(body, out),
        Body::Parts(parts) if wrapping.is_plain() => {
            let size = parts.iter().map(|part| part.as_ref().len()).sum();
            out.reserve_exact(size + wrapping.bytes_max());
            wrapping.write_head(size, out);
            for part in parts {
                out.put(part);
            }
            out.put(wrapping.footer());
        }
        Body::Parts(parts) => wrapping.write(&parts.concat(), out),
    }
}

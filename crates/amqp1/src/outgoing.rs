//! A link on which the client receives.
//!
//! The *shard*, the state machine of the virtual host, supplies the deliveries. A message's
//! *envelope* is its exchange, routing key and properties, and its *wrapping* is the encoded
//! sections around its body. A delivery is *blocked* while it is queued for the session's window.

use menzil_amqp1_codec::{Envelope, Value, Wrapping, write_map};
use menzil_core::forwarding::MessageId;
use menzil_core::{Body, DeliveryContent, DeliveryRef, LinkRequest, Request};
use menzil_model::{Name, Properties};

use crate::context::Context;
use crate::encoded_message::EncodedMessage;
use crate::fault::{Fault, condition::MESSAGE_SIZE_EXCEEDED};
use crate::frame::encode_to_vec;
use crate::performative::Flow;
use crate::session::Link;
use crate::window::{DeliveryHead, TRANSFER_HEADER_BYTES, Window, remaining_grant};

/// A larger body of a stored message is shared instead of copied.
const COPIED_BYTES_MAX: u64 = 4096;

/// The state of an outgoing link.
#[derive(Debug)]
pub(crate) struct OutgoingLink {
    pub(crate) link: Link,
    pub(crate) sends_settled: bool,
    pub(crate) message_bytes_max: u64,
    /// The name and value of each filter, for the management API.
    pub(crate) filters: Vec<(String, String)>,
    /// Whether the delivery tags carry message identifiers. This Menzil extension lets a client
    /// forward messages to another broker, which detects duplicates by their identifiers.
    pub(crate) tags_have_message_ids: bool,
    /// The `drain` flag of the client's last `flow`.
    drains: bool,
    /// The number of deliveries that wait for the session's window.
    blocked_count: usize,
    /// A `flow` that is sent after the blocked deliveries.
    pending_flow: Option<FlowReport>,
    cache: Option<Box<WrappingCache>>,
}

/// The state of the link's queue and consumer, as a `flow` reports it.
#[derive(Clone, Copy, Debug)]
struct FlowReport {
    available: u64,
    /// Whether the link is the queue's single active consumer, if that is to be reported.
    is_active: Option<bool>,
}

/// The wrapping of the last message, which is reused while messages have the same envelope.
///
/// A *passing* message goes from its publisher to the consumer without being stored, and its
/// envelope is compared by number. The envelope of a stored message is compared by content.
#[derive(Debug, Default)]
struct WrappingCache {
    /// The shard's number for the last envelope, if the last message was passing. Equal numbers
    /// mean equal envelopes.
    envelope_number: Option<u64>,
    /// The lengths of the exchange, routing key and properties, if the last message was stored.
    envelope_lengths: (usize, usize, usize),
    /// The envelope of that stored message.
    envelope_bytes: Vec<u8>,
    wrapping: Wrapping,
}

impl WrappingCache {
    /// Returns the wrapping and the body of a delivery.
    #[inline]
    fn wrap<'a>(&mut self, delivery: &DeliveryRef<'a>) -> (&Wrapping, Body<'a>) {
        let (has_same_envelope, body) = match delivery.content {
            DeliveryContent::Passing { publish, envelope } => {
                (self.envelope_number == Some(envelope), publish.body)
            }
            DeliveryContent::Stored(message) => {
                let has_same_envelope = self.envelope_lengths == message.envelope_lengths().into()
                    && self.envelope_bytes == message.envelope();
                let body = if message.chunks().is_empty() {
                    Body::Whole(message.inline_body())
                } else {
                    Body::Parts(message.chunks())
                };
                (has_same_envelope, body)
            }
        };
        if !has_same_envelope || !can_share_wrapping(delivery) {
            self.fill(delivery);
        }
        (&self.wrapping, body)
    }

    /// Encodes the wrapping for a delivery, and remembers its envelope if the wrapping can be
    /// reused.
    #[inline(never)]
    fn fill(&mut self, delivery: &DeliveryRef<'_>) {
        // Invalidate the cache. Properties are never empty, so no envelope has these lengths.
        self.envelope_number = None;
        self.envelope_lengths = (0, 0, 0);
        let is_reusable = can_share_wrapping(delivery);
        let (exchange, routing_key, properties) = match delivery.content {
            DeliveryContent::Passing { publish, envelope } => {
                self.envelope_number = is_reusable.then_some(envelope);
                (publish.exchange, publish.routing_key, publish.properties)
            }
            DeliveryContent::Stored(message) => {
                if is_reusable {
                    self.envelope_lengths = message.envelope_lengths().into();
                    message.envelope().clone_into(&mut self.envelope_bytes);
                }
                (
                    message.exchange(),
                    message.routing_key(),
                    message.properties(),
                )
            }
        };
        // `delivery.properties` replaces the message's properties for this delivery only. A queue
        // that counts failed deliveries puts the count there when it redelivers a message. For any
        // other queue, the count is 0.
        let failures = match delivery.properties {
            Some(replaced) if delivery.redelivered => delivery_count(replaced).unwrap_or(0),
            _ => 0,
        };
        let envelope = Envelope {
            exchange,
            routing_key,
            properties: delivery.properties.unwrap_or(properties),
            is_redelivered: Some(delivery.redelivered),
        };
        self.wrapping.fill_with_count(&envelope, failures);
    }
}

/// Whether the wrapping depends only on the message's envelope. A redelivery has a different header
/// section, and the shard can replace the properties for a single delivery.
#[inline]
fn can_share_wrapping(delivery: &DeliveryRef<'_>) -> bool {
    !delivery.redelivered && delivery.properties.is_none()
}

pub(crate) enum SendStatus {
    Sent,
    /// The delivery is queued for [`Window::send_next_blocked`].
    Blocked,
}

impl OutgoingLink {
    pub(crate) fn new(link: Link, sends_settled: bool, message_bytes_max: Option<u64>) -> Self {
        let message_bytes_max = message_bytes_max
            .filter(|bytes| *bytes > 0)
            .unwrap_or(u64::MAX);
        Self {
            link,
            sends_settled,
            message_bytes_max,
            filters: Vec::new(),
            tags_have_message_ids: false,
            drains: false,
            blocked_count: 0,
            pending_flow: None,
            cache: None,
        }
    }

    /// Updates the link credit from a client's `flow`, and passes it to the shard.
    pub(crate) fn receive_flow(&mut self, cx: &mut Context, flow: &Flow) {
        if let Some(granted) = flow.credit {
            // Subtract the deliveries that the client had not seen when it granted the credit.
            let seen = flow.delivery_count.unwrap_or_default();
            self.link.credit =
                remaining_grant(granted, seen, self.link.delivery_count).unwrap_or(granted);
        }
        self.drains = flow.drain;
        let request = LinkRequest::Credit {
            credit: self.link.credit,
            drains: flow.drain,
            echoes: flow.echo,
        };
        cx.push_request(self.link.id, Request::Link(request));
    }

    /// Sends or queues a delivery.
    #[inline]
    pub(crate) fn deliver(
        &mut self,
        cx: &mut Context,
        window: &mut Window,
        delivery: &DeliveryRef<'_>,
    ) -> Result<SendStatus, Fault> {
        let (wrapping, body) = self.cache.get_or_insert_default().wrap(delivery);
        let unsettled = (!self.sends_settled).then_some((self.link.id, delivery.delivery_tag));
        let head = DeliveryHead {
            handle: self.link.handle,
            unsettled,
            after: delivery.after,
            credit: delivery.credit_bytes(),
        };
        let single_frame_bytes_max = self
            .message_bytes_max
            .min(u64::from(cx.client_frame_max) - TRANSFER_HEADER_BYTES as u64);
        let fits_single_frame =
            |body: &[u8]| (wrapping.bytes_max() + body.len()) as u64 <= single_frame_bytes_max;
        let shared = match delivery.content {
            DeliveryContent::Stored(stored)
                if stored.body_bytes() > COPIED_BYTES_MAX && wrapping.is_plain() =>
            {
                Some(stored)
            }
            DeliveryContent::Stored(_) | DeliveryContent::Passing { .. } => None,
        };
        // `send_single_frame` always uses the delivery number as the delivery tag.
        let can_send_directly = window.can_send_now() && !self.tags_have_message_ids;
        if can_send_directly
            && shared.is_none()
            && let Body::Whole(body) = body
            && fits_single_frame(body)
        {
            self.link.count_delivery();
            window.send_single_frame(cx, head, |out| wrapping.write(body, out));
            return Ok(SendStatus::Sent);
        }

        let message = match shared {
            Some(stored) => EncodedMessage::sharing(wrapping, stored),
            None => encode_to_vec(|out| write_message(wrapping, body, out)).into(),
        };
        // On a link with message identifiers, the shard passes each one as the consumer tag.
        let has_id = self.tags_have_message_ids
            && MessageId::of_tag(delivery.consumer_tag.as_bytes()).is_some();
        let tag = has_id.then(|| delivery.consumer_tag.clone());
        self.enqueue(cx, window, head, tag, message)?;
        Ok(SendStatus::Blocked)
    }

    /// Queues a message for [`Window::send_next_blocked`].
    pub(crate) fn enqueue(
        &mut self,
        cx: &mut Context,
        window: &mut Window,
        head: DeliveryHead,
        tag: Option<Name>,
        message: EncodedMessage,
    ) -> Result<(), Fault> {
        if message.unsent_bytes() as u64 > self.message_bytes_max {
            // The delivery is dropped, so its bytes no longer count against the shard's output
            // limit.
            cx.output.credit += head.credit;
            let size = message.unsent_bytes();
            let limit = self.message_bytes_max;
            let description = format!(
                "a message of {size} bytes exceeds the receiver's max-message-size of {limit}"
            );
            return Err(Fault::link(MESSAGE_SIZE_EXCEEDED, description));
        }
        self.link.count_delivery();
        self.blocked_count += 1;
        window.enqueue_blocked(cx, head, tag, message);
        Ok(())
    }

    /// Records that a blocked delivery has been sent.
    pub(crate) fn on_queued_sent(&mut self, cx: &mut Context, window: &mut Window) {
        self.blocked_count -= 1;
        self.send_pending_flow(cx, window);
    }

    /// Sends a `flow` with the state of the link, after the link's blocked deliveries.
    pub(crate) fn send_flow(
        &mut self,
        cx: &mut Context,
        window: &mut Window,
        available: u64,
        is_active: Option<bool>,
        is_drained: bool,
    ) {
        if is_drained {
            // Draining uses up the remaining credit by advancing the delivery count (§2.6.7).
            self.link.delivery_count = self.link.delivery_count.wrapping_add(self.link.credit);
            self.link.credit = 0;
        }
        self.pending_flow = Some(FlowReport {
            available,
            is_active: is_active.or_else(|| self.pending_flow.and_then(|before| before.is_active)),
        });
        self.send_pending_flow(cx, window);
    }

    fn send_pending_flow(&mut self, cx: &mut Context, window: &mut Window) {
        if self.blocked_count > 0 {
            return;
        }
        let Some(report) = self.pending_flow.take() else {
            return;
        };

        let mut properties = Vec::new();
        if let Some(is_active) = report.is_active {
            let entry = (Value::symbol("rabbitmq:active"), Value::Bool(is_active));
            write_map(&mut properties, [entry]);
        }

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
                Value::Bool(false), // echo
                Value::encoded(&properties),
            ],
        );
    }

    /// Frees the memory of the cached wrapping.
    pub(crate) fn shrink(&mut self) {
        self.cache = None;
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
        Body::Parts(parts) => wrapping.write(&parts.concat(), out),
    }
}

//! The source or destination (an *end*) of a shovel, on another broker that is reached over AMQP
//! 1.0. The connection has one session with one AMQP link.
//!
//! Delivery tags and publish sequences count from 1, as in AMQP 0-9-1. Because the session has no
//! other link, delivery ids are consecutive and can be computed from those numbers.

mod filters;
mod frames;
mod management;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use menzil_amqp1_codec::{
    Address, Envelope, Items, SECTIONS_BYTES_MAX, Sections, Value, Wrapping, code, read_composite,
    to_basic,
};
use menzil_client::raw::Transport;
use menzil_core::forwarding::{ARGUMENT, Identify, MessageId, is_transient};
use menzil_core::{Consume, Publish, Request};
use menzil_model::{Name, Properties, Value as Field};

use self::frames::{Frame, PeerCapabilities, Performative, as_u32};
use super::local::message_to_publish;
use super::{ConnectContext, Event, LinkError};
use crate::spec::Queue;
use crate::uri::Uri;

/// The size of the session's windows. It is so large that only link credit limits deliveries.
const WINDOW: u32 = i32::MAX as u32;
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);
/// AMQP 1.0 has no notice of a block, so a broker that admits no transfer for this long counts as
/// blocking.
const BLOCKED_AFTER: Duration = Duration::from_secs(2);
/// So does one that leaves a transfer without an outcome for this long.
const UNANSWERED_AFTER: Duration = Duration::from_secs(5);
/// The bytes reserved in a transfer frame for everything but the message.
const TRANSFER_OVERHEAD_BYTES: usize = 64;
/// The bytes reserved in a flow frame for everything but the message identifiers.
const FLOW_OVERHEAD_BYTES: usize = 128;
/// The size limit for the sections of a message other than its body.
const ENVELOPE_BYTES_MAX: usize = 1 << 20;

// These are values for the fields of performatives.
const LINK_HANDLE: Value<'_> = Value::U32(0);
const ROLE_SENDER: Value<'_> = Value::Bool(false);
const ROLE_RECEIVER: Value<'_> = Value::Bool(true);
const SETTLED: Value<'_> = Value::Bool(true);
const UNSETTLED: Value<'_> = Value::Bool(false);
const SENDER_SETTLE_MODE_UNSETTLED: Value<'_> = Value::U8(0);
const RECEIVER_SETTLE_MODE_FIRST: Value<'_> = Value::U8(0);

pub(crate) struct Amqp10Connection {
    pub(super) transport: Transport,
    /// Whether the broker is Menzil, which recognizes duplicates by message identifiers.
    pub(super) supports_message_ids: bool,
    /// Whether the broker has RabbitMQ's management node, through which queues are declared.
    has_management: bool,
    frame_bytes_max: usize,
    message_bytes_max: usize,
    /// The session's next incoming and outgoing transfer IDs.
    next_incoming: u32,
    next_outgoing: u32,
    /// The first outgoing transfer ID that is outside the peer's window.
    outgoing_window_end: u32,
    /// The encoded transfer frames that wait for room in the peer's session window.
    backlog: VecDeque<Vec<u8>>,
    /// When a transfer frame last left the backlog, or the connection was opened.
    last_transfer_at: Instant,
    /// The number of deliveries that were received or published.
    delivery_count: u64,
    is_consuming: bool,
    role: Role,
}

enum Role {
    Sender {
        /// The delivery count at which the link's credit is used up.
        credit_end: u32,
    },
    Receiver(Receiver),
}

#[derive(Default)]
struct Receiver {
    /// Whether the shovel will never consume from this source again. If this is false, the shovel
    /// detaches from a Menzil broker without closing the link, so that the broker keeps the queue.
    is_released: bool,
    prefetch: u32,
    /// The sender's initial delivery count.
    initial_delivery_count: u32,
    /// The delivery ID of the first delivery.
    first_id: u32,
    /// The delivery tag up to which all deliveries are settled.
    settled_tag: u64,
    /// The delivery that has not arrived in full.
    partial: Option<Vec<u8>>,
    /// The size of the partial delivery so far, including the bytes that were discarded.
    partial_bytes: usize,
    /// The tag of the partial delivery, in which a Menzil broker sends the message's identifier.
    tag: Vec<u8>,
}

/// Converts a count to a serial number, which wraps around.
#[expect(clippy::cast_possible_truncation, reason = "serial arithmetic")]
fn to_serial(count: u64) -> u32 {
    count as u32
}

/// How far `end` is ahead of `next`, or 0 if it is behind.
fn serial_distance(end: u32, next: u32) -> u32 {
    end.wrapping_sub(next).cast_signed().max(0).cast_unsigned()
}

fn is_first_acquirer(message: &[u8]) -> bool {
    let header = Sections::read(message)
        .ok()
        .and_then(|sections| sections.header);
    let [_, _, _, first_acquirer] = header.unwrap_or_default().fields();
    first_acquirer == Value::Bool(true)
}

/// Begins a session. Returns the peer's first transfer number and its window.
async fn begin_session(transport: &mut Transport) -> Result<(u32, u32), LinkError> {
    let window = Value::U32(WINDOW);
    // The fields are remote-channel, next-outgoing-id, incoming-window and outgoing-window.
    Performative::new(code::BEGIN, &[Value::Null, Value::U32(0), window, window])
        .write(transport.output());
    let begin = frames::wait_for_frame(transport, code::BEGIN).await?;
    let (fields, _) = begin.fields()?;
    let [_, first, window] = fields.fields().map(as_u32);
    Ok((first.unwrap_or(0), window.unwrap_or(0).min(WINDOW)))
}

impl Amqp10Connection {
    pub(super) async fn open(uri: &Uri, context: &ConnectContext) -> Result<Self, LinkError> {
        let mut transport = Transport::open(&uri.load_options().await?).await?;
        let PeerCapabilities {
            frame_bytes_max,
            supports_message_ids,
            has_management,
        } = frames::handshake(&mut transport, uri, &context.connection_name).await?;
        let (next_incoming, outgoing_window_end) = begin_session(&mut transport).await?;
        Ok(Self {
            transport,
            supports_message_ids,
            has_management,
            frame_bytes_max,
            message_bytes_max: ENVELOPE_BYTES_MAX.saturating_add(context.body_bytes_max()),
            next_incoming,
            next_outgoing: 0,
            outgoing_window_end,
            backlog: VecDeque::new(),
            last_transfer_at: Instant::now(),
            delivery_count: 0,
            is_consuming: false,
            role: Role::Sender { credit_end: 0 },
        })
    }

    /// Declares a missing queue, if the broker has RabbitMQ's management node. The declaration ends
    /// the session, so a new session is begun afterwards.
    pub(super) async fn ensure_queue(&mut self, queue: &Queue) -> Result<(), LinkError> {
        let address = queue.name.as_bytes();
        let is_queue = Address::parse(address).is_some_and(|address| address.exchange.is_empty());
        if queue.is_predeclared || !is_queue || !self.has_management {
            return Ok(());
        }
        let declared = async {
            management::declare(&mut self.transport, self.next_incoming, address).await?;
            (self.next_incoming, self.outgoing_window_end) =
                begin_session(&mut self.transport).await?;
            Ok(())
        };
        let declared = tokio::time::timeout(ATTACH_TIMEOUT, declared).await;
        declared.unwrap_or_else(|_| Err("the broker did not answer the queue's declaration".into()))
    }

    /// Attaches a sending link, with an empty source, and waits for the broker's answer.
    pub(super) async fn attach_sender(&mut self, address: Option<&Name>) -> Result<(), LinkError> {
        let name = format!("shovel-{:016x}", fastrand::u64(..));
        let target = [Value::String(address.map_or(b"", Name::as_bytes))];
        Self::build_attach(name.as_bytes(), ROLE_SENDER, &[], &target)
            .write(self.transport.output());
        let attached = async {
            let attach = frames::wait_for_frame(&mut self.transport, code::ATTACH).await?;
            let (fields, _) = attach.fields()?;
            let [.., target] = fields.fields::<7>();
            if target == Value::Null {
                // The broker has refused the link. No second attach will come, so this wait fails
                // with the error of the detach that follows.
                frames::wait_for_frame(&mut self.transport, code::ATTACH).await?;
            }
            Ok(())
        };
        let attached = tokio::time::timeout(ATTACH_TIMEOUT, attached).await;
        attached.unwrap_or_else(|_| Err("the broker did not answer the attach".into()))
    }

    /// Builds the `attach` for handle 0, with its fields up to an initial delivery count of 0.
    fn build_attach(
        name: &[u8],
        role: Value<'_>,
        source: &[Value<'_>],
        target: &[Value<'_>],
    ) -> Performative {
        let start = [
            Value::String(name),
            LINK_HANDLE,
            role,
            SENDER_SETTLE_MODE_UNSETTLED,
            RECEIVER_SETTLE_MODE_FIRST,
        ];
        Performative::new(code::ATTACH, &start)
            .with_described_list(code::SOURCE, source)
            .with_described_list(code::TARGET, target)
            .with_fields(&[Value::Null, Value::Bool(false), Value::U32(0)])
    }

    /// Translates an AMQP 0-9-1 request into AMQP 1.0 frames, if it has an equivalent.
    pub(super) fn send(&mut self, request: &Request) {
        match (request, &mut self.role) {
            // Only a source gets `basic.qos`, so this request makes the end a receiver.
            (Request::Qos { prefetch_count, .. }, role) => {
                let prefetch = u32::from(*prefetch_count);
                *role = Role::Receiver(Receiver {
                    prefetch,
                    ..Receiver::default()
                });
            }
            (Request::Consume(consume), _) => self.attach_receiver(consume),
            (Request::Identify(identify), _) => self.send_message_ids(identify),
            (
                Request::Ack {
                    delivery_tag,
                    multiple,
                },
                Role::Receiver(receiver),
            ) => {
                let last = delivery_tag.0;
                let first = if *multiple {
                    receiver.settled_tag + 1
                } else {
                    last
                };
                let id = |tag: u64| Value::U32(receiver.first_id.wrapping_add(to_serial(tag - 1)));
                let fields = [ROLE_RECEIVER, id(first), id(last), SETTLED];
                Performative::new(code::DISPOSITION, &fields)
                    .with_described_list(code::ACCEPTED, &[])
                    .write(self.transport.output());
                if *multiple {
                    receiver.settled_tag = last;
                    self.grant_credit();
                }
            }
            // Other requests need no frame. In particular, unsettled deliveries are released when
            // the link ends.
            _ => {}
        }
    }

    fn attach_receiver(&mut self, consume: &Consume) {
        let filters = filters::encode_filter_set(&consume.arguments);
        let mut source = [Value::Null; 8];
        let [address, .., filter] = &mut source;
        *address = Value::String(consume.queue.as_bytes());
        *filter = filters.as_deref().map_or(Value::Null, Value::encoded);
        let mut attach =
            Self::build_attach(consume.consumer_tag.as_bytes(), ROLE_RECEIVER, &source, &[]);
        if let Some(Field::LongString(name)) = consume.arguments.find(ARGUMENT.as_bytes()) {
            // The nulls skip max-message-size and the two lists of capabilities.
            attach = attach
                .with_fields(&[Value::Null; 3])
                .with_property(ARGUMENT, Value::String(name));
        }
        attach.write(self.transport.output());
        self.is_consuming = true;
    }

    pub(super) fn release_source(&mut self) {
        if let Role::Receiver(receiver) = &mut self.role {
            receiver.is_released = true;
        }
    }

    fn grant_credit(&mut self) {
        let Role::Receiver(receiver) = &self.role else {
            return;
        };
        let delivery_count = receiver
            .initial_delivery_count
            .wrapping_add(to_serial(self.delivery_count));
        let credit = receiver
            .prefetch
            .saturating_sub(to_serial(self.delivery_count - receiver.settled_tag));
        self.start_flow()
            .with_fields(&[Value::U32(delivery_count), Value::U32(credit)])
            .write(self.transport.output());
    }

    /// Sends the identifiers of the next messages, in the properties of a `flow`. That frame cannot
    /// overtake a transfer, because the backlog is empty whenever messages may be published.
    fn send_message_ids(&mut self, identify: &Identify) {
        self.start_flow()
            .with_fields(&[Value::U32(to_serial(self.delivery_count))])
            // The nulls skip link-credit, available, drain and echo.
            .with_fields(&[Value::Null; 4])
            .with_property(ARGUMENT, Value::Binary(&identify.encode()))
            .write(self.transport.output());
    }

    /// Starts a flow performative, with its fields up to the link's handle.
    fn start_flow(&self) -> Performative {
        // The fields are next-incoming-id, incoming-window, next-outgoing-id, outgoing-window and
        // handle.
        let fields = [self.next_incoming, WINDOW, self.next_outgoing, WINDOW, 0];
        Performative::new(code::FLOW, &fields.map(Value::U32))
    }

    /// Returns how many messages may be published now, or that the broker blocks them. Their
    /// identifiers must fit into one frame.
    pub(super) fn publish_capacity(&self) -> Result<usize, &'static str> {
        let Role::Sender { credit_end } = self.role else {
            return Ok(0);
        };
        let credit = serial_distance(credit_end, to_serial(self.delivery_count)) as usize;
        let is_withheld = credit == 0 || !self.backlog.is_empty();
        if is_withheld && self.last_transfer_at.elapsed() >= BLOCKED_AFTER {
            return Err("the destination's broker grants no credit");
        }
        if is_withheld || self.transport.is_full() {
            return self.reason_if_unanswered().map_or(Ok(0), Err);
        }
        let ids_max = (self.frame_bytes_max - FLOW_OVERHEAD_BYTES) / size_of::<u64>();
        Ok(ids_max.min(credit))
    }

    /// Returns why the broker counts as blocking if any transfer still lacks its outcome.
    pub(crate) fn reason_if_unanswered(&self) -> Option<&'static str> {
        (self.last_transfer_at.elapsed() >= UNANSWERED_AFTER)
            .then_some("the destination's broker does not answer the transfers")
    }

    pub(super) fn publish(&mut self, message: &Publish) -> Result<(), LinkError> {
        let mut wrapping = Wrapping::default();
        let mut encoded = Vec::new();
        // A message that was published over AMQP 1.0 keeps its original sections. If they exceed
        // Menzil's limit, a Menzil broker gets the converted properties instead.
        let (original, converted) = Properties::split(&message.properties);
        let has_oversized_sections =
            self.supports_message_ids && original.len() > SECTIONS_BYTES_MAX;
        wrapping.fill(&Envelope {
            exchange: message.exchange.as_bytes(),
            routing_key: message.routing_key.as_bytes(),
            properties: if has_oversized_sections {
                converted
            } else {
                &message.properties
            },
            is_redelivered: None,
        });
        wrapping.write(&message.body.concat(), &mut encoded);
        if encoded.len() > self.message_bytes_max {
            return Err(format!(
                "a message has {} bytes: raise message_bytes_max",
                encoded.len()
            )
            .into());
        }

        self.queue_transfers(&encoded);
        self.delivery_count += 1;
        self.send_backlog();
        Ok(())
    }

    /// Splits an encoded message into transfer frames, and appends them to the backlog.
    fn queue_transfers(&mut self, encoded: &[u8]) {
        let id = Value::U32(to_serial(self.delivery_count));
        let tag = self.delivery_count.to_be_bytes();
        let mut parts = encoded
            .chunks(self.frame_bytes_max - TRANSFER_OVERHEAD_BYTES)
            .peekable();
        while let Some(part) = parts.next() {
            let message_format = Value::U32(0);
            let more = Value::Bool(parts.peek().is_some());
            let fields = [
                LINK_HANDLE,
                id,
                Value::Binary(&tag),
                message_format,
                UNSETTLED,
                more,
            ];
            let mut frame = Vec::new();
            Performative::new(code::TRANSFER, &fields).write_with_payload(part, &mut frame);
            self.backlog.push_back(frame);
        }
    }

    /// Sends the transfers of the backlog for which the peer's window has room.
    fn send_backlog(&mut self) {
        let first_id = self.next_outgoing;
        while serial_distance(self.outgoing_window_end, self.next_outgoing) > 0
            && let Some(frame) = self.backlog.pop_front()
        {
            self.transport.output().extend(frame);
            self.next_outgoing = self.next_outgoing.wrapping_add(1);
        }
        if self.next_outgoing != first_id {
            self.last_transfer_at = Instant::now();
        }
    }

    pub(super) async fn receive_events(
        &mut self,
        events: &mut Vec<Event>,
    ) -> Result<(), LinkError> {
        if !self.handle_input(events)? {
            self.transport.transfer().await?;
        }
        self.handle_input(events).map(drop)
    }

    /// Handles the frames that have arrived, and returns whether there were any.
    fn handle_input(&mut self, events: &mut Vec<Event>) -> Result<bool, LinkError> {
        let mut has_frame = false;
        while let Some(frame) = frames::take_frame_checked(&mut self.transport)? {
            has_frame = true;
            self.on_frame(&frame, events)?;
        }
        Ok(has_frame)
    }

    fn on_frame(&mut self, frame: &Frame, events: &mut Vec<Event>) -> Result<(), LinkError> {
        let (fields, payload) = frame.fields()?;
        match (frame.code, &mut self.role) {
            (code::ATTACH, Role::Receiver(receiver)) => {
                let [_, _, _, _, _, source, _, _, _, count] = fields.fields();
                // A null source means that the broker refuses the link, and a detach follows.
                if source != Value::Null {
                    receiver.initial_delivery_count = as_u32(count).unwrap_or(0);
                    events.push(Event::ConsumerStarted);
                    self.grant_credit();
                }
            }
            (code::FLOW, Role::Sender { credit_end }) => {
                let [next, window, _, _, handle, count, credit] = fields.fields().map(as_u32);
                self.outgoing_window_end = next
                    .unwrap_or(0)
                    .wrapping_add(window.unwrap_or(0).min(WINDOW));
                if let (Some(_), Some(credit)) = (handle, credit) {
                    *credit_end = count.unwrap_or(0).wrapping_add(credit.min(WINDOW));
                }
                self.send_backlog();
            }
            (code::DISPOSITION, Role::Sender { .. }) => self.on_disposition(fields, events)?,
            (code::TRANSFER, _) => self.on_transfer(fields, payload, events)?,
            _ => {}
        }
        Ok(())
    }

    /// Adds a `transfer` to the partial delivery, and emits the delivery once it is complete.
    fn on_transfer(
        &mut self,
        fields: Items<'_>,
        payload: &[u8],
        events: &mut Vec<Event>,
    ) -> Result<(), LinkError> {
        let Role::Receiver(receiver) = &mut self.role else {
            return Ok(());
        };
        let [_, id, tag, _, _, more, _, _, _, aborted] = fields.fields();
        self.next_incoming = self.next_incoming.wrapping_add(1);
        if receiver.partial.is_none() {
            let id = as_u32(id).ok_or("a delivery has no id")?;
            if self.delivery_count == 0 {
                receiver.first_id = id;
            }
            if id
                != receiver
                    .first_id
                    .wrapping_add(to_serial(self.delivery_count))
            {
                return Err("the broker's delivery ids are not consecutive".into());
            }
            receiver.tag.clear();
            if self.supports_message_ids
                && let Value::Binary(tag) = tag
            {
                receiver.tag.extend(tag);
            }
        }
        if aborted == Value::Bool(true) {
            return Err("the broker aborted a delivery".into());
        }

        let partial = receiver.partial.get_or_insert_default();
        receiver.partial_bytes = receiver.partial_bytes.saturating_add(payload.len());
        let is_discarded = receiver.partial_bytes > self.message_bytes_max;
        if is_discarded {
            *partial = Vec::new();
        } else {
            partial.extend(payload);
        }

        if more != Value::Bool(true)
            && let Some(whole) = receiver.partial.take()
        {
            self.delivery_count += 1;
            receiver.partial_bytes = 0;
            let message = message_to_publish(&to_basic(&whole, b""), None);
            let body_bytes_max = (self.message_bytes_max - ENVELOPE_BYTES_MAX) as u64;
            events.push(Event::Delivery {
                tag: self.delivery_count,
                is_redelivered: !is_first_acquirer(&whole),
                id: MessageId::of_tag(&receiver.tag),
                is_transient: is_transient(&receiver.tag),
                is_too_large: is_discarded || message.borrowed().body_bytes() > body_bytes_max,
                message,
            });
        }
        Ok(())
    }

    /// Converts a `disposition` into one confirm for each delivery in its range.
    fn on_disposition(
        &mut self,
        mut fields: Items<'_>,
        events: &mut Vec<Event>,
    ) -> Result<(), LinkError> {
        let mut start = [Value::Null; 4];
        for field in &mut start {
            *field = fields.field()?;
        }
        let [_, first, last, is_settled] = start;
        let state = fields
            .encoded_field()
            .and_then(read_composite)
            .ok()
            .and_then(|(code, ..)| code);
        // `received` is not a final outcome, so it confirms nothing.
        if state == Some(code::RECEIVED) {
            return Ok(());
        }

        // Recover the 64-bit index of a delivery from its 32-bit ID, which wraps around.
        let index_of = |id: u32| {
            self.delivery_count
                .checked_sub(to_serial(self.delivery_count).wrapping_sub(id).into())
        };
        let first_index = as_u32(first).and_then(index_of);
        let last_index = as_u32(last).or_else(|| as_u32(first)).and_then(index_of);
        let (Some(first_index), Some(last_index)) = (first_index, last_index) else {
            return Err("the broker settled a delivery that was not sent".into());
        };

        // Bound the range, because a shovel never has more than `u16::MAX` deliveries in flight.
        let first_index = first_index.max(last_index.saturating_sub(u16::MAX.into()));
        let is_accepted = state == Some(code::ACCEPTED);
        events.extend((first_index..=last_index).map(|index| Event::Confirm {
            sequence: index + 1,
            multiple: false,
            is_accepted,
        }));
        if is_settled != Value::Bool(true) {
            let fields = [ROLE_SENDER, first, last, SETTLED];
            Performative::new(code::DISPOSITION, &fields).write(self.transport.output());
        }
        Ok(())
    }

    /// Closes the connection. The session is ended first, to be sure that the broker has handled
    /// the dispositions.
    pub(super) async fn close(mut self) -> Result<(), LinkError> {
        // Detach first. Messages that a detach releases do not count against a delivery limit, but
        // messages that the end of the session releases do.
        if self.is_consuming {
            let is_released =
                matches!(&self.role, Role::Receiver(receiver) if receiver.is_released);
            let closes_link = is_released || !self.supports_message_ids;
            let fields = [LINK_HANDLE, Value::Bool(closes_link)];
            Performative::new(code::DETACH, &fields).write(self.transport.output());
        }
        for code in [code::END, code::CLOSE] {
            Performative::new(code, &[]).write(self.transport.output());
            frames::skip_to(&mut self.transport, code).await?;
        }
        Ok(())
    }
}

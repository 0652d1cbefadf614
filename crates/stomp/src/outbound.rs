//! The sending half of a STOMP connection, which encodes deliveries, receipts and errors.
//!
//! Each connection uses one AMQP channel in a *shard*, the state machine of a virtual host. The
//! shard's outputs are called *effects*. Each effect has a journal index, `after`, which must be
//! committed before its frame is sent.
//!
//! A delivery is encoded by the task that caused it, which can belong to another connection. This
//! half is therefore shared behind a lock, and contains the subscriptions that the encoding needs.
//!
//! The shard limits the bytes that it delivers to a connection. Each delivery uses some of this
//! *credit*, which the shard gets back when the frame has been sent.

use std::collections::VecDeque;

use base64ct::{Base64UrlUnpadded, Encoding as _};
use menzil_core::{
    Body, DeliveryContent, DeliveryRef, Effect, Output, QueueBind, Refusal, Reply, SendBuffer,
};
use menzil_model::{DeliveryTag, Map, Name};

use crate::connect::{Connect, Version, announced_heartbeat_ms};
use crate::destination::put_destination;
use crate::fault::{Fault, excerpt};
use crate::frame::{put_content_length, put_escaped, put_header, put_number};
use crate::message::put_properties;
use crate::sender::{Framing, NO_CREDIT, Sender};

/// The prefix of a consumer tag that is derived from a subscription's `id`, as in `T_<id>`.
pub(crate) const ID_PREFIX: &[u8] = b"T_";
/// The prefix for a subscription without an `id`, whose consumer tag is `Q_<destination>`.
pub(crate) const DESTINATION_PREFIX: &[u8] = b"Q_";
/// Separates the consumer tag, the session and the delivery tag in a `message-id`.
pub(crate) const SEPARATOR: &[u8] = b"@@";
/// The maximum size of a body that is copied into the output. A larger body is sent by reference.
const COPIED_BYTES_MAX: u64 = 4096;

/// The sending half of one connection.
#[derive(Debug)]
pub struct Outbound {
    sender: Sender,
    version: Version,
    /// The session name from CONNECTED, which is also part of every `message-id`.
    session: String,
    /// The subscriptions, by consumer tag.
    subscriptions: Map<Name, Subscription>,
    /// The receipts to send when the shard next replies to a consume, cancel, delete or commit.
    reply_receipts: Vec<Box<[u8]>>,
    /// The receipts of SEND frames, each with the sequence number of the confirm that it waits for.
    confirm_receipts: VecDeque<(u64, Box<[u8]>)>,
    /// The queue name from the shard's last reply to a declaration.
    declared_queue: Option<Name>,
    /// The reason why the shard has closed the channel.
    refusal: Option<Box<Refusal>>,
    heart_beat_ms: u64,
    last_sent_ms: u64,
}

#[derive(Debug)]
pub(crate) struct Subscription {
    pub(crate) mode: AckMode,
    pub(crate) queue: Name,
    /// The binding of the queue, if the destination is a topic or an exchange.
    pub(crate) binding: Option<Box<QueueBind>>,
    pub(crate) is_topic: bool,
    /// A cancelled subscription is kept while a transaction may still settle its deliveries.
    pub(crate) is_cancelled: bool,
    /// The unacknowledged deliveries in ascending order, for [`AckMode::Cumulative`] only.
    pub(crate) unacknowledged: VecDeque<DeliveryTag>,
}

/// The `ack` header of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AckMode {
    /// `auto`: deliveries need no ACK.
    Automatic,
    /// `client`: an ACK also covers the subscription's earlier deliveries.
    Cumulative,
    /// `client-individual`: an ACK covers one delivery.
    Individual,
}

impl Outbound {
    /// Creates the sending half of a new connection.
    pub fn new(framing: Framing) -> Self {
        Self {
            sender: Sender::new(framing),
            version: Version::default(),
            session: String::new(),
            subscriptions: Map::default(),
            reply_receipts: Vec::new(),
            confirm_receipts: VecDeque::new(),
            declared_queue: None,
            refusal: None,
            heart_beat_ms: 0,
            last_sent_ms: 0,
        }
    }

    /// Accepts a client that has logged in, and returns the name of its session. That name is
    /// generated from the random bits in `entropy`.
    pub fn open(
        &mut self,
        connect: &Connect,
        server: Option<&str>,
        entropy: u128,
        now_ms: u64,
    ) -> &str {
        let bits = Base64UrlUnpadded::encode_string(&entropy.to_be_bytes());
        self.session = format!("session-{bits}");
        self.version = connect.version;
        self.heart_beat_ms = announced_heartbeat_ms(connect.send_ms);
        self.last_sent_ms = now_ms;
        if !connect.is_implicit {
            let receive_ms = announced_heartbeat_ms(connect.receive_ms);
            let heart_beat = format!("{},{receive_ms}", self.heart_beat_ms);
            self.sender.send_frame(NO_CREDIT, |out| {
                out.extend_from_slice(b"CONNECTED\n");
                if let Some(server) = server {
                    put_header(out, b"server", server.as_bytes());
                }
                put_header(out, b"session", self.session.as_bytes());
                put_header(out, b"heart-beat", heart_beat.as_bytes());
                put_header(out, b"version", connect.version.name().as_bytes());
                put_content_length(out, 0);
            });
        }
        &self.session
    }

    /// Handles an effect that is addressed to this connection.
    pub fn handle(&mut self, effect: Effect) {
        let (to, after, output) = match effect {
            Effect::Channel { to, after, output } => (to, after, output),
            Effect::Connection { after, .. } => return self.sender.hold_until_committed(after),
            Effect::Session { .. } | Effect::Stream { .. } | Effect::Fetch { .. } => return,
        };

        self.sender.hold_until_committed(after);
        match output {
            Output::Deliver {
                consumer_tag,
                delivery_tag,
                redelivered,
                properties,
                message,
            } => self.deliver(&DeliveryRef {
                to,
                after,
                consumer_tag: &consumer_tag,
                delivery_tag,
                redelivered,
                content: DeliveryContent::Stored(&message),
                properties: properties.as_deref(),
            }),
            Output::Confirm { sequence, accepted } => self.confirm(after, sequence, accepted),
            Output::Cancelled { consumer_tag } => self.cancel_by_server(&consumer_tag),
            Output::Refused { refusal, .. } => self.refusal = Some(Box::new(refusal)),
            Output::Reply(Reply::QueueDeclareOk { queue, .. }) => self.declared_queue = Some(queue),
            Output::Reply(
                Reply::ConsumeOk { .. }
                | Reply::CancelOk { .. }
                | Reply::QueueDeleteOk { .. }
                | Reply::TxCommitOk,
            ) => {
                for receipt in std::mem::take(&mut self.reply_receipts) {
                    self.send_receipt(&receipt);
                }
            }
            Output::Reply(_) | Output::GetOk { .. } | Output::Return { .. } | Output::Link(_) => {}
        }
    }

    /// Encodes a delivery as a MESSAGE.
    pub fn deliver(&mut self, delivery: &DeliveryRef<'_>) {
        let mut has_ack_header = false;
        if let Some(subscription) = self.subscriptions.get_mut(delivery.consumer_tag) {
            has_ack_header =
                subscription.mode != AckMode::Automatic && self.version == Version::V1_2;
            if subscription.mode == AckMode::Cumulative {
                subscription.unacknowledged.push_back(delivery.delivery_tag);
            }
        }

        self.sender.hold_until_committed(delivery.after);
        let credit = delivery.credit_bytes();
        let write_head =
            |out: &mut Vec<u8>| put_message_head(out, delivery, &self.session, has_ack_header);
        match delivery.content {
            DeliveryContent::Stored(message)
                if message.body_bytes() > COPIED_BYTES_MAX || !message.chunks().is_empty() =>
            {
                self.sender.send_large_frame(credit, message, write_head);
            }
            DeliveryContent::Stored(message) => self.sender.send_frame(credit, |out| {
                write_head(out);
                out.extend_from_slice(message.inline_body());
            }),
            // A *passing* message is delivered straight from its publisher, without being stored.
            DeliveryContent::Passing { publish, .. } => self.sender.send_frame(credit, |out| {
                write_head(out);
                match publish.body {
                    Body::Whole(body) => out.extend_from_slice(body),
                    Body::Parts(parts) => out.extend(parts.iter().flatten()),
                }
            }),
        }
    }

    /// Answers a SEND that has a receipt, once the journal has committed `after`.
    pub fn confirm(&mut self, after: u64, sequence: u64, accepted: bool) {
        let index = self
            .confirm_receipts
            .iter()
            .rposition(|(expected, _)| *expected == sequence);
        let Some((_, receipt)) = index.and_then(|index| self.confirm_receipts.remove(index)) else {
            return;
        };
        self.sender.hold_until_committed(after);
        if accepted {
            self.send_receipt(&receipt);
        } else {
            self.send_error(&Fault::message_refused("").with_receipt(Some(&receipt)));
        }
    }

    /// Sends a RECEIPT.
    pub fn send_receipt(&mut self, id: &[u8]) {
        self.sender.send_frame(NO_CREDIT, |out| {
            out.extend_from_slice(b"RECEIPT\nreceipt-id:");
            put_escaped(out, id);
            out.extend_from_slice(b"\n\n");
        });
    }

    /// Sends an ERROR.
    pub fn send_error(&mut self, fault: &Fault) {
        self.sender.send_frame(NO_CREDIT, |out| fault.write(out));
    }

    /// Sends the response to a WebSocket upgrade, or a control frame.
    pub fn send_raw(&mut self, bytes: &[u8]) {
        self.sender.send_raw(bytes);
    }

    /// Encodes an ERROR frame that the caller writes to the socket directly.
    pub fn encode_error(fault: &Fault, framing: Framing) -> Vec<u8> {
        let mut bytes = Vec::new();
        framing.put_frame(&mut bytes, |out| fault.write(out));
        bytes
    }

    /// Whether the shard has closed the channel, so that the connection must end.
    pub fn has_refusal(&self) -> bool {
        self.refusal.is_some()
    }

    /// Takes the reason why the shard has closed the channel.
    #[inline]
    pub fn take_refusal(&mut self) -> Option<Box<Refusal>> {
        self.refusal.take()
    }

    /// Releases the output that waited for a commit up to `index`.
    pub fn committed(&mut self, index: u64) {
        self.sender.committed(index);
    }

    /// Does nothing, because STOMP frames are encoded at once. The connection loop calls this
    /// method for every protocol.
    pub fn flush(&mut self) {}

    /// Returns the credit of dropped deliveries, which is 0 because this protocol drops none.
    pub fn take_credit(&mut self) -> u64 {
        0
    }

    /// The journal index that the oldest waiting output needs.
    pub fn waits_for(&self) -> Option<u64> {
        self.sender.waits_for()
    }

    /// Drops the output that waits for a commit.
    pub fn discard_waiting(&mut self) {
        self.sender.discard_waiting();
    }

    /// Moves the output that is ready to the socket's buffer `sending`, if that buffer is empty.
    pub fn hand_over(&mut self, sending: &mut SendBuffer) {
        sending.take_over(&mut self.sender.outbox);
    }

    /// Bytes that wait for the socket or for a commit.
    pub fn pending_bytes(&self) -> usize {
        self.sender.pending_bytes()
    }

    /// Records a write to the socket.
    pub fn has_sent(&mut self, now_ms: u64) {
        self.last_sent_ms = now_ms;
    }

    /// Returns the time at which to call [`Outbound::on_idle`] for the next heart-beat.
    /// Heart-beats are sent at half of the announced interval, which leaves a margin for delays.
    pub fn heart_beat_due(&self) -> Option<u64> {
        (self.heart_beat_ms > 0).then_some(self.last_sent_ms + self.heart_beat_ms / 2)
    }

    /// Frees unused buffers, and sends a heart-beat if one is due.
    pub fn on_idle(&mut self, now_ms: u64) {
        self.sender.shrink();
        if self.heart_beat_due().is_some_and(|due| due <= now_ms) {
            self.last_sent_ms = now_ms;
            if self.sender.outbox.pending_bytes() == 0 {
                self.sender.send_heart_beat();
            }
        }
    }

    pub(crate) fn session(&self) -> &[u8] {
        self.session.as_bytes()
    }

    pub(crate) fn send_receipts_after_reply(
        &mut self,
        receipts: impl IntoIterator<Item = Box<[u8]>>,
    ) {
        self.reply_receipts.extend(receipts);
    }

    pub(crate) fn expect_confirm(&mut self, sequence: u64, receipt: &[u8]) {
        self.confirm_receipts.push_back((sequence, receipt.into()));
    }

    /// The queue that was declared last.
    pub(crate) fn take_declared_queue(&mut self) -> Option<Name> {
        self.declared_queue.take()
    }

    pub(crate) fn subscribe(&mut self, consumer_tag: Name, subscription: Subscription) {
        self.subscriptions.insert(consumer_tag, subscription);
    }

    /// A subscription that is not cancelled, with its consumer tag.
    pub(crate) fn subscription(&self, consumer_tag: &[u8]) -> Option<(&Name, &Subscription)> {
        self.subscriptions
            .get_key_value(consumer_tag)
            .filter(|(_, subscription)| !subscription.is_cancelled)
    }

    /// Returns the queue of a subscription that is not cancelled.
    pub(crate) fn subscribed_queue(&self, consumer_tag: &Name) -> Option<Name> {
        let (_, subscription) = self.subscription(consumer_tag.as_bytes())?;
        Some(subscription.queue.clone())
    }

    /// The bindings of the subscriptions, by consumer tag.
    pub(crate) fn bindings(&self) -> Vec<(Name, QueueBind)> {
        self.subscriptions
            .iter()
            .filter(|(_, subscription)| !subscription.is_cancelled)
            .filter_map(|(tag, subscription)| {
                Some((tag.clone(), subscription.binding.as_deref()?.clone()))
            })
            .collect()
    }

    pub(crate) fn cancel(&mut self, consumer_tag: &Name) {
        match self.subscriptions.get_mut(consumer_tag) {
            Some(subscription) if !subscription.unacknowledged.is_empty() => {
                subscription.is_cancelled = true;
            }
            _ => {
                self.subscriptions.remove(consumer_tag);
            }
        }
    }

    /// Cancels a subscription that the client did not end itself, and sends the client an ERROR.
    pub(crate) fn cancel_by_server(&mut self, consumer_tag: &Name) {
        self.cancel(consumer_tag);
        let tag = consumer_tag.as_bytes();
        let mut fault = Fault::non_fatal(
            "Server cancelled subscription",
            format!(
                "The server has canceled a subscription.\nNo more messages will be delivered for \
                 \"{}\".\n",
                describe_subscription(tag)
            ),
        );
        fault.header = Some(("subscription", id_or_destination(tag).into()));
        self.send_error(&fault);
    }

    /// Removes and returns the deliveries of a cumulative subscription up to and including `last`.
    /// Returns `None` for another kind of subscription, or if `last` is unknown or already settled.
    pub(crate) fn take_deliveries_up_to(
        &mut self,
        consumer_tag: &Name,
        last: DeliveryTag,
    ) -> Option<Vec<DeliveryTag>> {
        let subscription = self.subscriptions.get_mut(consumer_tag)?;
        let at = subscription.unacknowledged.binary_search(&last).ok()?;
        let settled = subscription.unacknowledged.drain(..=at).collect();
        if subscription.is_cancelled && subscription.unacknowledged.is_empty() {
            self.subscriptions.remove(consumer_tag);
        }
        Some(settled)
    }
}

/// Returns a consumer tag without its prefix. Both prefixes have the same length.
fn id_or_destination(consumer_tag: &[u8]) -> &[u8] {
    consumer_tag.get(ID_PREFIX.len()..).unwrap_or_default()
}

/// Describes a subscription for an error text, by its `id` or its destination.
pub(crate) fn describe_subscription(consumer_tag: &[u8]) -> String {
    let name = excerpt(id_or_destination(consumer_tag));
    if consumer_tag.starts_with(ID_PREFIX) {
        format!("id='{name}'")
    } else {
        format!("destination='{name}'")
    }
}

fn put_message_head(
    out: &mut Vec<u8>,
    delivery: &DeliveryRef<'_>,
    session: &str,
    has_ack_header: bool,
) {
    let (exchange, key, properties, body_bytes) = match delivery.content {
        DeliveryContent::Stored(message) => (
            message.exchange(),
            message.routing_key(),
            message.properties(),
            message.body_bytes(),
        ),
        DeliveryContent::Passing { publish, .. } => (
            publish.exchange,
            publish.routing_key,
            publish.properties,
            publish.body_bytes(),
        ),
    };
    let consumer_tag = delivery.consumer_tag.as_bytes();
    out.extend_from_slice(b"MESSAGE\n");
    if let Some(id) = consumer_tag.strip_prefix(ID_PREFIX) {
        out.extend_from_slice(b"subscription:");
        put_escaped(out, id);
        out.push(b'\n');
    }

    out.extend_from_slice(b"destination:");
    put_destination(out, exchange, key);
    out.extend_from_slice(b"\nmessage-id:");
    let start = out.len();
    put_escaped(out, consumer_tag);
    for part in [SEPARATOR, session.as_bytes(), SEPARATOR] {
        out.extend_from_slice(part);
    }
    put_number(out, delivery.delivery_tag.0);
    out.push(b'\n');
    let message_id = start..out.len();

    out.extend_from_slice(if delivery.redelivered {
        b"redelivered:true\n"
    } else {
        b"redelivered:false\n"
    });
    if has_ack_header {
        // The `ack` header has the same value as `message-id`.
        out.extend_from_slice(b"ack:");
        out.extend_from_within(message_id);
    }
    put_properties(out, delivery.properties.unwrap_or(properties));
    put_content_length(out, body_bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cancelled_subscription_is_removed_with_its_last_delivery() {
        let tag = Name::from("T_1");
        let deliveries = [DeliveryTag(1), DeliveryTag(2)];
        let subscription = Subscription {
            mode: AckMode::Cumulative,
            queue: Name::from("orders"),
            binding: None,
            is_topic: false,
            is_cancelled: false,
            unacknowledged: deliveries.into(),
        };
        let mut outbound = Outbound::new(Framing::Plain);
        outbound.subscribe(tag.clone(), subscription);
        outbound.cancel(&tag);

        for delivery in deliveries {
            assert_eq!(
                outbound.take_deliveries_up_to(&tag, delivery),
                Some(vec![delivery])
            );
        }
        assert!(outbound.subscriptions.is_empty());
    }
}

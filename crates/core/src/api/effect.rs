//! Effects: a shard's replies, deliveries and read requests, which the driver (the I/O layer)
//! carries out.
//!
//! A connection's flow-control *credit* is the number of bytes that deliveries may still add to its
//! send buffer.

use std::sync::Arc;

use bytes::Bytes;
use menzil_model::fact::{Chunks, Origin};
use menzil_model::{ConnectionId, DeliveryTag, Message, Name, QueueId, Sequence};

use super::command::{ChannelKey, PublishRef};
use super::link::LinkOutput;
use super::mqtt::{SessionOutput, TopicDelivery};
use super::refusal::Refusal;
use super::stream::StreamOutput;

/// An instruction from a shard to the driver (the I/O layer). Effects are carried out in order.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Output to send on a channel.
    Channel {
        /// The recipient.
        to: ChannelKey,
        /// The journal index that must be committed first; 0 means no wait. A waiting effect blocks
        /// later effects on its channel, except that confirms may be overtaken.
        after: u64,
        /// The output to send.
        output: Output,
    },
    /// Output to send on a connection. Here `after` delays only this effect.
    Connection {
        /// The recipient.
        to: ConnectionId,
        /// The journal index that must be committed first; 0 means no wait.
        after: u64,
        /// The output to send.
        output: ConnectionOutput,
    },
    /// Output to send to an MQTT client. Messages and replies are ordered separately: a message
    /// that waits for `after` delays later messages, and a waiting reply delays later replies.
    Session {
        /// The recipient.
        to: ConnectionId,
        /// The journal index that must be committed first; 0 means no wait.
        after: u64,
        /// The output to send.
        output: SessionOutput,
    },
    /// Output to send to a client of the stream protocol.
    Stream {
        /// The recipient.
        to: ConnectionId,
        /// The journal index that must be committed first. All later output waits too.
        after: u64,
        /// The output to send.
        output: StreamOutput,
    },
    /// Read these messages from the journal, including their body chunks, and answer with one
    /// [`crate::Command::Fetched`] for all of them.
    Fetch {
        /// The queue that needs the messages.
        queue: QueueId,
        /// The messages to read, in delivery order.
        wanted: Vec<FetchRequest>,
        /// Message allocations that the disk read may reuse, at most one for each requested
        /// message.
        spare: Vec<Arc<Message>>,
    },
}

/// Receives a shard's output (replies, deliveries and disk read requests) as it is produced.
pub trait Effects {
    /// Receives one reply, delivery or disk read request.
    fn effect(&mut self, effect: Effect);

    /// Receives a delivery with borrowed content. An implementation that encodes it immediately
    /// avoids a copy.
    fn deliver(&mut self, delivery: &DeliveryRef<'_>) {
        self.effect(Effect::Channel {
            to: delivery.to,
            after: delivery.after,
            output: delivery.output(),
        });
    }

    /// Receives several consecutive deliveries to one consumer. This is equivalent to calling
    /// [`Effects::deliver`] for each.
    #[doc(hidden)]
    fn deliver_run(&mut self, run: &DeliveryRun<'_>) {
        for delivery in run.deliveries() {
            self.deliver(&delivery);
        }
    }

    /// Returns the size of the largest message that the AMQP 1.0 link on a channel accepts. Returns
    /// `None` if an earlier effect has ended the link but its channel is not closed yet.
    #[doc(hidden)]
    fn link_message_bytes_max(&mut self, _link: ChannelKey) -> Option<u64> {
        Some(u64::MAX)
    }

    /// Like [`Effects::deliver`], for a message to an MQTT client.
    fn deliver_copy(&mut self, copy: &TopicDelivery<'_>) {
        self.effect(Effect::Session {
            to: copy.to,
            after: copy.after,
            output: SessionOutput::Copy(copy.to_owned()),
        });
    }

    /// Receives a publisher confirm; see [`Output::Confirm`].
    fn confirm(&mut self, to: ChannelKey, after: u64, sequence: u64, accepted: bool) {
        let output = Output::Confirm { sequence, accepted };
        self.effect(Effect::Channel { to, after, output });
    }

    /// Encodes the audit record of a connection's action on an object. `_messages` is the number of
    /// affected messages, and `_details` has further named values. Returns `None` if the action is
    /// not audited.
    #[doc(hidden)]
    fn audit_record(
        &mut self,
        _connection: ConnectionId,
        _action: &str,
        _object: &[u8],
        _messages: Option<u64>,
        _details: &[(&str, &[u8])],
    ) -> Option<Bytes> {
        None
    }

    /// Receives an audit record that the shard cannot store, because the disk or its buffer of
    /// records is full.
    #[doc(hidden)]
    fn defer_audit_record(&mut self, _record: &[u8]) {}
}

impl Effects for Vec<Effect> {
    fn effect(&mut self, effect: Effect) {
        self.push(effect);
    }
}

/// An outgoing `basic.deliver` with borrowed content.
#[derive(Clone, Copy, Debug)]
pub struct DeliveryRef<'a> {
    /// The recipient.
    pub to: ChannelKey,
    /// The journal index that must be committed before this is sent; 0 means no wait.
    pub after: u64,
    /// The consumer.
    pub consumer_tag: &'a Name,
    /// The delivery tag, which is unique on the channel.
    pub delivery_tag: DeliveryTag,
    /// The message may have been delivered before.
    pub redelivered: bool,
    /// The content.
    pub content: DeliveryContent<'a>,
    /// Properties to send instead of the message's own, if headers are added for this delivery.
    pub properties: Option<&'a [u8]>,
}

/// Deliveries to one consumer that have consecutive delivery tags and are not redeliveries.
#[derive(Clone, Copy, Debug)]
pub struct DeliveryRun<'a> {
    /// The recipient.
    pub to: ChannelKey,
    /// The consumer.
    pub consumer_tag: &'a Name,
    /// The delivery tag of the first message.
    pub first_tag: DeliveryTag,
    /// Each message, with the journal index that must be committed before it is sent.
    pub messages: &'a [(u64, &'a Arc<Message>)],
}

impl<'a> DeliveryRun<'a> {
    /// Iterates over the single deliveries.
    pub fn deliveries(self) -> impl Iterator<Item = DeliveryRef<'a>> {
        let tagged = self.messages.iter().zip(self.first_tag.0..);
        tagged.map(move |(&(after, message), tag)| DeliveryRef {
            to: self.to,
            after,
            consumer_tag: self.consumer_tag,
            delivery_tag: DeliveryTag(tag),
            redelivered: false,
            content: DeliveryContent::Stored(message),
            properties: None,
        })
    }
}

/// The content of a delivery.
#[derive(Clone, Copy, Debug)]
pub enum DeliveryContent<'a> {
    /// A message that was stored in a queue.
    Stored(&'a Arc<Message>),
    /// A message that goes directly from the publisher to the consumer, unchanged.
    Passing {
        /// The publish.
        publish: &'a PublishRef<'a>,
        /// A cache key that identifies the combination of exchange, routing key and properties.
        envelope: u64,
    },
}

impl DeliveryRef<'_> {
    /// Converts the delivery to an output that owns its content.
    pub fn output(&self) -> Output {
        Output::Deliver {
            consumer_tag: self.consumer_tag.clone(),
            delivery_tag: self.delivery_tag,
            redelivered: self.redelivered,
            properties: self.properties.map(Bytes::copy_from_slice),
            message: match self.content {
                DeliveryContent::Stored(message) => Arc::clone(message),
                // With `usize::MAX`, the body is not split into chunks.
                DeliveryContent::Passing { publish, .. } => Arc::new(publish.message(usize::MAX)),
            },
        }
    }

    /// Returns the bytes that this delivery counts against the connection's flow-control credit;
    /// see [`credit_bytes`].
    pub fn credit_bytes(&self) -> u64 {
        match self.content {
            DeliveryContent::Stored(message) => credit_bytes(message),
            DeliveryContent::Passing { publish, .. } => {
                publish.total_bytes() + DELIVERY_OVERHEAD_BYTES
            }
        }
    }
}

/// A request to read one of a queue's messages from the journal, or from the pager (temporary disk
/// storage).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FetchRequest {
    /// The entry's position in the queue.
    pub sequence: Sequence,
    /// The message's location; [`menzil_model::fact::read_message`] extracts it from its record.
    pub origin: Origin,
    /// The journal records that hold the chunks of a large body; empty for a small body.
    pub chunks: Chunks,
}

impl FetchRequest {
    /// Whether the message is in the shard's [`crate::Pager`] (temporary disk storage) rather than
    /// in the journal.
    pub fn is_paged(&self) -> bool {
        is_paged(self.origin.index)
    }
}

/// This bit is set in the [`Origin::index`] of a message that was paged out to temporary disk
/// storage. It is never set in a journal index.
pub const PAGED: u64 = 1 << 63;

/// Whether an [`Origin::index`] refers to a message that was paged out, rather than to a journal
/// record.
#[inline]
pub(crate) fn is_paged(index: u64) -> bool {
    index >= PAGED
}

/// Output to send on a channel.
#[derive(Clone, Debug)]
pub enum Output {
    /// The answer to a request.
    Reply(Reply),
    /// `basic.deliver`
    Deliver {
        /// The consumer.
        consumer_tag: Name,
        /// The delivery tag, which is unique on the channel.
        delivery_tag: DeliveryTag,
        /// Whether the message may have been delivered before.
        redelivered: bool,
        /// Properties to send instead of the message's own, if headers are added for this delivery.
        properties: Option<Bytes>,
        /// The content.
        message: Arc<Message>,
    },
    /// `basic.get-ok`
    GetOk {
        /// The delivery tag, which is unique on the channel.
        delivery_tag: DeliveryTag,
        /// The message may have been delivered before.
        redelivered: bool,
        /// The number of ready messages left in the queue.
        message_count: u32,
        /// Properties to send instead of the message's own, if headers are added for this delivery.
        properties: Option<Bytes>,
        /// The content.
        message: Arc<Message>,
    },
    /// `basic.return`, 312 `NO_ROUTE`
    Return {
        /// The returned message as it was published, including its `BCC` header.
        message: Arc<Message>,
    },
    /// `basic.ack` or `basic.nack` to a publisher. Confirms that are ready together are merged into
    /// cumulative ones.
    Confirm {
        /// The channel's count of publishes since `confirm.select`, from 1.
        sequence: u64,
        /// True for `basic.ack`, false for `basic.nack`.
        accepted: bool,
    },
    /// `basic.cancel` by the broker.
    Cancelled {
        /// The cancelled consumer.
        consumer_tag: Name,
    },
    /// Output for an AMQP 1.0 link.
    Link(Box<LinkOutput>),
    /// The request failed. The shard has closed the channel (soft error) or the connection (hard
    /// error), and ignores further requests on it until the client sends close-ok.
    Refused {
        /// The reason.
        refusal: Refusal,
        /// The method that failed, by class and method number (0, 0 where there is none).
        method: (u16, u16),
    },
}

/// Output to send on a connection.
#[derive(Clone, Debug)]
pub enum ConnectionOutput {
    /// The shard has removed the connection's state: its exclusive queues are deleted and its
    /// unacknowledged messages requeued.
    Closed,
}

/// The reply to a request. Variants are named after the AMQP 0-9-1 methods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// `channel.open-ok`
    ChannelOpened,
    /// `channel.close-ok`; the shard has removed the channel's state.
    ChannelClosed,
    /// `exchange.declare-ok`
    ExchangeDeclareOk,
    /// `exchange.delete-ok`
    ExchangeDeleteOk,
    /// `exchange.bind-ok`
    ExchangeBindOk,
    /// `exchange.unbind-ok`
    ExchangeUnbindOk,
    /// `queue.declare-ok`
    QueueDeclareOk {
        /// The queue's name, as requested or generated.
        queue: Name,
        /// The number of ready messages in the queue.
        message_count: u32,
        /// The number of consumers of the queue.
        consumer_count: u32,
    },
    /// `queue.bind-ok`
    QueueBindOk,
    /// `queue.unbind-ok`
    QueueUnbindOk,
    /// `queue.purge-ok`
    QueuePurgeOk {
        /// The number of ready messages that were removed.
        message_count: u32,
    },
    /// `queue.delete-ok`
    QueueDeleteOk {
        /// The number of ready messages that were removed.
        message_count: u32,
    },
    /// `basic.qos-ok`
    QosOk,
    /// `basic.consume-ok`
    ConsumeOk {
        /// The consumer tag, as requested or generated.
        consumer_tag: Name,
    },
    /// `basic.cancel-ok`
    CancelOk {
        /// The tag of the cancelled consumer.
        consumer_tag: Name,
    },
    /// `basic.get-empty`
    GetEmpty,
    /// `basic.recover-ok`
    RecoverOk,
    /// `confirm.select-ok`
    ConfirmSelectOk,
    /// `tx.select-ok`
    TxSelectOk,
    /// `tx.commit-ok`
    TxCommitOk,
    /// `tx.rollback-ok`
    TxRollbackOk,
}

/// Returns the bytes that a delivery or `basic.get` counts against its connection's flow-control
/// credit: the content plus a fixed framing overhead.
pub fn credit_bytes(message: &Message) -> u64 {
    message.total_bytes() + DELIVERY_OVERHEAD_BYTES
}

/// The estimated size of the frames around a delivered message.
pub(crate) const DELIVERY_OVERHEAD_BYTES: u64 = 64;

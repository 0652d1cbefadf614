//! Commands: the requests that protocol sessions and the driver (the I/O layer) send to a shard.
//!
//! A *shard* is the state of one virtual host. It generates no random numbers, so a request that
//! may need a generated name carries its own `entropy`.

use bytes::Bytes;

use menzil_model::{ChannelId, ConnectionId, DeliveryTag, Message, Name, QueueId, Sequence, Table};
use std::sync::Arc;

use super::forwarding::Identify;
use super::link::LinkRequest;
use super::mqtt::SessionRequest;

/// A channel of a connection: the sender of commands and the recipient of effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ChannelKey {
    /// The connection.
    pub connection: ConnectionId,
    /// The channel number.
    pub channel: ChannelId,
}

/// An input to a shard.
#[derive(Clone, Debug)]
pub enum Command {
    /// A connection passed its handshake and opened this virtual host.
    ConnectionOpened {
        /// The connection.
        connection: ConnectionId,
        /// The authenticated user.
        user: Name,
        /// The client announced the `consumer_cancel_notify` capability.
        cancel_notify: bool,
    },
    /// A connection is closed or closing. Its consumers are cancelled, its unacknowledged messages
    /// requeued and its exclusive queues deleted. Answered by [`crate::ConnectionOutput::Closed`].
    ConnectionClosed {
        /// The connection.
        connection: ConnectionId,
    },
    /// `channel.open`; the session has checked that the number is free.
    ChannelOpened(ChannelKey),
    /// `channel.close` by the client: answered by [`crate::Reply::ChannelClosed`].
    ChannelClosed(ChannelKey),
    /// Deliveries were written from the connection's send buffer to its socket, which returns their
    /// flow-control credit.
    Drained {
        /// The connection.
        connection: ConnectionId,
        /// Bytes, as counted by [`crate::credit_bytes`].
        bytes: u64,
    },
    /// The messages that the I/O driver read for a [`crate::Effect::Fetch`].
    Fetched {
        /// The queue that requested the messages.
        queue: QueueId,
        /// Each requested entry with its whole message, or with `None` if its record is damaged.
        messages: Vec<(Sequence, Option<Arc<Message>>)>,
    },
    /// A request from an MQTT client.
    Session {
        /// The client's connection.
        connection: ConnectionId,
        /// The request.
        request: SessionRequest,
    },
    /// A method of an open channel.
    Request {
        /// The channel that sent the request.
        channel: ChannelKey,
        /// The request.
        request: Request,
    },
}

/// An AMQP method that needs the shard's state. Field names are those of AMQP 0-9-1.
#[derive(Clone, Debug)]
pub enum Request {
    /// `exchange.declare`
    ExchangeDeclare(ExchangeDeclare),
    /// `exchange.delete`
    ExchangeDelete {
        /// Exchange name.
        exchange: Name,
        /// Delete the exchange only if it is not the source of a binding.
        if_unused: bool,
        /// Whether the reply is omitted.
        nowait: bool,
    },
    /// `exchange.bind`
    ExchangeBind(ExchangeBind),
    /// `exchange.unbind`
    ExchangeUnbind(ExchangeBind),
    /// `queue.declare`
    QueueDeclare(QueueDeclare),
    /// `queue.bind`
    QueueBind(QueueBind),
    /// `queue.unbind`, which is always answered because it has no `nowait` field.
    QueueUnbind(QueueBind),
    /// `queue.purge`
    QueuePurge {
        /// Queue name; empty means the last one declared on the channel.
        queue: Name,
        /// Whether the reply is omitted.
        nowait: bool,
    },
    /// `queue.delete`
    QueueDelete {
        /// Queue name; empty means the last one declared on the channel.
        queue: Name,
        /// Delete the queue only if it has no consumers.
        if_unused: bool,
        /// Delete the queue only if it has no ready messages.
        if_empty: bool,
        /// Whether the reply is omitted.
        nowait: bool,
    },
    /// `basic.qos`
    Qos {
        /// The limit in octets; only 0 is implemented.
        prefetch_size: u32,
        /// The limit in deliveries; 0 means unlimited.
        prefetch_count: u16,
        /// Whether the limit applies to the whole channel, instead of separately to each later
        /// consumer.
        global: bool,
    },
    /// `basic.consume`
    Consume(Consume),
    /// `basic.cancel`
    Cancel {
        /// The consumer.
        consumer_tag: Name,
        /// Whether the reply is omitted.
        nowait: bool,
    },
    /// `basic.publish` with its content
    Publish(Publish),
    /// `basic.get`
    Get {
        /// Queue name; empty means the last one declared on the channel.
        queue: Name,
        /// The message is acknowledged automatically when it is sent.
        no_ack: bool,
    },
    /// `basic.ack`
    Ack {
        /// The delivery; 0 with `multiple` means all outstanding deliveries.
        delivery_tag: DeliveryTag,
        /// Also acknowledge all earlier deliveries.
        multiple: bool,
    },
    /// `basic.reject` and `basic.nack`
    Reject {
        /// The delivery; 0 with `multiple` means all outstanding deliveries.
        delivery_tag: DeliveryTag,
        /// Also reject all earlier deliveries. Never set for `basic.reject`.
        multiple: bool,
        /// Requeue the messages instead of discarding them.
        requeue: bool,
        /// The method that the client used.
        method: Rejection,
    },
    /// `basic.recover`, and `basic.recover-async` which has no reply
    Recover {
        /// Requeue the unacknowledged messages. `false` is not implemented, and is refused.
        requeue: bool,
        /// Whether to reply: true for `basic.recover`, false for `basic.recover-async`.
        reply: bool,
    },
    /// `confirm.select`
    ConfirmSelect {
        /// Whether the reply is omitted.
        nowait: bool,
    },
    /// `tx.select`
    TxSelect,
    /// `tx.commit`
    TxCommit,
    /// `tx.rollback`
    TxRollback,
    /// A request of an AMQP 1.0 link.
    Link(LinkRequest),
    /// `confirm.identify`, a Menzil extension that gives the next publishes identifiers for
    /// duplicate detection.
    Identify(Identify),
}

/// The method with which a client rejects a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// `basic.reject`
    Reject,
    /// `basic.nack`
    Nack,
}

/// `exchange.declare`
#[derive(Clone, Debug)]
pub struct ExchangeDeclare {
    /// Exchange name.
    pub exchange: Name,
    /// The exchange type, such as `direct` or `topic`.
    pub kind: Name,
    /// Only check that the exchange exists.
    pub passive: bool,
    /// Whether the exchange survives a restart.
    pub durable: bool,
    /// The exchange is deleted when its last outgoing binding is removed.
    pub auto_delete: bool,
    /// The exchange accepts messages only from other exchanges.
    pub internal: bool,
    /// Whether the reply is omitted.
    pub nowait: bool,
    /// The optional arguments of the declaration.
    pub arguments: Table,
}

/// `exchange.bind`, `exchange.unbind`
#[derive(Clone, Debug)]
pub struct ExchangeBind {
    /// The exchange that receives the messages.
    pub destination: Name,
    /// The exchange that routes the messages.
    pub source: Name,
    /// Binding key.
    pub routing_key: Name,
    /// Whether the reply is omitted.
    pub nowait: bool,
    /// The arguments of the binding.
    pub arguments: Table,
}

/// `queue.declare`
#[derive(Clone, Debug)]
pub struct QueueDeclare {
    /// The queue name. If it is empty and the declaration is not passive, the broker generates a
    /// name.
    pub queue: Name,
    /// Only check that the queue exists.
    pub passive: bool,
    /// Whether the queue survives a restart.
    pub durable: bool,
    /// Only this connection may use the queue, which is deleted when the connection closes.
    pub exclusive: bool,
    /// The queue is deleted when its last consumer is cancelled.
    pub auto_delete: bool,
    /// Whether the reply is omitted.
    pub nowait: bool,
    /// The optional arguments of the declaration, such as `x-max-length`.
    pub arguments: Table,
    /// Randomness for a generated name.
    pub entropy: u128,
}

/// `queue.bind`, `queue.unbind`
#[derive(Clone, Debug)]
pub struct QueueBind {
    /// Queue name; empty means the last one declared on the channel.
    pub queue: Name,
    /// Exchange name.
    pub exchange: Name,
    /// The binding key. If both the key and the queue name are empty, the name of the last declared
    /// queue is used as the key.
    pub routing_key: Name,
    /// Whether the reply is omitted. This is always false for `queue.unbind`.
    pub nowait: bool,
    /// The arguments of the binding.
    pub arguments: Table,
}

/// The pseudo-queue from which a client consumes to use direct reply-to.
pub const DIRECT_REPLY_TO: &[u8] = b"amq.rabbitmq.reply-to";

/// `basic.consume`
#[derive(Clone, Debug)]
pub struct Consume {
    /// Queue name; empty means the last one declared on the channel.
    pub queue: Name,
    /// The consumer tag; if it is empty, the broker generates one.
    pub consumer_tag: Name,
    /// The `no-local` flag, which is accepted and ignored, as in RabbitMQ.
    pub no_local: bool,
    /// Deliveries are acknowledged automatically when they are sent.
    pub no_ack: bool,
    /// Request exclusive access to the queue.
    pub exclusive: bool,
    /// Whether the reply is omitted.
    pub nowait: bool,
    /// The consumer's arguments, such as `x-priority`.
    pub arguments: Table,
    /// Randomness for a generated tag.
    pub entropy: u128,
    /// Randomness for the direct reply-to address, which must be unguessable. Needed only if the
    /// queue is [`DIRECT_REPLY_TO`].
    pub reply_entropy: u128,
}

/// `basic.publish` with its content
#[derive(Clone, Debug)]
pub struct Publish {
    /// Exchange name; empty is the default exchange.
    pub exchange: Name,
    /// Routing key.
    pub routing_key: Name,
    /// Return the message if it is unroutable.
    pub mandatory: bool,
    /// The property flags and list as received, already validated.
    pub properties: Bytes,
    /// The body in parts. A body larger than the journal's chunk size is split into parts of
    /// exactly that size, of which the last may be shorter. A smaller body may have any number of
    /// parts.
    pub body: Vec<Bytes>,
}

impl Publish {
    /// Returns a borrowed view of this publish.
    pub fn borrowed(&self) -> PublishRef<'_> {
        PublishRef {
            exchange: self.exchange.as_bytes(),
            routing_key: self.routing_key.as_bytes(),
            mandatory: self.mandatory,
            properties: &self.properties,
            body: match self.body.as_slice() {
                [] => Body::Whole(&[]),
                [whole] => Body::Whole(whole),
                parts => Body::Parts(parts),
            },
        }
    }
}

/// `basic.publish` with its content, borrowed instead of copied.
#[derive(Clone, Copy, Debug)]
pub struct PublishRef<'a> {
    /// Exchange name; empty is the default exchange.
    pub exchange: &'a [u8],
    /// Routing key.
    pub routing_key: &'a [u8],
    /// Return the message if it is unroutable.
    pub mandatory: bool,
    /// The property flags and list as received, already validated.
    pub properties: &'a [u8],
    /// The body.
    pub body: Body<'a>,
}

/// The body of a message.
#[derive(Clone, Copy, Debug)]
pub enum Body<'a> {
    /// A contiguous body that is no larger than the journal's chunk size.
    Whole(&'a [u8]),
    /// A body in parts, split as in [`Publish::body`].
    Parts(&'a [Bytes]),
}

impl Body<'_> {
    #[inline]
    pub(crate) fn bytes(self) -> u64 {
        match self {
            Self::Whole(body) => body.len() as u64,
            Self::Parts(parts) => parts.iter().map(|part| part.len() as u64).sum(),
        }
    }
}

impl PublishRef<'_> {
    /// Returns an owned copy of this publish.
    pub fn to_owned(&self) -> Publish {
        Publish {
            exchange: Name::truncated_from(self.exchange),
            routing_key: Name::truncated_from(self.routing_key),
            mandatory: self.mandatory,
            properties: Bytes::copy_from_slice(self.properties),
            body: match self.body {
                Body::Whole([]) => Vec::new(),
                Body::Whole(whole) => vec![Bytes::copy_from_slice(whole)],
                Body::Parts(parts) => parts.to_vec(),
            },
        }
    }

    /// Builds the message that queues store. A body of up to `inline_bytes_max` is stored in the
    /// same allocation as the exchange, routing key and properties.
    pub fn message(&self, inline_bytes_max: usize) -> Message {
        self.message_with_properties(self.properties, inline_bytes_max)
    }

    /// Like [`PublishRef::message`], but stores `properties` instead of the published ones.
    pub(crate) fn message_with_properties(
        &self,
        properties: &[u8],
        inline_bytes_max: usize,
    ) -> Message {
        let exchange = self.exchange;
        let routing_key = self.routing_key;
        let parts = match self.body {
            Body::Whole(body) if body.len() <= inline_bytes_max => {
                return Message::copied(exchange, routing_key, properties, body);
            }
            Body::Whole(body) => {
                let parts = body.chunks(inline_bytes_max.max(1));
                parts.map(Bytes::copy_from_slice).collect()
            }
            Body::Parts(parts) => parts.to_vec(),
        };
        let exchange = Name::truncated_from(exchange);
        let routing_key = Name::truncated_from(routing_key);
        Message::new(&exchange, &routing_key, properties, parts, inline_bytes_max)
    }

    /// Bytes of the body.
    pub fn body_bytes(&self) -> u64 {
        self.body.bytes()
    }

    /// Returns the size of the exchange, routing key, properties and body, like
    /// [`Message::total_bytes`].
    pub fn total_bytes(&self) -> u64 {
        let envelope = self.exchange.len() + self.routing_key.len() + self.properties.len();
        envelope as u64 + self.body_bytes()
    }
}

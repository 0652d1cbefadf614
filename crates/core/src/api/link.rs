//! Requests and output of channels that are AMQP 1.0 links (ADR 0032).
//!
//! The shard represents a link as one channel with at most one consumer. Besides the requests here,
//! a link uses the ordinary AMQP 0-9-1 requests to settle deliveries, and a management link uses
//! them to change the topology.

use menzil_amqp1_codec::Selector;
use menzil_model::{DeliveryTag, Name, Table};

use super::command::{Consume, QueueBind, QueueDeclare};
use super::refusal::{Object, Refusal};

/// A request that only AMQP 1.0 links make.
#[derive(Clone, Debug)]
pub enum LinkRequest {
    /// Attaches an AMQP 1.0 link to an open channel. Answered by [`LinkOutput::Attached`].
    Attach {
        /// The source or target of the link.
        terminus: Box<Terminus>,
        /// The link's queue is created now, and deleted with the link.
        is_temporary: bool,
    },
    /// As `Attach`, but first creates the link's queue as a classic queue if it does not exist.
    #[doc(hidden)]
    DeclareAndAttach {
        /// The queue that the client sends to, or the source that it consumes from.
        terminus: Box<Terminus>,
        /// The name of the queue to create.
        queue: Name,
        /// Whether a new queue is durable.
        is_durable: bool,
    },
    /// As `Attach` for a source with a temporary queue, which is then bound to an exchange.
    #[doc(hidden)]
    AttachAndBind {
        /// The source.
        terminus: Box<Terminus>,
        /// The binding of the temporary queue.
        bind: Box<QueueBind>,
    },
    /// Checks that the user may write to this exchange. The request has no other effect.
    #[doc(hidden)]
    CheckTarget(Name),
    /// Sets the link credit.
    Credit {
        /// The number of further messages that the broker may send.
        credit: u32,
        /// The `drain` flag of `flow`: once no message is available, the broker uses up the
        /// remaining credit and replies.
        drains: bool,
        /// The `echo` flag of `flow`: the broker replies with the link's state.
        echoes: bool,
    },
    /// Adds headers to an unsettled message, if it is in a quorum queue.
    Annotate {
        /// The delivery of the message.
        delivery_tag: DeliveryTag,
        /// The headers to add. They replace existing headers of the same names. A binary field
        /// holds an encoded AMQP 1.0 value.
        headers: Table,
    },
    /// The client is detaching the link, so its unsettled messages are requeued without counting as
    /// failed deliveries.
    Release,
    /// The link is about to be closed for lack of a permission. The request keeps the link's queue
    /// from expiring or being auto-deleted.
    #[doc(hidden)]
    HoldQueue,
    /// Waits until the link's earlier settlements are committed. Answered by
    /// [`LinkOutput::Synced`].
    Sync,
    /// Declares a queue. Answered by [`LinkOutput::Queue`]. A passive declaration also finds the
    /// exclusive queues of other connections.
    DeclareQueue(Box<QueueDeclare>),
    /// Lists the bindings with this source, destination and key. Answered by
    /// [`LinkOutput::Bindings`].
    ListBindings {
        /// The source exchange.
        source: Name,
        /// The destination queue or exchange.
        destination: Object,
        /// The binding key.
        key: Name,
    },
}

/// The broker's end of a link.
#[derive(Clone, Debug)]
pub enum Terminus {
    /// The link has no queue or exchange. It ends at the AMQP 1.0 management node, or at an
    /// anonymous target, where each message has its own address.
    Unbound,
    /// The client sends to an exchange.
    Exchange(Name),
    /// The client sends to a queue.
    Queue(Name),
    /// The client consumes from a queue, and receives the messages that match the selector.
    Source(Consume, Selector),
}

/// Output that is sent only to AMQP 1.0 links.
#[derive(Clone, Debug)]
pub enum LinkOutput {
    /// The link is attached.
    Attached {
        /// The direct reply-to address, if the link receives direct replies.
        reply_name: Option<Name>,
        /// The link's queue is a stream.
        is_stream: bool,
    },
    /// The state of a consumer.
    Flow {
        /// The number of messages available to the consumer.
        available: u64,
        /// The consumer's remaining credit has been drained.
        is_drained: bool,
        /// Whether the link is the single active consumer; `None` if that has not changed.
        is_active: Option<bool>,
    },
    /// Why the publish with this sequence number is about to get a negative confirm.
    Rejected {
        /// The publish sequence number, as in the confirm.
        sequence: u64,
        /// The first queue that refused the message; empty if that queue has no name.
        queue: Name,
        /// True if the message was refused because the disk is full, and false if the queue is
        /// full.
        is_disk_full: bool,
    },
    /// The current publish is refused and gets no confirm. The channel stays open.
    PublishRefused(Refusal),
    /// Sent once the link's earlier settlements are committed.
    Synced,
    /// The properties of a declared queue.
    Queue(Box<QueueInfo>),
    /// The arguments of each binding.
    Bindings(Vec<Table>),
}

/// The properties of a queue, as reported to a management link.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the fields of the response")]
pub struct QueueInfo {
    pub name: Name,
    /// The queue type, such as `classic` or `quorum`.
    pub kind: &'static str,
    /// Whether this request created the queue.
    pub is_new: bool,
    pub is_durable: bool,
    pub is_exclusive: bool,
    pub is_auto_delete: bool,
    pub arguments: Table,
    pub messages: u64,
    pub consumers: u64,
}

//! Requests and output of channels that are AMQP 1.0 links (ADR 0032).
//!
//! A link is one channel with at most one consumer. It also uses ordinary requests: those that
//! settle deliveries, and for a management link those that change the topology.

use menzil_amqp1_codec::Selector;
use menzil_model::{DeliveryTag, Name, Table};

use super::command::{Consume, QueueDeclare};
use super::refusal::{Object, Refusal};

/// A request that only links make.
#[derive(Clone, Debug)]
pub enum LinkRequest {
    /// Makes an open channel a link. Answered by [`LinkOutput::Attached`].
    Attach {
        /// What it is attached to.
        terminus: Box<Terminus>,
        /// Its queue is created now, and deleted with the link.
        is_temporary: bool,
    },
    /// Sets how many more messages it may be sent.
    Credit {
        /// That number.
        credit: u32,
        /// Take back what is left once no message is available, and answer.
        drains: bool,
        /// Answer in any case.
        echoes: bool,
    },
    /// Adds headers to an unsettled message, if it is in a quorum queue.
    Annotate {
        /// Its delivery.
        delivery_tag: DeliveryTag,
        /// They replace others of the same names.
        headers: Table,
    },
    /// The client detaches the link, so its unsettled messages will not count as failed deliveries.
    Release,
    /// Answered by [`LinkOutput::Synced`].
    Sync,
    /// Answered by [`LinkOutput::Queue`]. A passive one also finds other connections' exclusive queues.
    DeclareQueue(Box<QueueDeclare>),
    /// Answered by [`LinkOutput::Bindings`].
    ListBindings {
        /// The exchange at which they begin.
        source: Name,
        /// Where they end.
        destination: Object,
        /// Their binding key.
        key: Name,
    },
}

/// The broker's end of a link.
#[derive(Clone, Debug)]
pub enum Terminus {
    /// The management node, or a target that each message names.
    Unbound,
    /// The client sends to an exchange.
    Exchange(Name),
    /// The client sends to a queue.
    Queue(Name),
    /// The client receives the messages that meet the conditions.
    Source(Consume, Selector),
}

/// What only links are sent.
#[derive(Clone, Debug)]
pub enum LinkOutput {
    /// The link is attached.
    Attached {
        /// The name that direct replies go to, if it receives those.
        reply_name: Option<Name>,
        /// Its queue is a stream.
        is_stream: bool,
    },
    /// The state of a consumer.
    Flow {
        /// Messages that wait for it.
        available: u64,
        /// The rest of its credit is taken back.
        is_drained: bool,
        /// Whether it is the single active consumer, if that has changed.
        is_active: Option<bool>,
    },
    /// Why the publish with that sequence is about to get a negative confirm.
    Rejected {
        /// As in the confirm.
        sequence: u64,
        /// The first queue that refused it; empty if that has no name.
        queue: Name,
        /// The disk is full, rather than the queue.
        is_disk_full: bool,
    },
    /// The current publish is refused and gets no confirm. The channel stays open.
    PublishRefused(Refusal),
    /// Sent once the link's earlier settlements are committed.
    Synced,
    /// A queue.
    Queue(Box<QueueInfo>),
    /// The arguments of each binding.
    Bindings(Vec<Table>),
}

/// What a management link is told of a queue.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the fields of the response")]
pub struct QueueInfo {
    pub name: Name,
    pub kind: &'static str,
    pub is_new: bool,
    pub is_durable: bool,
    pub is_exclusive: bool,
    pub is_auto_delete: bool,
    pub arguments: Table,
    pub messages: u64,
    pub consumers: u64,
}

//! Facts: changes to durable state, as the journal records them.
//!
//! A *shard* is the state of one virtual host, and a *checkpoint* stores that state as a list of
//! facts. An *entry* is a message's place in one queue, and its *sequence* is its number in that
//! queue's order. The *catalog* holds the node's users, permissions and parameters.
//!
//! A fact states an outcome in full, including ids, sequences and expiry times. Applying it
//! involves no decisions, so rule changes in later versions cannot alter recovered state (ADR
//! 0002). A fact may refer to an object that is deleted or not yet declared. It never contains a
//! file position: it refers to other records by their index in the same shard.
//!
//! ```text
//! fact := version:u8 tag:u8 fields        numbers are varints unless noted
//! name := short string   table := long string   option := 0 | 1 value
//! ```

mod decode;
mod encode;
mod flag;
mod keyed;
mod packed;
mod packing;
mod policy;
mod requeued;
mod runs;
mod session;
mod stream;
mod tag;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

pub use decode::{
    FactError, read_chunk, read_message, read_parts, read_routing_key, read_short_message,
    read_without_chunks,
};
pub use keyed::{Keys, MessageKey, SeenKey};
pub use packed::{Packed, PackedEntries, PackedSummary, StoredEntry};
pub use packing::Packing;
pub use policy::{ApplyTo, PolicyDefinition};
pub use session::{
    AssignedEntry, GivenBack, RetainedRecord, SessionChange, SessionState, Shift, Subscription,
    Will,
};
pub use stream::{LastPublish, StreamChange};

// The former names of released items.
#[doc(hidden)]
pub use self::{AssignedEntry as Lent, RemovalReason as Why, RetainedRecord as Kept};

use crate::{Class, ExchangeId, Message, Name, QueueId, Sequence, Table, Value};

/// The version that [`Fact::encode`] writes.
pub const FORMAT_VERSION: u8 = 2;

/// The section of the [`Fact::Catalogued`] that names the publisher of a retained message.
#[doc(hidden)]
pub const RETAINED_SOURCE_SECTION: &str = "retained-source";

/// The type of an exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum ExchangeKind {
    /// Routes to bindings whose key equals the routing key.
    Direct = 1,
    /// Routes to every binding.
    Fanout = 2,
    /// Routes by matching the routing key against patterns with wildcards.
    Topic = 3,
    /// Routes by header names and values.
    Headers = 4,
    /// Routes to one destination, by weighted consistent hashing.
    ConsistentHash = 5,
    /// Routes to one destination, by a hash of the routing keys modulo the number of destinations.
    ModulusHash = 6,
    /// Routes to one random destination.
    Random = 7,
    /// Routes to one random queue, preferring those with a consumer on the publisher's node.
    LocalRandom = 8,
    /// Routes to every binding, and replays recent messages to new bindings.
    RecentHistory = 9,
    /// Holds a message for its `x-delay`, then routes it as the type in `x-delayed-type`.
    Delayed = 10,
    /// Routes to every binding, unless the message has made its last federation hop.
    FederationUpstream = 11,
}

impl ExchangeKind {
    /// Every kind except [`Self::FederationUpstream`], which only federation links declare.
    pub const ALL: [Self; 10] = [
        Self::Direct,
        Self::Fanout,
        Self::Topic,
        Self::Headers,
        Self::ConsistentHash,
        Self::ModulusHash,
        Self::Random,
        Self::LocalRandom,
        Self::RecentHistory,
        Self::Delayed,
    ];

    /// Parses a type name, as used in `exchange.declare`.
    pub fn from_name(name: &[u8]) -> Option<Self> {
        Some(match name {
            b"direct" => Self::Direct,
            b"fanout" => Self::Fanout,
            b"topic" => Self::Topic,
            b"headers" => Self::Headers,
            b"x-consistent-hash" => Self::ConsistentHash,
            b"x-modulus-hash" => Self::ModulusHash,
            b"x-random" => Self::Random,
            b"x-local-random" => Self::LocalRandom,
            b"x-recent-history" => Self::RecentHistory,
            b"x-delayed-message" => Self::Delayed,
            b"x-federation-upstream" => Self::FederationUpstream,
            _ => return None,
        })
    }

    /// The type name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Fanout => "fanout",
            Self::Topic => "topic",
            Self::Headers => "headers",
            Self::ConsistentHash => "x-consistent-hash",
            Self::ModulusHash => "x-modulus-hash",
            Self::Random => "x-random",
            Self::LocalRandom => "x-local-random",
            Self::RecentHistory => "x-recent-history",
            Self::Delayed => "x-delayed-message",
            Self::FederationUpstream => "x-federation-upstream",
        }
    }

    fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL
            .into_iter()
            .chain([Self::FederationUpstream])
            .find(|kind| *kind as u8 == byte)
    }
}

/// An exchange as declared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExchangeDefinition {
    /// The id, which is never reused.
    pub id: ExchangeId,
    /// The name, unique among the existing exchanges of the virtual host.
    pub name: Name,
    /// The exchange type.
    pub kind: ExchangeKind,
    /// Whether the exchange survives a restart.
    pub durable: bool,
    /// Whether the exchange is deleted when its last outgoing binding is removed.
    pub auto_delete: bool,
    /// Whether the exchange accepts messages only from other exchanges.
    pub internal: bool,
    /// Declared arguments.
    pub arguments: Table,
}

impl ExchangeDefinition {
    /// Returns the type that determines routing: `x-delayed-type` for a delayed exchange, and
    /// otherwise the exchange's own type.
    pub fn routes_as(&self) -> ExchangeKind {
        if self.kind != ExchangeKind::Delayed {
            return self.kind;
        }
        match self.arguments.find(b"x-delayed-type") {
            Some(Value::LongString(name)) => {
                ExchangeKind::from_name(name).unwrap_or(ExchangeKind::Direct)
            }
            _ => ExchangeKind::Direct,
        }
    }

    /// Whether the exchange holds messages that have an `x-delay` header until they are due.
    pub fn delays(&self) -> bool {
        self.kind == ExchangeKind::Delayed
            || matches!(self.arguments.find(b"x-delayed"), Some(Value::Bool(true)))
    }
}

/// A queue as declared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueDefinition {
    /// The id, which is never reused.
    pub id: QueueId,
    /// The name, unique among the existing queues of the virtual host.
    pub name: Name,
    /// Whether the queue survives a restart.
    pub durable: bool,
    /// Whether the queue belongs to one connection. Such a queue is never durable or journaled.
    pub exclusive: bool,
    /// Whether the queue is deleted when its last consumer is removed.
    pub auto_delete: bool,
    /// Declared arguments.
    pub arguments: Table,
}

/// The destination of a binding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Destination {
    /// A queue.
    Queue(QueueId),
    /// Another exchange.
    Exchange(ExchangeId),
}

/// A binding. Two bindings with equal fields are the same binding.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Binding {
    /// The source exchange.
    pub source: ExchangeId,
    /// The destination queue or exchange.
    pub destination: Destination,
    /// The binding key.
    pub key: Name,
    /// Binding arguments, for headers exchanges.
    pub arguments: Table,
}

/// A message's entry in one queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The queue.
    pub queue: QueueId,
    /// The entry's position in the queue's order.
    pub sequence: Sequence,
    /// When the entry expires, in milliseconds since 1970.
    pub expires_at: Option<u64>,
    /// Whether the entry is written to the journal. This is false if the message or the queue is
    /// transient. One message can have both durable and transient entries.
    pub durable: bool,
}

/// The entries of one message; most have one or two.
pub type Entries = SmallVec<[Entry; 2]>;

/// The consecutive records that hold the chunks of a large body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Chunks {
    /// The index of the first chunk record, or 0 if there is none.
    pub first: u64,
    /// The number of chunks, or 0 if the body is in the message's own record.
    pub count: u32,
}

impl Chunks {
    /// Returns the indexes of the chunk records, in body order.
    pub fn indexes(self) -> impl Iterator<Item = u64> {
        (self.first..).take(self.count as usize)
    }
}

/// The size of a message, and the location of a chunked body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Extent {
    /// The size of the body alone, which counts towards queue length limits.
    pub body_bytes: u64,
    /// The total size of the message, including its exchange, routing key and properties.
    pub total_bytes: u64,
    /// The chunk records that hold the body. Empty if the body is in the `Published` record.
    pub chunks: Chunks,
}

/// The permanent identifier of a published message: its fact's index and, within a [`Fact::Group`],
/// its position in the group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Origin {
    /// The index of the fact, or 0 for none. In a cluster it differs from the journal record's
    /// index.
    pub index: u64,
    /// The zero-based position in the group, or 0 if the record is not a group.
    pub part: u32,
}

/// A message and all the queues that it reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Published {
    /// The message, or `None` if it was decoded with [`Content::Skip`].
    pub message: Option<Arc<Message>>,
    /// The message's size.
    pub extent: Extent,
    /// The message's queue entries.
    pub entries: Entries,
    /// The message's deduplication keys, for those of its queues that detect duplicates.
    pub keys: Option<Box<Keys>>,
}

/// A borrowed form of [`Published`], which is encoded without first copying the message.
#[derive(Clone, Copy, Debug)]
pub struct PublishedRef<'a> {
    /// The exchange that the message was published to.
    pub exchange: &'a [u8],
    /// The routing key that the message was published with.
    pub routing_key: &'a [u8],
    /// The encoded AMQP 0-9-1 property flags and list.
    pub properties: &'a [u8],
    /// The broker's metadata about the message; see [`Message::notes`].
    pub notes: &'a [u8],
    /// The whole body, which is never chunked.
    pub body: &'a [u8],
    /// The message's size.
    pub extent: Extent,
    /// The message's queue entries.
    pub entries: &'a Entries,
}

/// Why entries left a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum RemovalReason {
    /// Acknowledged, or delivered with automatic acknowledgement.
    Acknowledged = 1,
    /// Rejected without requeue.
    Rejected = 2,
    /// The TTL expired.
    Expired = 3,
    /// Dropped from the head of the queue by a length limit.
    Overflow = 4,
    /// Removed by `queue.purge`.
    Purged = 5,
    /// The record that held the message is unreadable.
    Damaged = 6,
    /// Requeued more often than the queue's delivery limit allows.
    DeliveryLimit = 7,
}

impl RemovalReason {
    fn from_byte(byte: u8) -> Option<Self> {
        use RemovalReason::{
            Acknowledged, Damaged, DeliveryLimit, Expired, Overflow, Purged, Rejected,
        };
        let known = [
            Acknowledged,
            Rejected,
            Expired,
            Overflow,
            Purged,
            Damaged,
            DeliveryLimit,
        ];
        known.into_iter().find(|reason| *reason as u8 == byte)
    }
}

/// The entries of a queue with sequences in `first..=last`. The range may contain gaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range {
    /// First sequence.
    pub first: Sequence,
    /// Last sequence, not below the first.
    pub last: Sequence,
}

/// Disjoint ranges in ascending order.
pub type Ranges = SmallVec<[Range; 1]>;

/// An entry that was delivered and then requeued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Returned {
    /// The entry's sequence.
    pub sequence: Sequence,
    /// The number of failed deliveries.
    pub failed: u16,
    /// The number of times the entry was delivered.
    pub acquired: u16,
    /// The earliest time of redelivery, in milliseconds since 1970.
    pub ready_at: Option<u64>,
    /// The message group that gets no deliveries until `ready_at`, if the queue orders its messages
    /// by a group header. It is unrelated to [`Fact::Group`].
    pub group: Option<u64>,
}

/// One change to durable state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fact {
    /// The shard now holds the named virtual host. This is the first record of each shard.
    VirtualHostCreated {
        /// The virtual host's name.
        name: Name,
    },
    /// The virtual host was deleted with all its contents. The shard may be reused for another.
    VirtualHostDeleted,
    /// An item of the node's catalog was set or removed. The fact normally belongs to the shard
    /// [`crate::ShardId::CATALOG`]. The shard of a virtual host can also contain this fact, to
    /// store metadata that earlier releases may safely ignore.
    Catalogued {
        /// The catalog section, such as `user`.
        section: Name,
        /// The item's key within the section.
        key: Vec<Name>,
        /// The value as JSON, or `None` if the item was removed.
        value: Option<Bytes>,
    },
    /// An exchange was declared.
    ExchangeDeclared(ExchangeDefinition),
    /// An exchange was deleted, with every binding from or to it.
    ExchangeDeleted {
        /// The exchange.
        id: ExchangeId,
    },
    /// A queue was declared.
    QueueDeclared(QueueDefinition),
    /// A queue was deleted, with its entries and every binding to it.
    QueueDeleted {
        /// The queue.
        id: QueueId,
    },
    /// A binding was added.
    Bound(Binding),
    /// A binding was removed.
    Unbound(Binding),
    /// A policy was set, replacing any with the same name.
    PolicySet(PolicyDefinition),
    /// A policy was removed.
    PolicyCleared {
        /// The policy name.
        name: Name,
        /// Whether it was an operator policy.
        is_operator: bool,
    },
    /// A chunk of a large body. The `Published` record that follows refers to it.
    Chunk(Bytes),
    /// A message was added to queues.
    Published(Published),
    /// Entries were removed from a queue.
    Settled {
        /// The queue.
        queue: QueueId,
        /// The sequences of the entries.
        ranges: Ranges,
        /// The reason for the removal.
        why: RemovalReason,
    },
    /// Entries with a sequence lower than `below` may have been delivered.
    Delivering {
        /// The queue.
        queue: QueueId,
        /// The first sequence that was certainly not delivered.
        below: Sequence,
    },
    /// Messages stored in earlier records were added to a queue by reference.
    Copied {
        /// The queue.
        queue: QueueId,
        /// The entries.
        entries: Packed,
    },
    /// Delivered entries were requeued. The fact replaces any earlier delivery state of these
    /// entries. Also written in checkpoints.
    Returned {
        /// The queue.
        queue: QueueId,
        /// The entries.
        entries: Vec<Returned>,
    },
    /// Entries are waiting to be dead-lettered, in this order and after any earlier ones. They
    /// remain in the queue but are no longer delivered. Written only if dead-lettering cannot
    /// finish at once, and in checkpoints.
    Dying {
        /// The queue.
        queue: QueueId,
        /// The reason for dead-lettering.
        why: RemovalReason,
        /// The sequences of the entries.
        ranges: Ranges,
    },
    /// A consumer added headers to an entry. Also written in checkpoints.
    Annotated {
        /// The queue.
        queue: QueueId,
        /// The entry's sequence.
        sequence: Sequence,
        /// All headers added to the entry so far.
        headers: Table,
    },
    /// An MQTT session was created, changed or ended. Also written in checkpoints.
    Session {
        /// The id of the session's queue, which identifies the session.
        session: QueueId,
        /// The change.
        change: SessionChange,
    },
    /// A topic's retained message was set or removed. Also written in checkpoints.
    Retained {
        /// The topic.
        topic: Bytes,
        /// The retained message, or `None` if it was removed.
        kept: Option<RetainedRecord>,
    },
    /// A stream's state changed, apart from its entries. Also written in checkpoints.
    Stream {
        /// The stream.
        queue: QueueId,
        /// The change.
        change: StreamChange,
    },
    /// The random number that makes the message identifiers of this virtual host unique. Also
    /// written in checkpoints.
    Identity(u64),
    /// The identifiers of messages that a shovel or federation link has forwarded. The messages are
    /// stored in the same record. Also written in checkpoints.
    Forwarded {
        /// The link.
        link: u64,
        /// How many of the link's message identifiers are kept.
        keep: u32,
        /// The identifiers, the oldest first.
        ids: SmallVec<[u64; 1]>,
    },
    /// Facts that are applied atomically.
    Group(Vec<Self>),
    /// The next ids to allocate. Written in checkpoints, and before a message refers to a transient
    /// queue.
    Numbering {
        /// The next exchange id.
        exchange: u64,
        /// The next queue id.
        queue: u64,
    },
    /// A queue's sequence counters, as stored in a checkpoint.
    QueueState {
        /// The queue.
        queue: QueueId,
        /// The next sequence to allocate.
        next: Sequence,
        /// The first sequence that was certainly not delivered.
        below: Sequence,
    },
    /// Entries of a queue, as stored in a checkpoint. They refer to messages in earlier records.
    Page {
        /// The queue.
        queue: QueueId,
        /// The entries.
        entries: Packed,
    },
    /// A queue's deduplication keys, oldest first, as stored in a checkpoint. Further facts may
    /// continue the list.
    Seen {
        /// The queue.
        queue: QueueId,
        /// The keys.
        keys: Vec<SeenKey>,
    },
}

/// Whether [`Fact::decode`] copies message contents out or only their sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// `Published` includes its message, except for a chunked body; see [`Extent::chunks`].
    Keep,
    /// `Published` has no message, only its size.
    Skip,
}

impl Fact {
    /// Returns the facts of a group, or otherwise this fact alone.
    pub fn parts(&self) -> &[Self] {
        if let Self::Group(facts) = self {
            return facts;
        }
        std::slice::from_ref(self)
    }

    /// Returns the record class, which determines how a damaged record is handled.
    pub fn class(&self) -> Class {
        match self {
            Self::Catalogued { section, .. }
                if section.as_bytes() == RETAINED_SOURCE_SECTION.as_bytes() =>
            {
                Class::Session
            }
            Self::VirtualHostCreated { .. }
            | Self::VirtualHostDeleted
            | Self::Catalogued { .. }
            | Self::ExchangeDeclared(_)
            | Self::ExchangeDeleted { .. }
            | Self::QueueDeclared(_)
            | Self::QueueDeleted { .. }
            | Self::Bound(_)
            | Self::Unbound(_)
            | Self::PolicySet(_)
            | Self::PolicyCleared { .. }
            | Self::Numbering { .. }
            | Self::Identity(_)
            | Self::QueueState { .. } => Class::Topology,
            Self::Chunk(_)
            | Self::Published(_)
            | Self::Settled { .. }
            | Self::Delivering { .. }
            | Self::Returned { .. }
            | Self::Dying { .. }
            | Self::Annotated { .. }
            | Self::Copied { .. }
            | Self::Page { .. }
            | Self::Stream { .. }
            | Self::Forwarded { .. }
            | Self::Seen { .. } => Class::Message,
            Self::Session { .. } | Self::Retained { .. } => Class::Session,
            Self::Group(facts) => {
                // A group has the most critical class of its facts.
                [Class::Topology, Class::Message, Class::Session]
                    .into_iter()
                    .find(|class| facts.iter().any(|fact| fact.class() == *class))
                    .unwrap_or(Class::Message)
            }
        }
    }
}

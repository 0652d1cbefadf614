//! Requests and outputs of the stream protocol.
//!
//! A stream stores its messages in *entries*. An entry is one message or a batch of messages, so it
//! can cover several offsets.

mod batch;
mod chunk;

use bytes::Bytes;
use menzil_model::Name;

use super::Refusal;

pub(crate) use batch::{BatchBuilder, BatchMetadata, contiguous_body};
pub use batch::{StreamEntry, StreamPublish};
pub(crate) use chunk::LoadedEntry;
pub use chunk::{Chunk, ChunkContent};

/// Where a stream consumer starts reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartOffset {
    /// At the oldest retained message.
    First,
    /// At the newest stored entry, which may be a batch of several messages.
    Last,
    /// At the next message that is published.
    Next,
    /// At this offset, or at the oldest retained message if that is later.
    Offset(u64),
    /// At the first message from this time on, in milliseconds since 1970.
    Time(u64),
}

/// Keys and values, in the order in which they were sent.
pub type Pairs<'a> = Vec<(&'a [u8], &'a [u8])>;

/// A request other than a publish. Publishers and subscriptions are numbered by the client.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the protocol's commands and their fields")]
pub enum StreamAction<'a> {
    DeclarePublisher {
        publisher: u8,
        name: &'a [u8],
        stream: &'a [u8],
    },
    DeletePublisher {
        publisher: u8,
    },
    QuerySequence {
        name: &'a [u8],
        stream: &'a [u8],
    },
    Subscribe {
        subscription: u8,
        stream: &'a [u8],
        start: StartOffset,
        credit: u16,
        properties: Pairs<'a>,
    },
    Unsubscribe {
        subscription: u8,
    },
    Credit {
        subscription: u8,
        credit: u16,
    },
    /// The client's answer to a single active consumer update ([`StreamOutput::Update`]).
    Updated {
        correlation: u32,
        start: Option<StartOffset>,
    },
    StoreOffset {
        name: &'a [u8],
        stream: &'a [u8],
        offset: u64,
    },
    QueryOffset {
        name: &'a [u8],
        stream: &'a [u8],
    },
    ResolveOffset {
        stream: &'a [u8],
        start: StartOffset,
    },
    Stats {
        stream: &'a [u8],
    },
    Metadata {
        streams: Vec<&'a [u8]>,
    },
    Create {
        stream: &'a [u8],
        arguments: Pairs<'a>,
    },
    Delete {
        stream: &'a [u8],
    },
    Route {
        routing_key: &'a [u8],
        super_stream: &'a [u8],
    },
    Partitions {
        super_stream: &'a [u8],
    },
    CreateSuper {
        name: &'a [u8],
        partitions: Vec<&'a [u8]>,
        binding_keys: Vec<&'a [u8]>,
        arguments: Pairs<'a>,
    },
    DeleteSuper {
        name: &'a [u8],
    },
}

/// Why a request or a publish failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamError {
    /// There is no such stream or super stream.
    NoStream,
    /// A stream with this name already exists.
    StreamExists,
    /// The connection has no such publisher.
    NoPublisher,
    /// The connection has no such subscription.
    NoSubscription,
    /// The subscription's number is in use.
    SubscriptionExists,
    /// No offset is stored under that name.
    NoOffset,
    /// The user lacks a permission.
    AccessRefused,
    /// The disk is full.
    NoRoom,
    /// The request is invalid, for this reason.
    Invalid(&'static str),
    /// The stream cannot be declared.
    Refused(Box<Refusal>),
}

impl From<Refusal> for StreamError {
    fn from(refusal: Refusal) -> Self {
        if refusal == Refusal::NoRoom {
            Self::NoRoom
        } else {
            Self::Refused(Box::new(refusal))
        }
    }
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamReply {
    /// Success without a value.
    Done,
    /// An offset or a publishing identifier.
    Number(u64),
    /// The partitions of a super stream.
    Streams(Vec<Name>),
    /// Each requested stream, with an error if it cannot be used.
    Metadata(Vec<(Bytes, Option<StreamError>)>),
    /// The stream's first offset, the first offset of its newest entry, and its last offset; `None`
    /// if it has no messages.
    Stats(Option<[u64; 3]>),
}

/// A frame to send to a stream protocol client.
#[derive(Clone, Debug)]
pub enum StreamOutput {
    /// The answer to a request.
    Reply {
        /// The value that the caller passed with the request, to match it with this reply.
        tag: u64,
        /// The result of the request.
        result: Result<StreamReply, StreamError>,
    },
    /// The outcome of publishes.
    Confirm {
        /// The publisher's ID on its connection.
        publisher: u8,
        /// The publishing identifiers of the messages.
        ids: Vec<u64>,
        /// Why the messages were refused; `None` if they were stored.
        error: Option<StreamError>,
    },
    /// Messages for a subscription.
    Chunk(Chunk),
    /// A subscription becomes the single active consumer, or ceases to be.
    Update {
        /// The subscription's number.
        subscription: u8,
        /// The correlation ID that the client's response must carry.
        correlation: u32,
        /// Whether the subscription is now the active consumer.
        is_active: bool,
    },
    /// The connection's publishers and subscriptions on this stream have ended.
    Unavailable(Name),
}

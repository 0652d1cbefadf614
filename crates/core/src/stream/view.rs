//! Read-only descriptions of streams, their readers and their publishers, for operators.

use menzil_model::{ConnectionId, Name, Table};

use crate::api::{ChannelKey, FetchRequest};

/// The offsets, size and lag of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamSummary {
    /// The first retained offset.
    pub first_offset: u64,
    /// The offset of the next message.
    pub next_offset: u64,
    /// The stream's size in bytes, to which the retention limit applies.
    pub bytes: u64,
    /// When the oldest entry was appended, in milliseconds since 1970.
    pub first_time_ms: Option<u64>,
    /// The number of messages that the slowest active reader has not received yet.
    pub lag_max: u64,
}

/// A stream with its readers and stored positions.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StreamView {
    /// The stream's offsets, size and lag.
    pub summary: StreamSummary,
    /// The stream's AMQP consumers and stream protocol subscriptions.
    pub readers: Vec<ReaderView>,
    /// The stored offset of each named consumer.
    pub offsets: Vec<(Name, u64)>,
    /// The last publishing identifier of each named publisher.
    pub sequences: Vec<(Name, u64)>,
}

/// An AMQP consumer or stream protocol subscription of a stream.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ReaderView {
    /// The name of the stream.
    pub stream: Name,
    /// The reader's protocol, connection, and consumer tag or subscription ID.
    pub kind: ReaderKind,
    /// The name under which the reader stores offsets, or the name of its single active consumer
    /// group.
    pub name: Option<Name>,
    /// The next offset that the reader will receive.
    pub next_offset: u64,
    /// The number of messages that the reader has not received yet; 0 while it is inactive.
    pub lag: u64,
    /// The number of messages delivered to the reader.
    pub delivered: u64,
    /// False while another reader is the single active consumer of the group.
    pub is_active: bool,
}

/// The protocol of a reader.
#[derive(Clone, Debug)]
pub enum ReaderKind {
    /// AMQP 0-9-1.
    Consumer {
        /// The consumer's channel.
        channel: ChannelKey,
        /// The consumer tag.
        tag: Name,
    },
    /// The stream protocol.
    Subscription {
        /// The subscription's connection.
        connection: ConnectionId,
        /// The subscription ID on that connection.
        number: u8,
        /// The number of chunks that may still be sent to the subscription.
        credit: u32,
        /// Whether the subscription is in a single active consumer group.
        is_grouped: bool,
        /// The properties that the client sent when subscribing.
        properties: Table,
    },
}

/// A publisher of the stream protocol.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PublisherView {
    /// The publisher ID on its connection.
    pub number: u8,
    /// The name of the stream.
    pub stream: Name,
    /// The publisher's name; empty without deduplication.
    pub name: Name,
    /// The number of published entries that were confirmed: stored, or recognized as duplicates.
    pub confirmed: u64,
    /// Entries that were refused.
    pub errored: u64,
}

/// The locations of consecutive stream entries, for code that reads them outside the shard. See
/// [`crate::StreamMessages`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StreamRun {
    /// The first offset that was asked for.
    pub from: u64,
    /// Where each entry is stored, and when it was appended, in milliseconds since 1970.
    pub entries: Vec<(FetchRequest, u64)>,
}

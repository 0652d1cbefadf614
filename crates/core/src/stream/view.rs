//! Streams as an operator sees them.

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
    /// The size that retention limits.
    pub bytes: u64,
    /// When the oldest entry was appended, in milliseconds since 1970.
    pub first_time_ms: Option<u64>,
    /// Messages that the slowest active reader has yet to get.
    pub lag_max: u64,
}

/// A stream with its readers and stored positions.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StreamView {
    /// The stream's offsets, size and lag.
    pub summary: StreamSummary,
    /// Its consumers and subscriptions.
    pub readers: Vec<ReaderView>,
    /// The stored offset of each named consumer.
    pub offsets: Vec<(Name, u64)>,
    /// The last publishing identifier of each named publisher.
    pub sequences: Vec<(Name, u64)>,
}

/// A consumer or subscription.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ReaderView {
    /// Its stream.
    pub stream: Name,
    /// Its connection, and what identifies it there.
    pub kind: ReaderKind,
    /// The name under which it stores offsets, or that of its group.
    pub name: Option<Name>,
    /// The next offset that it gets.
    pub next_offset: u64,
    /// Messages that it has yet to get; 0 while it is inactive.
    pub lag: u64,
    /// Messages that it has been sent.
    pub delivered: u64,
    /// False while another member of its group is the active one.
    pub is_active: bool,
}

/// The protocol of a reader.
#[derive(Clone, Debug)]
pub enum ReaderKind {
    /// AMQP 0-9-1.
    Consumer {
        /// Its channel.
        channel: ChannelKey,
        /// Its consumer tag.
        tag: Name,
    },
    /// The stream protocol.
    Subscription {
        /// Its connection.
        connection: ConnectionId,
        /// Its number on that connection.
        number: u8,
        /// Chunks that it may be sent.
        credit: u32,
        /// Whether it is in a group with a single active consumer.
        is_grouped: bool,
        /// The properties that its client sent.
        properties: Table,
    },
}

/// A publisher of the stream protocol.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PublisherView {
    /// Its number on its connection.
    pub number: u8,
    /// Its stream.
    pub stream: Name,
    /// Its name; empty without deduplication.
    pub name: Name,
    /// Entries that were stored, or were duplicates.
    pub confirmed: u64,
    /// Entries that were refused.
    pub errored: u64,
}

/// Consecutive entries, for a reader outside the shard. See [`crate::StreamMessages`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StreamRun {
    /// The first offset that was asked for.
    pub from: u64,
    /// Where each entry is stored, and when it was appended, in milliseconds since 1970.
    pub entries: Vec<(FetchRequest, u64)>,
}

//! Streams: queues whose entries are read by offset and removed only by retention (ADR 0031).
//!
//! An entry holds one message, or a [batch](Batch) from the stream protocol. Its sequence is the
//! offset after its last message, and its `expires_at` is the time at which it was appended.

mod arguments;
mod client;
mod cursor;
mod decompress;
mod decompressed;
mod messages;
mod reader;
mod refused;
mod shared;
mod tail;
mod view;

pub(crate) use crate::api::stream::{
    BatchBuilder, BatchMetadata, Chunk, LoadedEntry, Pairs, StartOffset, StreamAction, StreamError,
    StreamOutput, StreamPublish, StreamReply,
};
pub(crate) use crate::queue::stream::{
    NAMES_MAX, OFFSET_BEFORE_FIRST, Stream, offset_owner_hash, parse_offset_owner_key,
    set_offset_owner_change,
};
pub use arguments::table_of;
pub(crate) use arguments::{StreamConsumerArguments, to_queue_arguments};
pub(crate) use client::{StreamClient, StreamPublisher};
pub(crate) use cursor::{Cursor, EntryAtCursor};
pub(crate) use messages::properties_with_offset;
pub use messages::{BatchFilter, StreamMessages};
pub(crate) use reader::{
    ActiveConsumerState, ConsumerOffsetTracker, Reader, ReaderProtocol, ReaderRoundRobin,
    StreamFilter, Streams, Subscription,
};
pub(crate) use refused::RefusedIds;
pub(crate) use shared::SharedEntries;
pub(crate) use tail::DefragmentationBuffers;
pub use view::{PublisherView, ReaderKind, ReaderView, StreamRun, StreamSummary, StreamView};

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
mod tail;
mod view;

pub(crate) use crate::api::stream::{
    Batch, BatchBuilder, Chunk, Pairs, StartOffset, StreamAction, StreamError, StreamOutput,
    StreamPublish, StreamReply,
};
pub(crate) use crate::queue::stream::{
    BEFORE_FIRST, NAMES_MAX, Stream, owned_link, owner_change, owner_of,
};
pub use arguments::table_of;
pub(crate) use arguments::{ReadArguments, queue_arguments};
pub(crate) use client::{Client, Publisher};
pub(crate) use cursor::{Cursor, Loaded};
pub use messages::StreamMessages;
pub(crate) use messages::with_offset;
pub(crate) use reader::{
    Activity, Filter, Progress, Reader, ReaderRotation, Role, Streams, Subscription,
};
pub(crate) use tail::Tails;
pub use view::{PublisherView, ReaderKind, ReaderView, StreamRun, StreamSummary, StreamView};

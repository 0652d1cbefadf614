//! Streams: queues whose entries are read by offset and removed only by retention (ADR 0031).
//!
//! An entry holds one message, or a [batch](batch) from the stream protocol. Its sequence is the
//! offset after its last message, and its `expires_at` is the time at which it was appended.

mod api;
mod arguments;
mod batch;
mod chunk;
mod client;
mod cursor;
mod decompress;
mod decompressed;
mod messages;
mod reader;
mod state;
mod tail;
mod view;

pub use api::{Pairs, StartOffset, StreamAction, StreamError, StreamOutput, StreamReply};
pub use arguments::table_of;
pub(crate) use arguments::{ReadArguments, queue_arguments};
pub(crate) use batch::{Batch, BatchBuilder};
pub use batch::{StreamEntry, StreamPublish};
pub use chunk::{Chunk, ChunkContent};
pub(crate) use client::{Client, Publisher};
pub(crate) use cursor::{Cursor, Loaded};
pub use messages::StreamMessages;
pub(crate) use messages::with_offset;
pub(crate) use reader::{
    Activity, Filter, Progress, Reader, ReaderRotation, Role, Streams, Subscription,
};
pub(crate) use state::{BEFORE_FIRST, NAMES_MAX, Stream, owned_link, owner_change, owner_of};
pub(crate) use tail::Tails;
pub use view::{PublisherView, ReaderKind, ReaderView, StreamRun, StreamSummary, StreamView};

//! How far the named consumers of a stream are behind, whether or not they are connected.
//!
//! A named consumer stores in the broker the offset of the last message that it has processed. Each
//! offset of a stream belongs to exactly one message, so the lag is a difference of offsets.

use std::cmp::Reverse;

use menzil_base::clock::system_ms;
use menzil_core::{ReaderKind, ReaderView, Shard, StartOffset, StreamSummary};
use menzil_model::{Name, Set, Value};
use menzil_node::driver::shard_driver::ShardDriver;

/// The maximum number of a stream's consumers whose lag is also computed in seconds. Each needs a
/// read of an index page.
const LAGS_IN_SECONDS_MAX: usize = 100;

/// The position of one named consumer.
pub(crate) struct ConsumerLag {
    pub(crate) name: Name,
    /// The offset at which the consumer resumes, limited to the range that the stream retains.
    pub(crate) resume_offset: u64,
    /// The number of retained messages from `resume_offset` on.
    pub(crate) messages: u64,
    /// Unprocessed messages that are no longer retained.
    pub(crate) missed: u64,
    /// The age of the first unprocessed message. It is computed only for the
    /// [`LAGS_IN_SECONDS_MAX`] consumers that are furthest behind, and is 0 for a consumer without
    /// lag.
    pub(crate) seconds: Option<u64>,
    /// Whether the consumer is connected. It is `None` if that is unknown, because the stream has a
    /// subscription without a name.
    pub(crate) is_connected: Option<bool>,
}

impl ConsumerLag {
    /// Computes the lag of a consumer. `first_unprocessed` is its stored offset plus 1.
    pub(crate) fn new(
        name: Name,
        first_unprocessed: u64,
        stream: &StreamSummary,
        readers: &ReaderNames,
    ) -> Self {
        let resume_offset = first_unprocessed
            .max(stream.first_offset)
            .min(stream.next_offset);
        let is_connected = if readers.names.contains(&name) {
            Some(true)
        } else if readers.has_unnamed {
            None
        } else {
            Some(false)
        };
        let messages = stream.next_offset - resume_offset;
        Self {
            name,
            resume_offset,
            messages,
            missed: stream.first_offset.saturating_sub(first_unprocessed),
            seconds: (messages == 0).then_some(0),
            is_connected,
        }
    }
}

/// The names of a stream's connected readers. A reader is either a consumer that uses the stream as
/// a queue, or a subscription of the stream protocol.
#[derive(Default)]
pub(crate) struct ReaderNames {
    names: Set<Name>,
    /// Whether a subscription has no name. Its client can store offsets under any name, so it could
    /// be any of the named consumers.
    has_unnamed: bool,
}

impl ReaderNames {
    pub(crate) fn from_views(views: &[ReaderView]) -> Self {
        let mut readers = Self::default();
        for view in views {
            match &view.kind {
                ReaderKind::Consumer { .. } => readers.names.extend(view.name.clone()),
                ReaderKind::Subscription { properties, .. } => {
                    if let Some(Value::LongString(name)) = properties.find(b"name") {
                        readers.names.insert(Name::truncated_from(name));
                    } else {
                        readers.has_unnamed = true;
                    }
                }
            }
        }
        readers
    }
}

/// Returns the lag of each named consumer, ordered by name, or an empty list if the stream does not
/// exist. This function blocks the thread.
pub(crate) fn consumer_lags(shard: &ShardDriver, stream: &[u8]) -> Vec<ConsumerLag> {
    let copy = |shard: &Shard| Some((shard.view_stream(stream)?, shard.resume_offsets(stream)?));
    let Some((view, offsets)) = shard.inspect(copy) else {
        return Vec::new();
    };
    let readers = ReaderNames::from_views(&view.readers);
    let lag = |(name, first_unprocessed)| {
        ConsumerLag::new(name, first_unprocessed, &view.summary, &readers)
    };
    let mut lags: Vec<_> = offsets.into_iter().map(lag).collect();
    let mut behind: Vec<_> = lags.iter_mut().filter(|lag| lag.messages > 0).collect();
    behind.sort_by_key(|lag| Reverse(lag.messages));
    for lag in behind.into_iter().take(LAGS_IN_SECONDS_MAX) {
        lag.seconds = message_age_seconds(shard, stream, lag.resume_offset);
    }
    lags
}

fn message_age_seconds(shard: &ShardDriver, stream: &[u8], offset: u64) -> Option<u64> {
    let start = StartOffset::Offset(offset);
    let messages_max = 1;
    let page = shard.inspect(|shard| shard.browse_stream(stream, start, messages_max))?;
    let (_, stored_ms, ..) = page.entries.first()?;
    Some(system_ms().saturating_sub(*stored_ms) / 1000)
}

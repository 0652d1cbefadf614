//! The publishers and subscriptions of a connection of the stream protocol.

use std::collections::BTreeMap;

use menzil_model::{Name, QueueId};

use super::RefusedIds;
use crate::queue::ConsumerId;

/// A connection's publishers and subscriptions. Their one-byte numbers limit each to 256.
#[derive(Debug, Default)]
pub(crate) struct StreamClient {
    pub(crate) publishers: BTreeMap<u8, StreamPublisher>,
    pub(crate) subscriptions: BTreeMap<u8, (QueueId, ConsumerId)>,
    /// The names of the streams in use, also for stored offsets, so that a deletion can be
    /// reported.
    pub(crate) streams: BTreeMap<QueueId, Name>,
    /// The size limit of the chunks that are delivered on this connection.
    pub(crate) chunk_bytes: u64,
    /// The correlation ID of the last request that the server sent to this client.
    pub(crate) last_correlation_id: u32,
    /// A counter that rotates which subscription first uses the connection's flow-control credit.
    pub(crate) round_robin_counter: usize,
}

#[derive(Debug)]
pub(crate) struct StreamPublisher {
    pub(crate) stream: QueueId,
    /// The publisher's name; empty without deduplication.
    pub(crate) name: Name,
    /// The publishing identifier of a named publisher's message that was refused because the disk
    /// was full. Later messages are refused until it is resent; otherwise it would be dropped as a
    /// duplicate.
    pub(crate) disk_refused_id: Option<u64>,
    /// A named publisher's IDs that were refused because of an invalid entry.
    pub(crate) refused_ids: RefusedIds,
    pub(crate) confirmed: u64,
    pub(crate) errored: u64,
}

impl StreamClient {
    /// Forgets a stream's name if no publisher or subscription of the connection uses the stream.
    pub(crate) fn forget_stream_if_unused(&mut self, stream: QueueId) {
        let is_used = self
            .publishers
            .values()
            .any(|publisher| publisher.stream == stream)
            || self
                .subscriptions
                .values()
                .any(|(other, _)| *other == stream);
        if !is_used {
            self.streams.remove(&stream);
        }
    }
}

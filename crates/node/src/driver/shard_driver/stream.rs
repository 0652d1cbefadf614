//! Shard operations for streams.

use std::sync::Arc;

use menzil_base::entropy::entropy;
use menzil_core::{StreamAction, StreamError, StreamOutcome, StreamPublish, Subject};
use menzil_model::{ConnectionId, Name, QueueId};

use super::{Batch, FlushList};
use crate::driver::connection::ConnectionHandle;

impl Batch<'_> {
    /// Adds a stream protocol connection, whose delivered chunks are limited to `chunk_bytes`.
    pub fn open_stream_client(
        &mut self,
        connection: &Arc<ConnectionHandle>,
        user: Name,
        chunk_bytes: u64,
    ) {
        self.add_connection(connection);
        self.state
            .shard
            .open_stream_client(connection.id, user, chunk_bytes);
    }

    /// Whether the queue exists and is a stream.
    pub fn is_stream(&self, queue: QueueId) -> bool {
        self.state.shard.is_stream(queue)
    }

    /// Executes a stream protocol request. Its reply, if it has one, carries the same `tag`.
    pub fn stream_request(
        &mut self,
        connection: ConnectionId,
        tag: u64,
        action: &StreamAction<'_>,
        is_permitted: &mut dyn FnMut(Subject<'_>) -> Option<bool>,
        flush_list: &mut FlushList,
    ) -> StreamOutcome {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.stream_request(
            effects.now_ms,
            (connection, tag, action),
            is_permitted,
            log,
            &mut effects,
        )
    }

    /// Appends a publisher's messages to its stream, and confirms or refuses each. Returns the last
    /// error, for logging.
    pub fn publish_to_stream(
        &mut self,
        connection: ConnectionId,
        publisher: u8,
        publishes: &[StreamPublish<'_>],
        flush_list: &mut FlushList,
    ) -> Option<StreamError> {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.publish_to_stream(
            effects.now_ms,
            (connection, publisher),
            publishes,
            log,
            &mut effects,
        )
    }

    /// Removes the messages before the offset `before`. Returns their number, or `None` if there is
    /// no such stream.
    pub fn truncate_stream(
        &mut self,
        name: &[u8],
        before: u64,
        flush_list: &mut FlushList,
    ) -> Option<u64> {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.truncate_stream(effects.now_ms, (name, before), log, &mut effects)
    }

    /// Returns the ID that distinguishes a stream from earlier and later streams of the same name,
    /// in the form that consumer tags use. The caller must wait for the commit before revealing it.
    pub fn stream_identity(&mut self, name: &[u8], flush_list: &mut FlushList) -> Option<String> {
        let (shard, mut effects, log) = self.parts(flush_list);
        let identity = shard.stream_identity(effects.now_ms, name, entropy(), log, &mut effects)?;
        Some(format!("{identity:016x}"))
    }

    /// Sets or removes the stored offset of a named consumer. Returns false if the disk is full.
    pub fn store_offset(
        &mut self,
        stream: QueueId,
        name: Name,
        offset: Option<u64>,
        flush_list: &mut FlushList,
    ) -> bool {
        let (shard, _, log) = self.parts(flush_list);
        shard.store_offset(stream, name, offset, log)
    }
}

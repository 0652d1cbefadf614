//! Shard operations for streams.

use std::sync::Arc;

use menzil_base::entropy::entropy;
use menzil_core::{StreamAction, StreamError, StreamOutcome, StreamPublish, Subject};
use menzil_model::{ConnectionId, Name, QueueId};

use super::{Batch, FlushList};
use crate::driver::connection::ConnectionHandle;

impl Batch<'_> {
    /// See [`menzil_core::Shard::open_stream_client`].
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

    /// See [`menzil_core::Shard::stream_request`].
    pub fn stream_request(
        &mut self,
        connection: ConnectionId,
        tag: u64,
        action: &StreamAction<'_>,
        is_permitted: &mut dyn FnMut(Subject<'_>) -> Option<bool>,
        touched: &mut FlushList,
    ) -> StreamOutcome {
        let (shard, mut effects, log) = self.parts(touched);
        shard.stream_request(
            effects.now_ms,
            (connection, tag, action),
            is_permitted,
            log,
            &mut effects,
        )
    }

    /// See [`menzil_core::Shard::publish_to_stream`].
    pub fn publish_to_stream(
        &mut self,
        connection: ConnectionId,
        publisher: u8,
        publishes: &[StreamPublish<'_>],
        touched: &mut FlushList,
    ) -> Option<StreamError> {
        let (shard, mut effects, log) = self.parts(touched);
        shard.publish_to_stream(
            effects.now_ms,
            (connection, publisher),
            publishes,
            log,
            &mut effects,
        )
    }

    /// See [`menzil_core::Shard::truncate_stream`].
    pub fn truncate_stream(
        &mut self,
        name: &[u8],
        before: u64,
        touched: &mut FlushList,
    ) -> Option<u64> {
        let (shard, mut effects, log) = self.parts(touched);
        shard.truncate_stream(effects.now_ms, (name, before), log, &mut effects)
    }

    /// See [`menzil_core::Shard::stream_identity`]. It has the same form as in a consumer tag.
    pub fn stream_identity(&mut self, name: &[u8], touched: &mut FlushList) -> Option<String> {
        let (shard, mut effects, log) = self.parts(touched);
        let identity = shard.stream_identity(effects.now_ms, name, entropy(), log, &mut effects)?;
        Some(format!("{identity:016x}"))
    }

    /// See [`menzil_core::Shard::store_offset`].
    pub fn store_offset(
        &mut self,
        stream: QueueId,
        name: Name,
        offset: Option<u64>,
        touched: &mut FlushList,
    ) -> bool {
        let (shard, _, log) = self.parts(touched);
        shard.store_offset(stream, name, offset, log)
    }
}

//! What the API and the metrics report about the messages that a queue stores.

use std::sync::atomic::{AtomicU32, Ordering};

use menzil_core::QueueView;
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::inspection::peek;

/// The most queues whose first messages one request reads, because each may need the disk.
const HEADS_PER_REQUEST_MAX: u32 = 1000;

/// The figures of one queue. `None` means unknown.
#[derive(Clone, Copy, Default)]
pub(crate) struct StoredMessages {
    pub(crate) persistent: Option<u64>,
    pub(crate) persistent_bytes: Option<u64>,
    pub(crate) ready_in_memory: Option<u64>,
    pub(crate) unacknowledged_in_memory: Option<u64>,
    pub(crate) in_memory: Option<u64>,
    pub(crate) in_memory_bytes: Option<u64>,
    /// Messages whose bodies are only on disk.
    pub(crate) paged_out: Option<u64>,
    pub(crate) paged_out_bytes: Option<u64>,
}

/// Examines the queues of one request. Its methods block the thread.
pub(crate) struct StorageCounter<'a> {
    node: &'a Node,
    /// Whether the node has paged any messages out to disk.
    may_be_paged: bool,
    heads_read: AtomicU32,
}

impl<'a> StorageCounter<'a> {
    pub(crate) fn new(node: &'a Node) -> Self {
        Self {
            node,
            may_be_paged: node.pager.usage().used_bytes > 0,
            heads_read: AtomicU32::new(0),
        }
    }

    pub(crate) fn count(&self, shard: &ShardDriver, queue: &QueueView) -> StoredMessages {
        let count = queue.ready + queue.unsettled;
        let bytes = queue.ready_bytes + queue.unsettled_bytes;
        let (persistent, in_memory) = if count == 0 {
            // All counts of an empty queue are 0, so the virtual host need not be locked.
            (Some(<_>::default()), Some(<_>::default()))
        } else {
            let name = queue.definition.name.as_bytes();
            let storage = shard
                .inspect(|shard| shard.view_queue_storage(name, self.may_be_paged))
                .unwrap_or_default();
            (storage.persistent, storage.in_memory)
        };

        let mut stored = StoredMessages::default();
        if queue.kind != "classic" {
            // Every message of a quorum queue or a stream is persistent.
            stored.persistent = Some(count);
            stored.persistent_bytes = Some(bytes);
        } else if let Some(persistent) = persistent {
            stored.persistent = Some(persistent.count);
            stored.persistent_bytes = Some(persistent.bytes);
        }
        if let Some((ready, unacknowledged)) = in_memory {
            let count_in_memory = ready.count + unacknowledged.count;
            let bytes_in_memory = ready.bytes + unacknowledged.bytes;
            stored.ready_in_memory = Some(ready.count);
            stored.unacknowledged_in_memory = Some(unacknowledged.count);
            stored.in_memory = Some(count_in_memory);
            stored.in_memory_bytes = Some(bytes_in_memory);
            stored.paged_out = Some(count.saturating_sub(count_in_memory));
            stored.paged_out_bytes = Some(bytes.saturating_sub(bytes_in_memory));
        }
        stored
    }

    /// The `timestamp` property of the first message, if it has one and the request may read it.
    pub(crate) fn head_timestamp(&self, shard: &ShardDriver, queue: &QueueView) -> Option<u64> {
        if queue.stream.is_some()
            || queue.ready + queue.unsettled == 0
            || self.heads_read.fetch_add(1, Ordering::Relaxed) >= HEADS_PER_REQUEST_MAX
        {
            return None;
        }
        peek::head_timestamp(self.node, shard, queue.definition.id)
    }
}

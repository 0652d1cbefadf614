//! The fields of a queue that describe its stored messages.

use menzil_core::QueueView;
use menzil_node::driver::shard_driver::ShardDriver;
use serde_json::{Value, json};

use crate::http::request::read_request::{ReadRequest, extend_object};
use crate::queue_storage::StorageCounter;

/// Computes only the fields that the request selects, because they need the shard's lock.
pub(super) struct StorageFields<'a> {
    counter: StorageCounter<'a>,
    has_counts: bool,
    has_head_timestamp: bool,
}

impl<'a> StorageFields<'a> {
    pub(super) fn for_request(request: &'a ReadRequest) -> Self {
        let columns = request.query.text("columns");
        let selects = |part| columns.is_none_or(|columns| columns.contains(part));
        Self {
            counter: StorageCounter::new(&request.node),
            has_counts: ["_ram", "_persistent", "_paged_out"]
                .into_iter()
                .any(selects),
            has_head_timestamp: selects("head_message_timestamp"),
        }
    }

    /// Adds the counts that are known. As in RabbitMQ, a missing timestamp is null.
    pub(super) fn add(&self, object: &mut Value, shard: &ShardDriver, queue: &QueueView) {
        if self.has_head_timestamp && queue.stream.is_none() {
            let timestamp = self.counter.head_timestamp(shard, queue);
            extend_object(object, json!({ "head_message_timestamp": timestamp }));
        }
        if !self.has_counts {
            return;
        }
        let stored = self.counter.count(shard, queue);
        let counts = [
            ("messages_persistent", stored.persistent),
            ("message_bytes_persistent", stored.persistent_bytes),
            ("messages_ram", stored.in_memory),
            ("messages_ready_ram", stored.ready_in_memory),
            (
                "messages_unacknowledged_ram",
                stored.unacknowledged_in_memory,
            ),
            ("message_bytes_ram", stored.in_memory_bytes),
            ("messages_paged_out", stored.paged_out),
            ("message_bytes_paged_out", stored.paged_out_bytes),
        ];
        let known = counts
            .into_iter()
            .filter_map(|(name, count)| Some((name, count?)));
        extend_object(object, known.collect());
    }
}

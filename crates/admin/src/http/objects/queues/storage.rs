//! The fields of a queue that count its persistent messages and those in memory.

use menzil_core::QueueView;
use menzil_node::driver::shard_driver::ShardDriver;
use serde_json::{Value, json};

use crate::http::request::read_request::{ReadRequest, extend_object};

#[derive(Clone, Copy)]
pub(super) struct StorageCounter {
    /// Whether the node has paged any messages out to disk.
    may_be_paged: bool,
}

impl StorageCounter {
    /// Creates a counter, or returns `None` if the request selects none of the storage fields.
    pub(super) fn for_request(request: &ReadRequest) -> Option<Self> {
        let columns = request.query.text("columns");
        let is_wanted = columns
            .is_none_or(|columns| columns.contains("_ram") || columns.contains("_persistent"));
        is_wanted.then(|| Self {
            may_be_paged: request.node.pager.usage().used_bytes > 0,
        })
    }

    /// Adds the fields whose values are known.
    pub(super) fn add_fields(self, object: &mut Value, shard: &ShardDriver, queue: &QueueView) {
        let count = queue.ready + queue.unsettled;
        if count == 0 {
            // All counts of an empty queue are 0, so the virtual host need not be locked.
            add_persistent(object, 0, 0);
            add_in_memory(object, 0, 0, 0);
        } else {
            let name = queue.definition.name.as_bytes();
            let storage = shard
                .inspect(|shard| shard.view_queue_storage(name, self.may_be_paged))
                .unwrap_or_default();
            if let Some(persistent) = storage.persistent {
                add_persistent(object, persistent.count, persistent.bytes);
            }
            if let Some((ready, unacknowledged)) = storage.in_memory {
                add_in_memory(
                    object,
                    ready.count,
                    unacknowledged.count,
                    ready.bytes + unacknowledged.bytes,
                );
            }
        }

        // Every message of a quorum queue or a stream is persistent.
        if queue.kind != "classic" {
            add_persistent(object, count, queue.ready_bytes + queue.unsettled_bytes);
        }
    }
}

fn add_persistent(object: &mut Value, count: u64, bytes: u64) {
    let fields = json!({ "messages_persistent": count, "message_bytes_persistent": bytes });
    extend_object(object, fields);
}

fn add_in_memory(object: &mut Value, ready: u64, unacknowledged: u64, bytes: u64) {
    let fields = json!({
        "messages_ram": ready + unacknowledged,
        "messages_ready_ram": ready,
        "messages_unacknowledged_ram": unacknowledged,
        "message_bytes_ram": bytes,
    });
    extend_object(object, fields);
}

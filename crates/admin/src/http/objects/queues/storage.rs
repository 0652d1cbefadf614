//! The fields of a queue that count its persistent messages and those in memory.

use menzil_core::QueueView;
use menzil_node::driver::shard_driver::ShardDriver;
use serde_json::{Value, json};

use crate::http::request::read_request::{ReadRequest, extend};

#[derive(Clone, Copy)]
pub(super) struct StorageCounter {
    may_be_paged: bool,
}

impl StorageCounter {
    /// `None` if the request selects none of the fields.
    pub(super) fn of(request: &ReadRequest) -> Option<Self> {
        let columns = request.query.text("columns");
        let is_wanted =
            columns.is_none_or(|all| all.contains("_ram") || all.contains("_persistent"));
        is_wanted.then(|| Self {
            may_be_paged: request.node.pager.usage().used_bytes > 0,
        })
    }

    /// Adds the fields whose values are known.
    pub(super) fn add(self, object: &mut Value, shard: &ShardDriver, queue: &QueueView) {
        let name = queue.definition.name.as_bytes();
        let all = (
            queue.ready + queue.unsettled,
            queue.ready_bytes + queue.unsettled_bytes,
        );
        let mut persistent = Some((0, 0));
        let mut in_memory = Some((0, 0, 0));
        if all.0 > 0 {
            let storage = shard
                .inspect(|shard| shard.view_queue_storage(name, self.may_be_paged))
                .unwrap_or_default();
            persistent = storage.persistent.map(|one| (one.count, one.bytes));
            in_memory = storage
                .in_memory
                .map(|(ready, others)| (ready.count, others.count, ready.bytes + others.bytes));
        }
        if queue.kind != "classic" {
            persistent = Some(all);
        }
        if let Some((count, bytes)) = persistent {
            let fields = json!({ "messages_persistent": count, "message_bytes_persistent": bytes });
            extend(object, fields);
        }
        if let Some((ready, unacknowledged, bytes)) = in_memory {
            let fields = json!({
                "messages_ram": ready + unacknowledged,
                "messages_ready_ram": ready,
                "messages_unacknowledged_ram": unacknowledged,
                "message_bytes_ram": bytes,
            });
            extend(object, fields);
        }
    }
}

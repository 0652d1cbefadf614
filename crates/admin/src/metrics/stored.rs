//! Metrics of the messages that each queue stores. They need the shard's lock for each queue that
//! is not empty, so an aggregated scrape omits them.

use std::sync::Arc;

use menzil_core::QueueView;
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;

use super::page::{Labels, MetricsWriter};
use crate::queue_storage::{StorageCounter, StoredMessages};

const GROUP: &str = "queue_metrics";

/// A metric's name, the function that selects its value if that is known, and its help text.
type StoredFamily = (
    &'static str,
    fn(&StoredMessages) -> Option<u64>,
    &'static str,
);

#[rustfmt::skip]
const FAMILIES: [StoredFamily; 8] = [
    ("rabbitmq_queue_messages_persistent", |stored| stored.persistent,
        "Messages that survive a restart."),
    ("rabbitmq_queue_messages_persistent_bytes", |stored| stored.persistent_bytes,
        "Body size of the messages that survive a restart."),
    ("rabbitmq_queue_messages_ram", |stored| stored.in_memory,
        "Messages whose bodies are in memory."),
    ("rabbitmq_queue_messages_ram_bytes", |stored| stored.in_memory_bytes,
        "Size of the bodies that are in memory."),
    ("rabbitmq_queue_messages_ready_ram", |stored| stored.ready_in_memory,
        "Ready messages whose bodies are in memory."),
    ("rabbitmq_queue_messages_unacked_ram", |stored| stored.unacknowledged_in_memory,
        "Unacknowledged messages whose bodies are in memory."),
    ("rabbitmq_queue_messages_paged_out", |stored| stored.paged_out,
        "Messages whose bodies are only on disk."),
    ("rabbitmq_queue_messages_paged_out_bytes", |stored| stored.paged_out_bytes,
        "Size of the bodies that are only on disk."),
];

/// `shards` has the virtual host of each queue.
pub(super) fn write(
    writer: &mut MetricsWriter<'_>,
    node: &Node,
    shards: &[&Arc<ShardDriver>],
    queues: &[(Labels, QueueView)],
) {
    if !writer.scope.includes_any_group(&[GROUP]) {
        return;
    }
    writer.begin_group(&[GROUP]);
    let counter = StorageCounter::new(node);
    let counts: Vec<_> = queues
        .iter()
        .zip(shards)
        .map(|((labels, queue), shard)| (labels, counter.count(shard, queue)))
        .collect();
    for (name, select, help) in FAMILIES {
        writer.begin_family(name, help);
        for (labels, stored) in &counts {
            if let Some(value) = select(stored) {
                writer.write_sample(labels, value);
            }
        }
    }
    writer.begin_family(
        "rabbitmq_queue_head_message_timestamp",
        "The timestamp property of the first message, if it has one.",
    );
    for ((labels, queue), shard) in queues.iter().zip(shards) {
        if let Some(timestamp) = counter.head_timestamp(shard, queue) {
            writer.write_sample(labels, timestamp);
        }
    }
}

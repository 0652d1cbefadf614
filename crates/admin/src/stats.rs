//! The counters that `menzil stats` shows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_base::config::Protocol;
use menzil_model::text_of;
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::resources::alarms::Alarm;
use serde_json::{Value, json};

pub(crate) fn node_stats(node: &Node, shards: &[Arc<ShardDriver>]) -> Value {
    let journal = node.journal.counters();
    let connections = connection_stats(node);

    json!({
        "version": env!("CARGO_PKG_VERSION"),
        "uptime_ms": node.clock.uptime_ms(),
        "disk_full": node.is_disk_full(),
        "disk_stalled": node.alarms.is_raised(Alarm::DiskStalled),
        "connections": connections,
        "journal": {
            "syncs": journal.syncs,
            "batches": journal.batches,
            "records": journal.records,
            "bytes": journal.bytes,
            "batch_records_max": journal.batch_records_max,
            "batch_bytes_max": journal.batch_bytes_max,
            "segments_prepared": journal.segments_prepared,
            "segments_recycled": journal.segments_recycled,
            "checkpoints": journal.checkpoints,
            "checkpoint_bytes": journal.checkpoint_bytes,
            "zero_bytes": journal.zero_bytes,
            // Evacuation copies the live records of old segments to cold files, to free the
            // segments.
            "segments_evacuated": journal.segments_evacuated,
            "cold_files": journal.cold_files,
            "records_evacuated": journal.records_evacuated,
            "evacuation_bytes": journal.evacuation_bytes,
            "evacuation_debt_bytes": node.journal.reclamation_debt_bytes(),
            "reads": journal.reads,
            "read_bytes": journal.read_bytes,
            "commit_us": journal.commit_us,
            "commit_time": histogram(&menzil_journal::COMMIT_BOUNDS_US, &journal.commit_time),
            "batch_sizes": histogram(
                &menzil_journal::BATCH_RECORDS_BOUNDS,
                &journal.batch_records,
            ),
            "directory_bytes": node.journal.directory_bytes(),
            "pending_bytes": node.journal.pending_bytes(),
        },
        "virtual_hosts": shards.iter().map(|shard| shard_stats(shard)).collect::<Vec<_>>(),
    })
}

fn connection_stats(node: &Node) -> Value {
    let (bytes_in, bytes_out) = node.socket_bytes();
    let mut open_by_protocol: BTreeMap<_, u64> =
        Protocol::all().map(|protocol| (protocol, 0)).collect();
    for connection in node.connections.lock().values() {
        *open_by_protocol.entry(connection.protocol).or_default() += 1;
    }

    let mut stats = json!({
        "open": open_by_protocol.values().sum::<u64>(),
        "accepted": node.connections_accepted.load(Ordering::Relaxed),
        "refused": node.connections_refused.load(Ordering::Relaxed),
        "mqtt_denied": node.mqtt_denied.load(Ordering::Relaxed),
        "bytes_in": bytes_in,
        "bytes_out": bytes_out,
        "assembling_bytes": node.assembling_bytes.load(Ordering::Relaxed),
    });
    if let Some(fields) = stats.as_object_mut() {
        for (protocol, count) in open_by_protocol {
            if let Some(field_name) = protocol.names().stats {
                fields.insert(field_name.to_owned(), count.into());
            }
        }
    }
    stats
}

/// Lists the count of each bucket with its upper bound, which is null for the last bucket.
fn histogram(bounds: &[u64], counts: &[u64]) -> Value {
    bounds
        .iter()
        .map(|bound| json!(bound))
        .chain([Value::Null])
        .zip(counts)
        .map(|(bound, count)| json!({"up_to": bound, "count": count}))
        .collect()
}

/// Returns the counters of a shard, which is the state of one virtual host.
fn shard_stats(shard: &ShardDriver) -> Value {
    let (objects, counters, queues) = shard.stats();
    json!({
        "name": text_of(shard.name.as_bytes()),
        "appended": shard.commit_progress.appended(),
        "committed": shard.commit_progress.committed(),
        "exchanges": objects.exchanges,
        "queues_count": objects.queues,
        "bindings": objects.bindings,
        "messages": objects.messages,
        "delayed": objects.delayed,
        "retained": objects.retained,
        "sessions": objects.sessions,
        "sessions_connected": objects.sessions_connected,
        "session_messages": objects.session_messages,
        "subscriptions": objects.subscriptions,
        "mqtt_oversized": shard.mqtt_sent.lock().oversized,
        "retained_topics": objects.retained_topics,
        "connections": objects.connections,
        "channels": objects.channels,
        "consumers": objects.consumers,
        "content_bytes": objects.content_bytes,
        "index_bytes": objects.index_bytes,
        "index_scratch_bytes": objects.index_scratch_bytes,
        "counters": counter_stats(&counters),
        "queues": queues.iter().map(queue_stats).collect::<Vec<_>>(),
    })
}

fn counter_stats(counters: &menzil_core::Counters) -> Value {
    json!({
        "published": counters.published,
        "routed": counters.routed,
        "unroutable_dropped": counters.unroutable_dropped,
        "unroutable_returned": counters.unroutable_returned,
        "delays": counters.delayed,
        // These delayed messages were forwarded when they became due.
        "undelayed": counters.undelayed,
        "unroutable_delayed": counters.unroutable_delayed,
        "delays_refused": counters.delays_refused,
        "delays_cancelled": counters.delays_cancelled,
        "refused": counters.refused,
        "confirmed": counters.confirmed,
        "nacked": counters.nacked,
        "delivered": counters.delivered,
        "redelivered": counters.redelivered,
        "acknowledged": counters.acknowledged,
        "rejected": counters.rejected,
        "requeued": counters.requeued,
        "expired": counters.expired,
        "overflowed": counters.overflowed,
        // These messages exceeded a delivery limit.
        "limited": counters.limited,
        "dead_lettered": counters.dead_lettered,
        "dead_letters_dropped": counters.dead_letters_dropped,
        "dead_letters_refused": counters.dead_letters_refused,
        "deduplicated": counters.deduplicated,
        "damaged": counters.damaged,
        "fetched": counters.fetched,
        "consumers_timed_out": counters.consumers_timed_out,
        "session_offline_dropped": counters.session_offline_dropped,
        "session_limit_dropped": counters.session_limit_dropped,
        "topics_without_key": counters.topics_without_key,
        "sessions_expired": counters.sessions_expired,
        "refusals": counters.refusals,
    })
}

pub(crate) fn queue_stats(queue: &menzil_core::QueueSummary) -> Value {
    json!({
        "name": text_of(queue.name.as_bytes()),
        "durable": queue.durable,
        "ready": queue.ready,
        "unsettled": queue.unsettled,
        "delayed": queue.delayed,
        // These messages wait to be dead-lettered.
        "dying": queue.dying,
        "consumers": queue.consumers,
        "ready_bytes": queue.ready_bytes,
        "entered": queue.counters.entered,
        "delivered": queue.counters.delivered,
        "acknowledged": queue.counters.acknowledged,
        "rejected": queue.counters.rejected,
        "requeued": queue.counters.requeued,
        "expired": queue.counters.expired,
        "overflowed": queue.counters.overflowed,
        "deduplicated": queue.counters.deduplicated,
        "purged": queue.counters.purged,
        "damaged": queue.counters.damaged,
        "refused": queue.counters.refused,
    })
}

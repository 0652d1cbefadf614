//! Metrics of queues.
//!
//! An *aggregated* scrape has only totals, and a *per-object* scrape has a series for each object.
//! A *detailed* scrape has only the named groups of metrics that it requests. A *shard* is the
//! state of one virtual host.

use std::sync::Arc;

use menzil_core::{QueueView, Traffic};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::queue_totals::QueueTotals;
use menzil_node::monitoring::views;

use super::page::{Family, Labels, MetricsWriter, UNLABELLED};
use super::traffic::DELIVERIES;

pub(super) fn write(
    writer: &mut MetricsWriter<'_>,
    shards: &[Arc<ShardDriver>],
    total: &Traffic,
    node: &menzil_node::driver::Node,
) {
    if !writer.scope.is_per_object() {
        return write_totals(writer, shards, total, node);
    }
    // These lists are parallel: for each queue, they hold its view, the current time of its virtual
    // host, and that virtual host.
    let mut queues = Vec::new();
    let mut times = Vec::new();
    let mut queue_shards = Vec::new();
    for shard in shards {
        for queue in views::queues(shard) {
            let name = &queue.definition.name;
            if writer.scope.includes_queue(name) {
                let labels =
                    Labels::new("vhost", shard.name.as_bytes()).with("queue", name.as_bytes());
                queues.push((labels, queue));
            }
        }
        times.resize(queues.len(), shard.now_ms(node));
        queue_shards.resize(queues.len(), shard);
    }

    super::stored::write(writer, node, &queue_shards, &queues);
    super::streams::write(writer, queue_shards.into_iter().zip(&queues));
    let sizes: Vec<_> = queues
        .iter()
        .map(|(labels, queue)| (labels.clone(), QueueTotals::from_queue(queue)))
        .collect();
    super::ages::write(writer, &queues, &sizes, &times);
    write_sizes(writer, &sizes);
    write_counters(writer, &queues, total);
    write_per_queue(writer, &queues, &times);
}

/// Writes an aggregated scrape, which visits only the queues that have changed.
fn write_totals(
    writer: &mut MetricsWriter<'_>,
    shards: &[Arc<ShardDriver>],
    total: &Traffic,
    node: &menzil_node::driver::Node,
) {
    let sizes: Vec<_> = shards
        .iter()
        .map(|shard| (UNLABELLED.clone(), shard.queue_totals()))
        .collect();
    let times: Vec<_> = shards.iter().map(|shard| shard.now_ms(node)).collect();
    let lags = sizes.iter().map(|(_, totals)| totals.stream_lag_max);
    super::streams::write_largest_lag(writer, lags.max().unwrap_or(0));
    super::ages::write_oldest(writer, &sizes, &times);
    write_sizes(writer, &sizes);
    write_counters(writer, &[], total);
}

fn write_sizes(writer: &mut MetricsWriter<'_>, sizes: &[(Labels, QueueTotals)]) {
    let count: u64 = sizes.iter().map(|(_, totals)| totals.queues).sum();
    // This metric belongs to no group, so a detailed scrape omits it.
    writer
        .begin_group(&[])
        .write_scalar("rabbitmq_queues", count, "Queues.");
    writer
        .begin_group(&["queue_coarse_metrics"])
        .write_per_object(LENGTHS, sizes);
    writer
        .begin_group(&["queue_consumer_count", "queue_metrics"])
        .write_per_object(CONSUMERS, sizes);
    writer
        .begin_group(&["queue_metrics"])
        .write_per_object(BYTES, sizes);
}

/// The counters in `total` include deleted queues.
fn write_counters(writer: &mut MetricsWriter<'_>, queues: &[(Labels, QueueView)], total: &Traffic) {
    writer
        .begin_group(&["queue_delivery_metrics"])
        .write_counters(
            PREFIX,
            DELIVERIES,
            queues,
            |queue| queue.consumed,
            &total.queue_deliveries,
        );
    writer
        .begin_group(&["channel_queue_exchange_metrics"])
        .write_counters(
            PREFIX,
            ENQUEUED,
            queues,
            |queue| queue.counters.entered,
            &total.enqueued,
        );
}

/// Writes the families that have no total. `times` has the time of each queue's virtual host.
fn write_per_queue(writer: &mut MetricsWriter<'_>, queues: &[(Labels, QueueView)], times: &[u64]) {
    writer.begin_group(&["queue_metrics"]);
    for name in [
        "rabbitmq_queue_consumer_capacity",
        "rabbitmq_queue_consumer_utilisation",
    ] {
        writer.begin_family(
            name,
            "Fraction of recent time in which no message waited for a consumer.",
        );
        for ((labels, queue), now_ms) in queues.iter().zip(times) {
            writer.write_sample(labels, queue.consumer_capacity(*now_ms));
        }
    }
    writer.begin_group(&[
        "queue_coarse_metrics",
        "queue_consumer_count",
        "queue_metrics",
    ]);
    writer.begin_family("rabbitmq_queue_info", "The declared type of each queue.");
    for (labels, queue) in queues {
        let labels = labels
            .clone()
            .with("queue_type", format!("rabbit_{}_queue", queue.kind));
        // RabbitMQ's label `membership` is constant here, because only a leader reports its queues.
        writer.write_sample(&labels.with("membership", "leader"), 1);
    }
    writer
        .begin_group(&["menzil_queues"])
        .write_per_object(GROWTH, queues);
    writer.begin_family(
        "menzil_queue_nacks_total",
        "Messages refused by the queue, by reason.",
    );
    for (labels, QueueView { counters, .. }) in queues {
        let refused_for_length = counters.refused - counters.refused_for_disk;
        writer.write_sample(
            &labels.clone().with("reason", "max_length"),
            refused_for_length,
        );
        writer.write_sample(
            &labels.clone().with("reason", "disk_full"),
            counters.refused_for_disk,
        );
    }
}

const PREFIX: &str = "rabbitmq_queue_";

#[rustfmt::skip]
const LENGTHS: &[Family<QueueTotals>] = &[
    ("rabbitmq_queue_messages", |queue| queue.ready + queue.unsettled,
        "Ready and unacknowledged messages."),
    ("rabbitmq_queue_messages_ready", |queue| queue.ready,
        "Messages ready for delivery."),
    ("rabbitmq_queue_messages_unacked", |queue| queue.unsettled,
        "Unacknowledged messages."),
];

#[rustfmt::skip]
const CONSUMERS: &[Family<QueueTotals>] = &[
    ("rabbitmq_queue_consumers", |queue| queue.consumers,
        "Consumers."),
];

#[rustfmt::skip]
const BYTES: &[Family<QueueTotals>] = &[
    ("rabbitmq_queue_messages_ready_bytes", |queue| queue.ready_bytes,
        "Body size of ready messages."),
    ("rabbitmq_queue_messages_unacked_bytes", |queue| queue.unsettled_bytes,
        "Body size of unacknowledged messages."),
    ("rabbitmq_queue_messages_bytes", |queue| queue.ready_bytes + queue.unsettled_bytes,
        "Body size of ready and unacknowledged messages."),
    ("rabbitmq_queue_process_memory_bytes", |queue| queue.memory_bytes,
        "Approximate memory used by the queue and its messages."),
];

#[rustfmt::skip]
const ENQUEUED: &[Family<u64>] = &[
    ("messages_published_total", |count| *count,
        "Messages enqueued."),
];

#[rustfmt::skip]
const GROWTH: &[Family<QueueView>] = &[
    ("menzil_queue_entered_total", |queue| queue.counters.entered,
        "Messages enqueued."),
    ("menzil_queue_left_total", |queue| queue.counters.left(),
        "Messages removed from the queue for any reason."),
    ("menzil_queue_backlog_messages", |queue| queue.ready + queue.unsettled,
        "Messages in the queue; its rate of change is the queue's growth."),
];

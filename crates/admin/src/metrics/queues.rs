//! Metrics of queues.

use std::sync::Arc;

use menzil_core::{QueueView, Traffic};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::views;

use super::page::{Family, Labels, Page};
use super::traffic::DELIVERIES;

pub(super) fn write(
    page: &mut Page<'_>,
    shards: &[Arc<ShardDriver>],
    total: &Traffic,
    node: &menzil_node::driver::Node,
) {
    // These lists are parallel: for each queue, they hold its view, the current time of its virtual
    // host, and that virtual host.
    let mut queues = Vec::new();
    let mut times = Vec::new();
    let mut hosts = Vec::new();
    for shard in shards {
        let selected =
            views::queues(shard).filter(|queue| page.scope.has_queue(&queue.definition.name));
        queues.extend(selected.map(|queue| {
            let name = queue.definition.name.as_bytes();
            (
                Labels::of("vhost", shard.name.as_bytes()).and("queue", name),
                queue,
            )
        }));
        times.resize(queues.len(), shard.now_ms(node));
        hosts.resize(queues.len(), shard);
    }

    super::streams::write(page, hosts.into_iter().zip(&queues));
    super::ages::write(page, &queues, &times);
    // This metric belongs to no group, so a detailed scrape omits it.
    page.group(&[])
        .single("rabbitmq_queues", queues.len(), "Queues.");
    page.group(&["queue_coarse_metrics"])
        .table(LENGTHS, &queues);
    page.group(&["queue_consumer_count", "queue_metrics"])
        .table(CONSUMERS, &queues);
    page.group(&["queue_metrics"]).table(BYTES, &queues);
    page.group(&["queue_delivery_metrics"]).counters(
        PREFIX,
        DELIVERIES,
        &queues,
        |queue| queue.consumed,
        &total.queue_deliveries,
    );
    page.group(&["channel_queue_exchange_metrics"]).counters(
        PREFIX,
        ENQUEUED,
        &queues,
        |queue| queue.counters.entered,
        &total.enqueued,
    );
    if page.scope.has_objects() {
        write_per_queue(page, &queues, &times);
    }
}

/// Writes the families that have no total. `times` has the time of each queue's virtual host.
fn write_per_queue(page: &mut Page<'_>, queues: &[(Labels, QueueView)], times: &[u64]) {
    page.group(&["queue_metrics"]);
    for name in [
        "rabbitmq_queue_consumer_capacity",
        "rabbitmq_queue_consumer_utilisation",
    ] {
        page.family(
            name,
            "Fraction of recent time in which no message waited for a consumer.",
        );
        for ((labels, queue), now_ms) in queues.iter().zip(times) {
            page.sample(labels, queue.consumer_capacity(*now_ms));
        }
    }
    page.group(&[
        "queue_coarse_metrics",
        "queue_consumer_count",
        "queue_metrics",
    ]);
    page.family("rabbitmq_queue_info", "The declared type of each queue.");
    for (labels, queue) in queues {
        let labels = labels
            .clone()
            .and("queue_type", format!("rabbit_{}_queue", queue.kind));
        // RabbitMQ's label `membership` is constant here, because only a leader reports its queues.
        page.sample(&labels.and("membership", "leader"), 1);
    }
    page.group(&["menzil_queues"]).table(GROWTH, queues);
    page.family(
        "menzil_queue_nacks_total",
        "Messages refused by the queue, by reason.",
    );
    for (labels, QueueView { counters, .. }) in queues {
        let for_length = counters.refused - counters.refused_for_disk;
        page.sample(&labels.clone().and("reason", "max_length"), for_length);
        page.sample(
            &labels.clone().and("reason", "disk_full"),
            counters.refused_for_disk,
        );
    }
}

const PREFIX: &str = "rabbitmq_queue_";

#[rustfmt::skip]
const LENGTHS: &[Family<QueueView>] = &[
    ("rabbitmq_queue_messages", |queue| queue.ready + queue.unsettled,
        "Ready and unacknowledged messages."),
    ("rabbitmq_queue_messages_ready", |queue| queue.ready,
        "Messages ready for delivery."),
    ("rabbitmq_queue_messages_unacked", |queue| queue.unsettled,
        "Unacknowledged messages."),
];

#[rustfmt::skip]
const CONSUMERS: &[Family<QueueView>] = &[
    ("rabbitmq_queue_consumers", |queue| queue.consumers,
        "Consumers."),
];

#[rustfmt::skip]
const BYTES: &[Family<QueueView>] = &[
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

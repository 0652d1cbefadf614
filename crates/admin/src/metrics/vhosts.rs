//! Families that are sums over all virtual hosts.

use menzil_base::config::Protocol;
use menzil_core::{Shard, Summary};
use menzil_node::driver::Node;
use menzil_node::meters::histogram::{BYTES, MICROSECONDS, Scale};
use menzil_node::meters::{Fates, Totals};

use super::page::{Family, Labels, Page, UNLABELLED, ratio};

pub(super) fn write(page: &mut Page<'_>, node: &Node, totals: &Totals) {
    page.group(&["connection_churn_metrics"])
        .singles(CHURN, totals);
    page.group(&[]).singles(COUNTERS, totals);
    let shards = node.shards.all();
    let hosts: Vec<_> = shards
        .map(|shard| shard.look(Shard::summary_of_objects))
        .collect();
    let gauge = |value: fn(&Summary) -> u64| hosts.iter().map(value).sum::<u64>();
    for (name, value, help) in GAUGES {
        page.single(name, gauge(*value), help);
    }
    page.single(
        "menzil_routing_seconds_total",
        ratio(totals.routing.nanoseconds, 1_000_000_000),
        "Time spent computing routes, estimated from a sample.",
    );
    let published = totals.meters.amqp_sizes.sum + totals.meters.mqtt_sizes.sum;
    page.single(
        "menzil_published_bytes_total",
        published,
        "Bytes of message bodies published by clients.",
    );
    let written = super::journal::written(&node.journal.counters()).map(|(_, bytes)| bytes);
    let amplification = if published == 0 {
        f64::NAN
    } else {
        ratio(written.iter().sum(), published)
    };
    page.single(
        "menzil_write_amplification_ratio",
        amplification,
        "Bytes written to disk per byte published, since the node started.",
    );
    let [amqp, mqtt] = &protocols();
    for (name, value, help) in FATES {
        page.family(name, help)
            .sample(amqp, value(&totals.amqp()))
            .sample(mqtt, value(&totals.mqtt()));
    }
    page.family(
        "rabbitmq_global_messages_unroutable_returned_total",
        "Unroutable messages returned to the publisher.",
    )
    .sample(amqp, totals.counters.unroutable_returned);
    page.family(
        "rabbitmq_global_consumers",
        "AMQP consumers and MQTT subscriptions.",
    )
    .sample(amqp, gauge(|host| host.consumers))
    .sample(mqtt, gauge(|host| host.subscriptions));
    let (sizes, times) = (&totals.meters, &totals.latencies);
    let series: [&[_]; 4] = [
        &[(amqp, &sizes.amqp_sizes), (mqtt, &sizes.mqtt_sizes)],
        &[(amqp, &times.amqp_confirm), (mqtt, &times.mqtt_confirm)],
        &[(UNLABELLED, &times.declare)],
        &[(UNLABELLED, &times.bind)],
    ];
    for ((name, scale, help), series) in HISTOGRAMS.iter().zip(series) {
        page.histograms(name, help);
        for (labels, histogram) in series {
            page.buckets(labels, scale, &histogram.counts, histogram.sum);
        }
    }
}

pub(super) fn protocols() -> [Labels; 2] {
    [Protocol::Amqp, Protocol::Mqtt].map(|one| Labels::of("protocol", one.names().label))
}

#[rustfmt::skip]
const HISTOGRAMS: [(&str, Scale, &str); 4] = [
    ("rabbitmq_message_size_bytes", BYTES,
        "Size of published message bodies."),
    ("menzil_confirm_seconds", MICROSECONDS,
        "Time from reading a publish until its confirm can be sent."),
    ("menzil_declare_seconds", MICROSECONDS,
        "Time from reading a declaration until it is on disk."),
    ("menzil_bind_seconds", MICROSECONDS,
        "Time from reading a binding until it is on disk."),
];

#[rustfmt::skip]
const FATES: &[Family<Fates>] = &[
    ("rabbitmq_global_messages_received_total", |fates| fates.published,
        "Publishes."),
    ("rabbitmq_global_messages_received_confirm_total", |fates| fates.verdicts(),
        "Publishes that wanted an answer."),
    ("rabbitmq_global_messages_routed_total", |fates| fates.routed,
        "Publishes that reached a queue or a session."),
    ("rabbitmq_global_messages_unroutable_dropped_total", |fates| fates.dropped,
        "Publishes that found nobody and were dropped."),
    ("rabbitmq_global_messages_confirmed_total", |fates| fates.confirmed,
        "Publishes that are confirmed, or will be with their commit."),
    ("menzil_messages_nacked_total", |fates| fates.nacked,
        "Publishes that were answered with a no."),
];

#[rustfmt::skip]
const CHURN: &[Family<Totals>] = &[
    ("rabbitmq_channels_opened_total", |all| all.counters.channels_opened,
        "Channels that were opened."),
    ("rabbitmq_channels_closed_total", |all| all.counters.channels_closed,
        "Channels that ended."),
    ("rabbitmq_queues_declared_total", |all| all.counters.queues_declared,
        "Declarations of queues, new or not."),
    ("rabbitmq_queues_created_total", |all| all.counters.queues_created,
        "Queues that were made."),
    ("rabbitmq_queues_deleted_total", |all| all.counters.queues_deleted,
        "Queues that were deleted."),
];

#[rustfmt::skip]
const COUNTERS: &[Family<Totals>] = &[
    ("rabbitmq_global_messages_delivered_total", |all| all.counters.delivered,
        "Deliveries of all kinds."),
    ("rabbitmq_global_messages_delivered_consume_manual_ack_total",
        |all| all.counters.consumed().deliver,
        "Deliveries to consumers that acknowledge."),
    ("rabbitmq_global_messages_delivered_consume_auto_ack_total",
        |all| all.counters.consumed().deliver_no_ack,
        "Deliveries to consumers that do not acknowledge."),
    ("rabbitmq_global_messages_delivered_get_manual_ack_total", |all| all.counters.consumed().get,
        "Messages of basic.get that are to be acknowledged."),
    ("rabbitmq_global_messages_delivered_get_auto_ack_total",
        |all| all.counters.consumed().get_no_ack,
        "Messages of basic.get that are not to be acknowledged."),
    ("rabbitmq_global_messages_get_empty_total", |all| all.counters.consumed().get_empty,
        "Times that basic.get found nothing."),
    ("rabbitmq_global_messages_redelivered_total", |all| all.counters.redelivered,
        "Deliveries that were marked as redelivered."),
    ("rabbitmq_global_messages_acknowledged_total", |all| all.counters.consumed().ack,
        "Deliveries that clients acknowledged."),
    ("rabbitmq_global_messages_dead_lettered_expired_total", |all| all.counters.expired,
        "Entries that expired, with a dead-letter exchange or without."),
    ("rabbitmq_global_messages_dead_lettered_maxlen_total", |all| all.counters.overflowed,
        "Entries that a length limit pushed out, with a dead-letter exchange or without."),
    ("rabbitmq_global_messages_dead_lettered_rejected_total", |all| all.counters.rejected,
        "Entries that were rejected, with a dead-letter exchange or without."),
    ("rabbitmq_global_messages_dead_lettered_delivery_limit_total", |all| all.counters.limited,
        "Entries that came back too often, with a dead-letter exchange or without."),
    ("rabbitmq_global_messages_dead_lettered_confirmed_total", |all| all.counters.dead_lettered,
        "Dead letters that reached a queue."),
    ("menzil_dead_letters_lost_total",
        |all| all.counters.dead_letters_dropped + all.counters.dead_letters_refused,
        "Dead letters that found no queue or were refused."),
    ("menzil_delayed_unroutable_total", |all| all.counters.unroutable_delayed,
        "Delayed messages that found no queue when they were due."),
    ("menzil_messages_deduplicated_total", |all| all.counters.deduplicated,
        "Entries that their queue had already."),
    ("menzil_messages_damaged_total", |all| all.counters.damaged,
        "Entries whose record could not be read."),
    ("menzil_mqtt_session_overflows_total", |all| all.counters.session_limit_dropped,
        "Messages that a session lost because too much waited in it."),
    ("menzil_routing_walks_total", |all| all.routing.walks,
        "Publishes whose way was not known and had to be found."),
    ("menzil_routing_bindings_visited_total", |all| all.routing.visits,
        "Bindings and nodes of topic and headers exchanges that were looked at."),
    ("menzil_index_pages_out_total", |all| all.pages_out,
        "Index pages that went to the scratch file."),
    ("menzil_index_pages_in_total", |all| all.pages_in,
        "Index pages that were read from the scratch file."),
];

#[rustfmt::skip]
const GAUGES: &[Family<Summary>] = &[
    ("rabbitmq_channels", |host| host.channels,
        "Open channels."),
    ("rabbitmq_consumers", |host| host.consumers,
        "Consumers of queues."),
    ("menzil_exchanges", |host| host.exchanges,
        "Exchanges."),
    ("menzil_bindings", |host| host.bindings,
        "Bindings, without those of the default exchange."),
    ("menzil_mqtt_retained_topics", |host| host.retained_topics,
        "Topics with a retained message."),
    ("menzil_body_cache_bytes", |host| host.content_bytes,
        "Queued messages in memory that count against body_cache_bytes."),
    ("menzil_index_memory_bytes", |host| host.index_bytes,
        "Packed index pages in memory."),
    ("menzil_index_scratch_bytes", |host| host.index_scratch_bytes,
        "Packed index pages in the scratch file."),
];

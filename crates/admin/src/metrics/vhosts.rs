//! Metrics that are summed over all virtual hosts.
//!
//! A *detailed* scrape has only the named groups of metrics that it requests. A *shard* is the
//! state of one virtual host.

use menzil_base::config::Protocol;
use menzil_core::{Shard, Summary};
use menzil_node::driver::Node;
use menzil_node::monitoring::meters::histogram::{BYTES, MICROSECONDS, Scale};
use menzil_node::monitoring::meters::{PublishCounters, Totals};

use super::page::{Family, Labels, MetricsWriter, UNLABELLED, ratio};

pub(super) fn write(writer: &mut MetricsWriter<'_>, node: &Node, totals: &Totals) {
    writer
        .begin_group(&["connection_churn_metrics"])
        .write_scalars(CHURN, totals);
    // The remaining metrics belong to no group, so a detailed scrape omits them.
    writer.begin_group(&[]).write_scalars(COUNTERS, totals);
    let shards = node.shards.all();
    let summaries: Vec<_> = shards
        .map(|shard| shard.inspect(Shard::summary_of_objects))
        .collect();
    let sum_over_vhosts = |value: fn(&Summary) -> u64| summaries.iter().map(value).sum::<u64>();
    for (name, value, help) in GAUGES {
        writer.write_scalar(name, sum_over_vhosts(*value), help);
    }
    writer.write_scalar(
        "menzil_routing_seconds_total",
        ratio(totals.routing.nanoseconds, 1_000_000_000),
        "Time spent computing routes, estimated from a sample.",
    );

    write_published_bytes(writer, node, totals);

    write_publishes(writer, totals);

    let amqp = &protocol_label(Protocol::Amqp);
    let mqtt = &protocol_label(Protocol::Mqtt);
    writer
        .begin_family(
            "rabbitmq_global_consumers",
            "AMQP consumers and MQTT subscriptions.",
        )
        .write_sample(amqp, sum_over_vhosts(|vhost| vhost.consumers))
        .write_sample(mqtt, sum_over_vhosts(|vhost| vhost.subscriptions));

    write_histograms(writer, totals);
}

fn write_published_bytes(writer: &mut MetricsWriter<'_>, node: &Node, totals: &Totals) {
    let sizes = &totals.meters;
    let published =
        sizes.amqp_sizes.sum + sizes.amqp1_sizes.sum + sizes.mqtt_sizes.sum + sizes.stomp_sizes.sum;
    writer.write_scalar(
        "menzil_published_bytes_total",
        published,
        "Bytes of message bodies published by clients.",
    );
    let written = super::journal::bytes_written(&node.journal.counters()).map(|(_, bytes)| bytes);
    let amplification = if published == 0 {
        f64::NAN
    } else {
        ratio(written.iter().sum(), published)
    };
    writer.write_scalar(
        "menzil_write_amplification_ratio",
        amplification,
        "Bytes written to disk per byte published, since the node started.",
    );
}

fn write_publishes(writer: &mut MetricsWriter<'_>, totals: &Totals) {
    let amqp = &protocol_label(Protocol::Amqp);
    let amqp1 = &protocol_label(Protocol::Amqp1);
    let mqtt = &protocol_label(Protocol::Mqtt);
    let stomp = &protocol_label(Protocol::Stomp);
    let stream = &protocol_label(Protocol::Stream);

    for (name, value, help) in PUBLISHES {
        writer
            .begin_family(name, help)
            .write_sample(amqp, value(&totals.amqp()))
            .write_sample(amqp1, value(&totals.meters.amqp1))
            .write_sample(mqtt, value(&totals.mqtt()))
            .write_sample(stomp, value(&totals.meters.stomp))
            .write_sample(stream, value(&totals.meters.stream));
    }
    writer
        .begin_family(
            "rabbitmq_global_messages_unroutable_returned_total",
            "Unroutable messages returned to the publisher.",
        )
        .write_sample(amqp, totals.counters.unroutable_returned);
}

fn write_histograms(writer: &mut MetricsWriter<'_>, totals: &Totals) {
    let sizes = &totals.meters;
    let times = &totals.latencies;
    let amqp = &protocol_label(Protocol::Amqp);
    let amqp1 = &protocol_label(Protocol::Amqp1);
    let mqtt = &protocol_label(Protocol::Mqtt);
    let stomp = &protocol_label(Protocol::Stomp);
    let stream = &protocol_label(Protocol::Stream);

    // The series of each histogram, in the order of `HISTOGRAMS`.
    let series: [&[_]; 4] = [
        &[
            (amqp, &sizes.amqp_sizes),
            (amqp1, &sizes.amqp1_sizes),
            (mqtt, &sizes.mqtt_sizes),
            (stomp, &sizes.stomp_sizes),
        ],
        &[
            (amqp, &times.amqp_confirm),
            (amqp1, &times.amqp1_confirm),
            (mqtt, &times.mqtt_confirm),
            (stomp, &times.stomp_confirm),
            (stream, &times.stream_confirm),
        ],
        &[(UNLABELLED, &times.declare)],
        &[(UNLABELLED, &times.bind)],
    ];
    for ((name, scale, help), series) in HISTOGRAMS.iter().zip(series) {
        writer.begin_histogram_family(name, help);
        for (labels, histogram) in series {
            writer.write_histogram(labels, scale, &histogram.counts, histogram.sum);
        }
    }
}

pub(super) fn protocol_label(protocol: Protocol) -> Labels {
    Labels::new("protocol", protocol.names().label)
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
const PUBLISHES: &[Family<PublishCounters>] = &[
    ("rabbitmq_global_messages_received_total", |counters| counters.published,
        "Messages received from publishers."),
    ("rabbitmq_global_messages_received_confirm_total", |counters| counters.confirmed_or_nacked(),
        "Messages received from publishers that expect a confirm."),
    ("rabbitmq_global_messages_routed_total", |counters| counters.routed,
        "Messages routed to at least one queue or MQTT session."),
    ("rabbitmq_global_messages_unroutable_dropped_total", |counters| counters.dropped,
        "Unroutable messages that were dropped."),
    ("rabbitmq_global_messages_confirmed_total", |counters| counters.confirmed,
        "Messages confirmed to publishers, including confirms that wait for the disk."),
    ("menzil_messages_nacked_total", |counters| counters.nacked,
        "Messages negatively acknowledged to publishers."),
];

#[rustfmt::skip]
const CHURN: &[Family<Totals>] = &[
    ("rabbitmq_channels_opened_total", |totals| totals.counters.channels_opened,
        "Channels opened."),
    ("rabbitmq_channels_closed_total", |totals| totals.counters.channels_closed,
        "Channels closed."),
    ("rabbitmq_queues_declared_total", |totals| totals.counters.queues_declared,
        "Queue declarations, including those of existing queues."),
    ("rabbitmq_queues_created_total", |totals| totals.counters.queues_created,
        "Queues created."),
    ("rabbitmq_queues_deleted_total", |totals| totals.counters.queues_deleted,
        "Queues deleted."),
];

#[rustfmt::skip]
const COUNTERS: &[Family<Totals>] = &[
    ("rabbitmq_global_messages_delivered_total", |totals| totals.counters.delivered,
        "Messages delivered to consumers or fetched by basic.get."),
    ("rabbitmq_global_messages_delivered_consume_manual_ack_total",
        |totals| totals.counters.consumed().deliver,
        "Messages delivered to consumers with manual acknowledgement."),
    ("rabbitmq_global_messages_delivered_consume_auto_ack_total",
        |totals| totals.counters.consumed().deliver_no_ack,
        "Messages delivered to consumers with automatic acknowledgement."),
    ("rabbitmq_global_messages_delivered_get_manual_ack_total", |totals| totals.counters.consumed().get,
        "Messages fetched by basic.get with manual acknowledgement."),
    ("rabbitmq_global_messages_delivered_get_auto_ack_total",
        |totals| totals.counters.consumed().get_no_ack,
        "Messages fetched by basic.get with automatic acknowledgement."),
    ("rabbitmq_global_messages_get_empty_total", |totals| totals.counters.consumed().get_empty,
        "Calls of basic.get that returned no message."),
    ("rabbitmq_global_messages_redelivered_total", |totals| totals.counters.redelivered,
        "Messages redelivered."),
    ("rabbitmq_global_messages_acknowledged_total", |totals| totals.counters.consumed().ack,
        "Messages acknowledged by consumers."),
    ("rabbitmq_global_messages_dead_lettered_expired_total", |totals| totals.counters.expired,
        "Messages dead-lettered or dropped because they expired."),
    ("rabbitmq_global_messages_dead_lettered_maxlen_total", |totals| totals.counters.overflowed,
        "Messages dead-lettered or dropped because of a queue length limit."),
    ("rabbitmq_global_messages_dead_lettered_rejected_total", |totals| totals.counters.rejected,
        "Messages dead-lettered or dropped because a consumer rejected them."),
    ("rabbitmq_global_messages_dead_lettered_delivery_limit_total", |totals| totals.counters.limited,
        "Messages dead-lettered or dropped because they exceeded the delivery limit."),
    ("rabbitmq_global_messages_dead_lettered_confirmed_total", |totals| totals.counters.dead_lettered,
        "Dead-lettered messages that reached a queue."),
    ("menzil_dead_letters_lost_total",
        |totals| totals.counters.dead_letters_dropped + totals.counters.dead_letters_refused,
        "Dead-lettered messages that were unroutable or refused by the target queue."),
    ("menzil_delayed_unroutable_total", |totals| totals.counters.unroutable_delayed,
        "Delayed messages that were unroutable when they became due."),
    ("menzil_messages_deduplicated_total", |totals| totals.counters.deduplicated,
        "Messages dropped as duplicates, by a queue or at the end of a link."),
    ("menzil_messages_damaged_total", |totals| totals.counters.damaged,
        "Messages dropped because their journal record could not be read."),
    ("menzil_mqtt_session_overflows_total", |totals| totals.counters.session_limit_dropped,
        "Messages dropped because an MQTT session reached its limit."),
    ("menzil_routing_walks_total", |totals| totals.routing.walks,
        "Publishes whose route was not cached and had to be computed."),
    ("menzil_routing_bindings_visited_total", |totals| totals.routing.visits,
        "Bindings and index nodes of topic and headers exchanges examined during routing."),
    ("menzil_index_pages_out_total", |totals| totals.pages_out,
        "Queue index pages written to the scratch file."),
    ("menzil_index_pages_in_total", |totals| totals.pages_in,
        "Queue index pages read from the scratch file."),
];

#[rustfmt::skip]
const GAUGES: &[Family<Summary>] = &[
    ("rabbitmq_channels", |vhost| vhost.channels,
        "Open channels."),
    ("rabbitmq_consumers", |vhost| vhost.consumers,
        "Consumers of queues."),
    ("menzil_exchanges", |vhost| vhost.exchanges,
        "Exchanges."),
    ("menzil_bindings", |vhost| vhost.bindings,
        "Bindings, excluding those of the default exchange."),
    ("menzil_mqtt_retained_topics", |vhost| vhost.retained_topics,
        "Topics with a retained message."),
    ("menzil_body_cache_bytes", |vhost| vhost.content_bytes,
        "Memory used by queued messages that counts towards body_cache_bytes."),
    ("menzil_index_memory_bytes", |vhost| vhost.index_bytes,
        "Size of the packed queue index pages in memory."),
    ("menzil_index_scratch_bytes", |vhost| vhost.index_scratch_bytes,
        "Size of the packed queue index pages in the scratch file."),
];

//! Families that are sums over all virtual hosts.

use menzil_node::driver::Node;
use menzil_node::meters::Fates;
use menzil_node::meters::histogram::{BYTES, Histogram, MICROSECONDS, Scale};

use super::page::{Family, Labels, Page, UNLABELLED, ratio};
use super::totals::{Host, Totals};

pub(super) fn write(page: &mut Page<'_>, node: &Node, totals: &mut Totals<'_>) {
    for (groups, families) in [(&["connection_churn_metrics"][..], CHURN), (&[], COUNTERS)] {
        for (name, value, help) in families {
            page.group(groups).single(name, totals.counter(value), help);
        }
    }
    for (name, value, help) in GAUGES {
        page.single(name, totals.gauge(value), help);
    }
    let routing = ratio(
        totals.counter(|host| host.routing.nanoseconds),
        1_000_000_000,
    );
    page.single(
        "menzil_routing_seconds_total",
        routing,
        "Time of walks through the topology, from a sample.",
    );
    let published = totals.counter(|host| host.meters.amqp_sizes.sum + host.meters.mqtt_sizes.sum);
    page.single(
        "menzil_published_bytes_total",
        published,
        "Bodies that clients published.",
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
        "Bytes written for a byte published, since the start.",
    );
    write_by_protocol(page, totals);
    write_histograms(page, totals);
}

pub(super) fn protocols() -> [Labels; 2] {
    ["amqp091", "mqtt"].map(|name| Labels::of("protocol", name))
}

fn write_by_protocol(page: &mut Page<'_>, totals: &mut Totals<'_>) {
    let [amqp, mqtt] = &protocols();
    for (name, value, help) in FATES {
        page.family(name, help)
            .sample(amqp, totals.counter(|host| value(&host.amqp())))
            .sample(mqtt, totals.counter(|host| value(&host.mqtt())));
    }
    page.family(
        "rabbitmq_global_messages_unroutable_returned_total",
        "Publishes that found no queue and went back.",
    )
    .sample(
        amqp,
        totals.counter(|host| host.counters.unroutable_returned),
    );
    page.family(
        "rabbitmq_global_consumers",
        "Consumers, and subscriptions of MQTT.",
    )
    .sample(amqp, totals.gauge(|host| host.objects.consumers))
    .sample(mqtt, totals.gauge(|host| host.objects.subscriptions));
}

fn write_histograms(page: &mut Page<'_>, totals: &mut Totals<'_>) {
    let [amqp, mqtt] = &protocols();
    let mut add = |page: &mut Page<'_>, labels, scale: &Scale, of: fn(&Host) -> &Histogram| {
        let all = totals.histogram(of);
        page.buckets(labels, scale, &all.counts, all.sum);
    };
    page.histograms("rabbitmq_message_size_bytes", "Bodies that were published.");
    add(page, amqp, &BYTES, |host| &host.meters.amqp_sizes);
    add(page, mqtt, &BYTES, |host| &host.meters.mqtt_sizes);
    page.histograms(
        "menzil_confirm_seconds",
        "From the read of a publish until its answer may leave.",
    );
    add(page, amqp, &MICROSECONDS, |host| {
        &host.latencies.amqp_confirm
    });
    add(page, mqtt, &MICROSECONDS, |host| {
        &host.latencies.mqtt_confirm
    });
    page.histograms(
        "menzil_declare_seconds",
        "From the read of a declaration until it is on disk.",
    );
    add(page, UNLABELLED, &MICROSECONDS, |host| {
        &host.latencies.declare
    });
    page.histograms(
        "menzil_bind_seconds",
        "From the read of a binding until it is on disk.",
    );
    add(page, UNLABELLED, &MICROSECONDS, |host| &host.latencies.bind);
}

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
const CHURN: &[Family<Host>] = &[
    ("rabbitmq_channels_opened_total", |host| host.counters.channels_opened,
        "Channels that were opened."),
    ("rabbitmq_channels_closed_total", |host| host.counters.channels_closed,
        "Channels that ended."),
    ("rabbitmq_queues_declared_total", |host| host.counters.queues_declared,
        "Declarations of queues, new or not."),
    ("rabbitmq_queues_created_total", |host| host.counters.queues_created,
        "Queues that were made."),
    ("rabbitmq_queues_deleted_total", |host| host.counters.queues_deleted,
        "Queues that were deleted."),
];

#[rustfmt::skip]
const COUNTERS: &[Family<Host>] = &[
    ("rabbitmq_global_messages_delivered_total", |host| host.counters.delivered,
        "Deliveries of all kinds."),
    ("rabbitmq_global_messages_delivered_consume_manual_ack_total",
        |host| host.counters.consumed().deliver,
        "Deliveries to consumers that acknowledge."),
    ("rabbitmq_global_messages_delivered_consume_auto_ack_total",
        |host| host.counters.consumed().deliver_no_ack,
        "Deliveries to consumers that do not acknowledge."),
    ("rabbitmq_global_messages_delivered_get_manual_ack_total", |host| host.counters.consumed().get,
        "Messages of basic.get that are to be acknowledged."),
    ("rabbitmq_global_messages_delivered_get_auto_ack_total",
        |host| host.counters.consumed().get_no_ack,
        "Messages of basic.get that are not to be acknowledged."),
    ("rabbitmq_global_messages_get_empty_total", |host| host.counters.consumed().get_empty,
        "Times that basic.get found nothing."),
    ("rabbitmq_global_messages_redelivered_total", |host| host.counters.redelivered,
        "Deliveries that were marked as redelivered."),
    ("rabbitmq_global_messages_acknowledged_total", |host| host.counters.consumed().ack,
        "Deliveries that clients acknowledged."),
    ("rabbitmq_global_messages_dead_lettered_expired_total", |host| host.counters.expired,
        "Entries that expired, with a dead-letter exchange or without."),
    ("rabbitmq_global_messages_dead_lettered_maxlen_total", |host| host.counters.overflowed,
        "Entries that a length limit pushed out, with a dead-letter exchange or without."),
    ("rabbitmq_global_messages_dead_lettered_rejected_total", |host| host.counters.rejected,
        "Entries that were rejected, with a dead-letter exchange or without."),
    ("rabbitmq_global_messages_dead_lettered_delivery_limit_total", |host| host.counters.limited,
        "Entries that came back too often, with a dead-letter exchange or without."),
    ("rabbitmq_global_messages_dead_lettered_confirmed_total", |host| host.counters.dead_lettered,
        "Dead letters that reached a queue."),
    ("menzil_dead_letters_lost_total",
        |host| host.counters.dead_letters_dropped + host.counters.dead_letters_refused,
        "Dead letters that found no queue or were refused."),
    ("menzil_delayed_unroutable_total", |host| host.counters.unroutable_delayed,
        "Delayed messages that found no queue when they were due."),
    ("menzil_messages_deduplicated_total", |host| host.counters.deduplicated,
        "Entries that their queue had already."),
    ("menzil_messages_damaged_total", |host| host.counters.damaged,
        "Entries whose record could not be read."),
    ("menzil_mqtt_session_overflows_total", |host| host.counters.session_limit_dropped,
        "Messages that a session lost because too much waited in it."),
    ("menzil_routing_walks_total", |host| host.routing.walks,
        "Publishes whose way was not known and had to be found."),
    ("menzil_routing_bindings_visited_total", |host| host.routing.visits,
        "Bindings and nodes of topic and headers exchanges that were looked at."),
    ("menzil_index_pages_out_total", |host| host.pages_out,
        "Index pages that went to the scratch file."),
    ("menzil_index_pages_in_total", |host| host.pages_in,
        "Index pages that were read from the scratch file."),
];

#[rustfmt::skip]
const GAUGES: &[Family<Host>] = &[
    ("rabbitmq_channels", |host| host.objects.channels,
        "Open channels."),
    ("rabbitmq_consumers", |host| host.objects.consumers,
        "Consumers of queues."),
    ("menzil_exchanges", |host| host.objects.exchanges,
        "Exchanges."),
    ("menzil_bindings", |host| host.objects.bindings,
        "Bindings, without those of the default exchange."),
    ("menzil_mqtt_retained_topics", |host| host.objects.retained_topics,
        "Topics with a retained message."),
    ("menzil_body_cache_bytes", |host| host.objects.content_bytes,
        "Queued messages in memory that count against body_cache_bytes."),
    ("menzil_index_memory_bytes", |host| host.objects.index_bytes,
        "Packed index pages in memory."),
    ("menzil_index_scratch_bytes", |host| host.objects.index_scratch_bytes,
        "Packed index pages in the scratch file."),
];

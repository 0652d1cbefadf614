//! Metrics of connections and channels. As in RabbitMQ, both have a `channel` label, which holds
//! the object's name in the API.
//!
//! An *aggregated* scrape has only totals, and a *per-object* scrape has a series for each object.
//! A *detailed* scrape has only the named groups of metrics that it requests. A *shard* is the
//! state of one virtual host.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_base::config::Protocol;
use menzil_core::{ChannelView, Traffic};
use menzil_node::driver::Node;
use menzil_node::driver::connection_view::ConnectionView;

use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::views;

use super::page::{Family, Labels, MetricsWriter};
use super::traffic::{DELIVERIES, PUBLISHES};
use super::vhosts::protocol_label;

struct Client {
    view: ConnectionView,
    channels: u64,
}

/// Writes the metrics. `total` has the counters for an aggregated scrape, which include closed
/// channels. Each `begin_group` call names the group by which a detailed scrape selects what
/// follows.
pub(super) fn write(
    writer: &mut MetricsWriter<'_>,
    node: &Node,
    shards: &[Arc<ShardDriver>],
    total: &Traffic,
) {
    let mut clients: HashMap<_, _> = views::connections(node)
        .filter(|view| writer.scope.includes_vhost(&view.shard.name))
        .map(|view| (view.handle.id, Client { view, channels: 0 }))
        .collect();
    let mut channels = Vec::new();
    let mut unconfirmed = Vec::new();
    for channel in shards.iter().flat_map(|shard| views::channels(shard)) {
        let Some(client) = clients.get_mut(&channel.key.connection) else {
            continue;
        };
        client.channels += 1;
        let number = channel.key.channel;
        let labels = client.labels(&client.view.channel_name(number));
        unconfirmed.push((labels.clone(), client.view.unconfirmed_count(number)));
        channels.push((labels, channel));
    }
    let labelled = |client: Client| (client.labels(&client.view.name()), client);
    let clients: Vec<_> = clients.into_values().map(labelled).collect();

    write_connections(writer, node, &clients);
    writer
        .begin_group(&["channel_metrics"])
        .write_per_object(CHANNEL_GAUGES, &channels);
    writer.write_per_object(UNCONFIRMED, &unconfirmed);
    write_channel_traffic(writer, &channels, total);
    write_totals(writer, node, &clients, &channels);
}

fn write_connections(writer: &mut MetricsWriter<'_>, node: &Node, clients: &[(Labels, Client)]) {
    writer
        .begin_group(&["connection_churn_metrics"])
        .write_scalars(CHURN, node);
    writer
        .begin_group(&["connection_coarse_metrics"])
        .write_counters(
            "rabbitmq_connection_",
            BYTES,
            clients,
            Client::bytes,
            &node.socket_bytes(),
        );
    writer
        .begin_group(&["connection_metrics"])
        .write_per_object(CHANNEL_COUNTS, clients);
}

fn write_channel_traffic(
    writer: &mut MetricsWriter<'_>,
    channels: &[(Labels, ChannelView)],
    total: &Traffic,
) {
    writer
        .begin_group(&["channel_exchange_metrics"])
        .write_counters(
            CHANNEL_PREFIX,
            PUBLISHES,
            channels,
            |channel| channel.publishes,
            &total.channel_publishes,
        );
    writer
        .begin_group(&["channel_queue_metrics"])
        .write_counters(
            CHANNEL_PREFIX,
            DELIVERIES,
            channels,
            |channel| channel.consumed,
            &total.channel_deliveries,
        );
}

fn write_totals(
    writer: &mut MetricsWriter<'_>,
    node: &Node,
    clients: &[(Labels, Client)],
    channels: &[(Labels, ChannelView)],
) {
    let connections = || clients.iter().map(|(_, client)| &client.view.handle);
    let count_in_state = |state| {
        connections()
            .filter(|connection| node.alarms.connection_state(&connection.flow) == state)
            .count()
    };
    // These metrics belong to no group, so a detailed scrape omits them.
    writer.begin_group(&[]).write_scalar(
        "rabbitmq_connections",
        clients.len(),
        "Open connections of all protocols.",
    );
    writer.write_scalar(
        "menzil_connections_blocked",
        count_in_state("blocked"),
        "Connections blocked by an alarm.",
    );
    writer.write_scalar(
        "menzil_connections_slowed",
        count_in_state("flow"),
        "Connections throttled because their queues are growing or the journal is behind.",
    );

    let amqp = &protocol_label(Protocol::Amqp);
    let mqtt = &protocol_label(Protocol::Mqtt);
    let amqp_publishers = channels
        .iter()
        .filter(|(_, channel)| channel.publishes.published > 0);
    let mqtt_publishers = connections().filter(|connection| {
        connection.protocol.is_mqtt() && connection.flow.is_publisher.load(Ordering::Relaxed)
    });
    writer
        .begin_family(
            "rabbitmq_global_publishers",
            "AMQP channels and MQTT connections that have published.",
        )
        .write_sample(amqp, amqp_publishers.count())
        .write_sample(mqtt, mqtt_publishers.count());
}

impl Client {
    /// Returns the bytes received from the client, and the bytes sent to it.
    fn bytes(&self) -> (u64, u64) {
        let connection = &self.view.handle;
        (
            connection.bytes_in.load(Ordering::Relaxed),
            connection.bytes_out.load(Ordering::Relaxed),
        )
    }

    fn labels(&self, name: &str) -> Labels {
        Labels::new("channel", name).with("vhost", self.view.shard.name.as_bytes())
    }
}

const CHANNEL_PREFIX: &str = "rabbitmq_channel_";

#[rustfmt::skip]
const CHURN: &[Family<Node>] = &[
    ("rabbitmq_connections_opened_total", |node| node.metrics.connections_opened.load(Ordering::Relaxed),
        "Connections opened after successful authentication."),
    ("rabbitmq_connections_closed_total", |node| node.metrics.connections_closed.load(Ordering::Relaxed),
        "Authenticated connections closed."),
    ("menzil_connections_ended_blocked_total", |node| node.metrics.closed_while_blocked.load(Ordering::Relaxed),
        "Connections closed while blocked; any unread messages were discarded."),
];

#[rustfmt::skip]
const BYTES: &[Family<(u64, u64)>] = &[
    ("incoming_bytes_total", |(read, _)| *read,
        "Bytes received from clients."),
    ("outgoing_bytes_total", |(_, written)| *written,
        "Bytes sent to clients."),
];

#[rustfmt::skip]
const CHANNEL_COUNTS: &[Family<Client>] = &[
    ("rabbitmq_connection_channels", |client| client.channels,
        "Open channels."),
];

#[rustfmt::skip]
const UNCONFIRMED: &[Family<u64>] = &[
    ("rabbitmq_channel_messages_unconfirmed", |count| *count,
        "Published messages whose confirms wait for the disk."),
];

#[rustfmt::skip]
const CHANNEL_GAUGES: &[Family<ChannelView>] = &[
    ("rabbitmq_channel_consumers", |channel| channel.consumers,
        "Consumers."),
    ("rabbitmq_channel_messages_unacked", |channel| channel.unsettled,
        "Messages delivered but not yet acknowledged."),
    ("rabbitmq_channel_messages_uncommitted", |channel| channel.uncommitted.map_or(0, |(messages, _)| messages),
        "Messages published in an uncommitted transaction."),
    ("rabbitmq_channel_acks_uncommitted", |channel| channel.uncommitted.map_or(0, |(_, acks)| acks),
        "Acknowledgements and rejections in an uncommitted transaction."),
    ("rabbitmq_consumer_prefetch", |channel| channel.prefetch,
        "Prefetch limit for each new consumer."),
    ("rabbitmq_channel_prefetch", |channel| channel.global_prefetch,
        "Prefetch limit for the whole channel."),
];

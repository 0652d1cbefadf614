//! The values that are sampled for each kind of object, under their names in RabbitMQ's API.
//!
//! Each value is called a *figure*, and [`ObjectMetrics`] has all figures of one object at one
//! time.

use std::sync::atomic::Ordering;

use menzil_core::{ChannelKey, ChannelView, Consumed, ExchangeView, QueueView, Shard};
use menzil_model::{ConnectionId, ExchangeId, QueueId, ShardId};
use menzil_node::driver::Node;
use menzil_node::driver::connection_view::ConnectionView;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::queue_totals::QueueTotals;

use MetricGroup::{Churn, Data, Length, Messages, Resources};

/// Identifies an object. An object that is deleted and declared again gets a new key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Key {
    Node,
    VirtualHost(ShardId),
    Queue(ShardId, QueueId),
    Exchange(ShardId, ExchangeId),
    Connection(ConnectionId),
    Channel(ChannelKey),
    /// A shovel, federation link or bridge, identified by [`menzil_links::LinkKey::stable_hash`].
    Link(u64),
}

impl Key {
    /// Returns whether the key stands for the totals of a node or a virtual host.
    pub(super) fn is_total(&self) -> bool {
        matches!(self, Self::Node | Self::VirtualHost(_))
    }
}

/// Figures that are shown together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MetricGroup {
    Length,
    Messages,
    Data,
    Churn,
    Resources,
}

/// The current figures of an object. All objects of one kind have them in the same order.
pub(crate) struct ObjectMetrics {
    pub(crate) key: Key,
    pub(crate) values: Vec<Figure>,
}

/// A figure's group, its name in the API, and its value.
type Figure = (MetricGroup, &'static str, u64);

impl ObjectMetrics {
    /// The index of a queue's `publish`, an exchange's `publish_in` and a link's `forwarded`.
    pub(crate) const MESSAGES_IN: usize = 0;
    /// The index of a queue's `messages`.
    pub(super) const QUEUE_LENGTH: usize = 1;
    /// The index of an exchange's `publish_out`.
    pub(crate) const EXCHANGE_OUT: usize = 1;
    /// The index of a queue's `deliver_get`.
    pub(crate) const QUEUE_OUT: usize = 4;
    /// The indexes of a link's lag, and of the figure that is 1 while the lag is known.
    pub(crate) const LAG: usize = 1;
    pub(crate) const LAG_KNOWN: usize = 2;

    fn new(key: Key, parts: &[&[Figure]]) -> Self {
        Self {
            key,
            values: parts.concat(),
        }
    }

    pub(crate) fn from_queue(shard: ShardId, queue: &QueueView) -> Self {
        let figures = [(Messages, "publish", queue.counters.entered)];
        let backlog = backlog_figures(queue.ready, queue.unsettled);
        let deliveries = delivery_figures(&queue.consumed);
        Self::new(
            Key::Queue(shard, queue.definition.id),
            &[&figures, &backlog, &deliveries],
        )
    }

    pub(crate) fn from_exchange(shard: ShardId, exchange: &ExchangeView) -> Self {
        let publishes = exchange.publishes;
        let figures = [
            (Messages, "publish_in", publishes.published),
            (Messages, "publish_out", publishes.copies),
        ];
        let unroutable = unroutable_figures(publishes.dropped, publishes.returned);
        Self::new(
            Key::Exchange(shard, exchange.definition.id),
            &[&figures, &unroutable],
        )
    }

    pub(crate) fn from_link(link: &menzil_links::Link) -> Self {
        let status = link.status();
        let lag = crate::links::lag(link, &status);
        let figures = [
            (Messages, "forwarded", status.forwarded),
            (Length, "lag", lag.unwrap_or(0)),
            (Length, "lag_known", lag.is_some().into()),
        ];
        Self::new(Key::Link(link.key.stable_hash()), &[&figures])
    }

    pub(crate) fn from_channel(channel: &ChannelView) -> Self {
        let publishes = channel.publishes;
        let figures = [
            (Messages, "publish", publishes.published),
            (Messages, "confirm", channel.confirms.unwrap_or(0)),
        ];
        let unroutable = unroutable_figures(publishes.dropped, publishes.returned);
        Self::new(
            Key::Channel(channel.key),
            &[&figures, &unroutable, &delivery_figures(&channel.consumed)],
        )
    }

    pub(crate) fn from_connection(ConnectionView { handle, .. }: &ConnectionView) -> Self {
        let figures = [
            (Data, "recv_oct", handle.bytes_in.load(Ordering::Relaxed)),
            (Data, "send_oct", handle.bytes_out.load(Ordering::Relaxed)),
        ];
        Self::new(Key::Connection(handle.id), &[&figures])
    }

    pub(crate) fn from_vhost(shard: &ShardDriver, lengths: &QueueTotals) -> Self {
        let counters = shard.inspect(Shard::counters);
        let figures = [
            (Messages, "publish", counters.published),
            (Messages, "confirm", counters.confirmed),
            (Messages, "disk_reads", counters.fetched),
            (Churn, "channel_created", counters.channels_opened),
            (Churn, "channel_closed", counters.channels_closed),
            (Churn, "queue_declared", counters.queues_declared),
            (Churn, "queue_created", counters.queues_created),
            (Churn, "queue_deleted", counters.queues_deleted),
            (Length, "messages_in_streams", lengths.in_streams),
        ];
        let unroutable =
            unroutable_figures(counters.unroutable_dropped, counters.unroutable_returned);
        let backlog = backlog_figures(lengths.ready, lengths.unsettled);
        let deliveries = delivery_figures(&counters.consumed());
        Self::new(
            Key::VirtualHost(shard.id),
            &[&figures, &unroutable, &backlog, &deliveries],
        )
    }

    pub(crate) fn from_node(node: &Node) -> Self {
        let open = node.connections.lock().len() as u64;
        let refused = node.connections_refused.load(Ordering::Relaxed);
        let created = node
            .connections_accepted
            .load(Ordering::Relaxed)
            .saturating_sub(refused);
        let journal = node.journal.counters();
        let resources = node.alarms.usage();
        let figures = [
            (Churn, "connection_created", created),
            (Churn, "connection_closed", created.saturating_sub(open)),
            (Resources, "sockets_used", node.connection_count() as u64),
            (Resources, "mem_used", resources.memory_used),
            (Resources, "disk_free", resources.disk_free),
            (Resources, "io_write_count", journal.batches),
            (Resources, "io_write_bytes", journal.bytes),
            (Resources, "io_sync_count", journal.syncs),
        ];
        Self::new(Key::Node, &[&figures])
    }
}

fn backlog_figures(ready: u64, unsettled: u64) -> [Figure; 3] {
    [
        (Length, "messages", ready + unsettled),
        (Length, "messages_ready", ready),
        (Length, "messages_unacknowledged", unsettled),
    ]
}

fn unroutable_figures(dropped: u64, returned: u64) -> [Figure; 2] {
    [
        (Messages, "drop_unroutable", dropped),
        (Messages, "return_unroutable", returned),
    ]
}

fn delivery_figures(consumed: &Consumed) -> [Figure; 8] {
    [
        (Messages, "deliver_get", consumed.deliver_get()),
        (Messages, "deliver", consumed.deliver),
        (Messages, "deliver_no_ack", consumed.deliver_no_ack),
        (Messages, "get", consumed.get),
        (Messages, "get_no_ack", consumed.get_no_ack),
        (Messages, "get_empty", consumed.get_empty),
        (Messages, "redeliver", consumed.redeliver),
        (Messages, "ack", consumed.ack),
    ]
}

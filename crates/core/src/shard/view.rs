//! Queues, channels and consumers as an operator sees them: copies, made some at a time.

use std::sync::Arc;

use menzil_model::fact::QueueDefinition;
use menzil_model::{ConnectionId, Name, QueueId, Table};

use super::Shard;
use crate::api::ChannelKey;
use crate::delivery::{Channel, Consumer, ConsumerId, Mode};
use crate::policy::PoliciesView;
use crate::queue::{Lag, Queue, QueueCounters, Settings};
use crate::statistics::{Consumed, Publishes};
use crate::stream::StreamSummary;
use crate::topology::VIEWED_AT_ONCE;

/// A queue that has a name: no session, and no store of an exchange.
#[derive(Clone, Debug)]
pub struct QueueView {
    /// As it was declared.
    pub definition: QueueDefinition,
    /// `classic`, `quorum` or `stream`.
    pub kind: &'static str,
    /// Of an exclusive one.
    pub owner: Option<ConnectionId>,
    /// Entries that wait.
    pub ready: u64,
    /// Bytes of their bodies.
    pub ready_bytes: u64,
    /// Entries that are out, or wait for a retry or to be dead-lettered.
    pub unsettled: u64,
    /// Bytes of their bodies.
    pub unsettled_bytes: u64,
    /// Memory that it takes, about. A message that several queues hold counts in each.
    pub memory_bytes: u64,
    /// Consumers.
    pub consumers: u64,
    /// What became of its entries.
    pub counters: QueueCounters,
    /// How they were taken.
    pub consumed: Consumed,
    /// `Some` for a stream.
    pub stream: Option<StreamSummary>,
    lag: Option<Lag>,
    settings: Arc<Settings>,
}

impl QueueView {
    /// Its limits on ready messages and on their bytes, from arguments and policies.
    pub fn length_limits(&self) -> (Option<u64>, Option<u64>) {
        (self.settings.length_max, self.settings.bytes_max)
    }

    /// Whether an argument or a policy gives its messages a time to live.
    pub fn has_message_ttl(&self) -> bool {
        self.settings.message_ttl.is_some()
    }

    /// Its dead-letter exchange, and its dead-letter routing key if it has one.
    pub fn dead_letter_route(&self) -> Option<(&Name, Option<&Name>)> {
        let route = self.settings.dead_letters.as_deref()?;
        Some((&route.exchange, route.routing_key.as_ref()))
    }

    /// The share of recent time in which no entry waited for its consumers; 0 without any.
    pub fn consumer_capacity(&self, now: u64) -> f64 {
        if self.consumers == 0 {
            return 0.0;
        }
        let lag = self.lag.map_or(0.0, |lag| lag.share_at(now));
        ((1.0 - lag) * 1000.0).round() / 1000.0
    }
}

/// An open channel.
#[derive(Clone, Debug)]
pub struct ChannelView {
    /// Which.
    pub key: ChannelKey,
    /// Publishes since `confirm.select`, if there was one.
    pub confirms: Option<u64>,
    /// Publishes and settles that wait for `tx.commit`, if it is transactional.
    pub uncommitted: Option<(u64, u64)>,
    /// Consumers.
    pub consumers: u64,
    /// Deliveries that are out.
    pub unsettled: u64,
    /// For each consumer that starts now; 0 is without limit.
    pub prefetch: u64,
    /// For all together.
    pub global_prefetch: u64,
    /// What came on it.
    pub publishes: Publishes,
    /// What went.
    pub consumed: Consumed,
}

/// A consumer of a queue.
#[derive(Clone, Debug)]
pub struct ConsumerView {
    /// Where.
    pub channel: ChannelKey,
    /// Its consumer tag.
    pub tag: Name,
    /// Of which queue.
    pub queue: Name,
    /// It acknowledges nothing.
    pub no_ack: bool,
    /// It asked to be the only one.
    pub exclusive: bool,
    /// Where the queue has a single active consumer: whether it is this one.
    pub single_active: Option<bool>,
    /// 0 is without limit.
    pub prefetch: u64,
    /// It has as much out as a prefetch or its socket allows.
    pub is_blocked: bool,
    /// How long it may leave a delivery unsettled.
    pub timeout_ms: Option<u64>,
    /// Of `basic.consume`.
    pub arguments: Table,
}

impl Shard {
    /// The queue of that name.
    pub fn view_queue(&self, name: &[u8]) -> Option<QueueView> {
        self.queues
            .get(&self.queue_id(name)?)
            .map(|queue| self.queue_view(queue))
    }

    /// Whether the queue is empty while a consumer waits. Consumers with a negative priority do not
    /// count: they are federation links.
    pub fn has_idle_consumer(&self, name: &[u8]) -> bool {
        let Some(queue) = self.queue_id(name).and_then(|id| self.queues.get(&id)) else {
            return false;
        };
        let takers = queue.line.takers().iter();
        let mut consumers = takers.filter_map(|taker| self.consumers.get(&taker.consumer));
        queue.message_count() == 0 && consumers.any(|one| one.priority >= 0 && self.can_take(one))
    }

    /// The queue with that identifier.
    pub fn view_queue_by_id(&self, id: QueueId) -> Option<QueueView> {
        self.queues
            .get(&id)
            .filter(|queue| queue.is_named())
            .map(|queue| self.queue_view(queue))
    }

    /// Those in [`VIEWED_AT_ONCE`] places from one on, in no order; `None` past the last place.
    pub fn view_queues(&self, from: usize) -> Option<Vec<QueueView>> {
        let some = self.queues.some(from, VIEWED_AT_ONCE)?;
        let mut views = Vec::with_capacity(self.queues.len().min(VIEWED_AT_ONCE));
        views.extend(
            some.filter(|queue| queue.is_named())
                .map(|queue| self.queue_view(queue)),
        );
        Some(views)
    }

    /// As [`Shard::view_queues`].
    pub fn view_channels(&self, from: usize) -> Option<Vec<ChannelView>> {
        let some = self.channels.some_with_keys(from, VIEWED_AT_ONCE)?;
        Some(
            some.map(|(key, channel)| channel_view(key, channel))
                .collect(),
        )
    }

    /// As [`Shard::view_queues`].
    pub fn view_consumers(&self, from: usize) -> Option<Vec<ConsumerView>> {
        let some = self.consumers.some_with_keys(from, VIEWED_AT_ONCE)?;
        Some(
            some.filter_map(|(id, one)| self.consumer_view(id, one))
                .collect(),
        )
    }

    /// Likewise, those of one queue.
    pub fn view_consumers_of(&self, queue: &[u8], from: usize) -> Option<Vec<ConsumerView>> {
        let line = &self.queues.get(&self.queue_id(queue)?)?.line;
        // The line turns with every delivery.
        let mut ids: Vec<_> = line.everyone().map(|taker| taker.consumer).collect();
        ids.sort_unstable();
        let some = ids.get(from..)?.iter().take(VIEWED_AT_ONCE);
        Some(
            some.filter_map(|id| self.consumer_view(*id, self.consumers.get(id)?))
                .collect(),
        )
    }

    /// How many channels a connection has open.
    pub fn channel_count(&self, connection: ConnectionId) -> usize {
        self.connections
            .get(&connection)
            .map_or(0, |one| one.channels.len())
    }

    /// The policies of this moment.
    pub fn view_policies(&self) -> PoliciesView {
        PoliciesView(self.policies.clone())
    }

    fn consumer_view(&self, id: ConsumerId, consumer: &Consumer) -> Option<ConsumerView> {
        let queue = self.queues.get(&consumer.queue)?;
        let is_first = queue
            .line
            .takers()
            .front()
            .is_some_and(|one| one.consumer == id);
        Some(ConsumerView {
            channel: consumer.channel,
            tag: consumer.tag.clone(),
            queue: queue.definition.name.clone(),
            no_ack: consumer.no_ack,
            exclusive: consumer.exclusive,
            single_active: queue.line.is_single_active().then_some(is_first),
            prefetch: consumer.prefetch,
            is_blocked: !self.can_take(consumer),
            timeout_ms: consumer.ack_timeout.as_ref().map(|watch| watch.limit()),
            arguments: consumer.arguments.clone(),
        })
    }

    fn queue_view(&self, queue: &Queue) -> QueueView {
        QueueView {
            definition: queue.definition.clone(),
            kind: queue.type_name(),
            owner: queue.owner,
            ready: queue.ready_count(),
            stream: self.stream_summary(queue),
            ready_bytes: queue.index.ready_bytes(),
            unsettled: queue.index.unsettled_count() + queue.index.delayed_count(),
            unsettled_bytes: queue.index.unsettled_bytes(),
            memory_bytes: queue.memory_bytes(),
            lag: queue.lag.as_deref().copied(),
            settings: Arc::clone(&queue.settings),
            consumers: self.consumer_count(queue),
            counters: queue.counters,
            consumed: queue.consumed(),
        }
    }
}

fn channel_view(key: ChannelKey, channel: &Channel) -> ChannelView {
    let (confirms, uncommitted) = match &channel.mode {
        Mode::Plain => (None, None),
        Mode::Confirm { last } => (Some(*last), None),
        Mode::Transaction(held) => (
            None,
            Some((held.publishes.len() as u64, held.settles.len() as u64)),
        ),
    };
    ChannelView {
        key,
        confirms,
        uncommitted,
        consumers: channel.consumers.len() as u64,
        unsettled: channel.deliveries.len() as u64,
        prefetch: channel.prefetch_next,
        global_prefetch: channel.prefetch_channel,
        publishes: channel.publishes,
        consumed: channel.consumed(),
    }
}

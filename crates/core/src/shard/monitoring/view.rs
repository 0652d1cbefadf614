//! Snapshots of queues, channels and consumers for operators, copied in batches. A batch covers a
//! range of *slots*, which are positions in the shard's table of those objects.

use std::sync::Arc;

use menzil_model::fact::QueueDefinition;
use menzil_model::{ConnectionId, Name, QueueId, Table};

use crate::api::ChannelKey;
use crate::delivery::{Channel, ChannelMode, Consumer, ConsumerId};
use crate::policy::PoliciesView;
use crate::queue::{
    AlertThresholds, ConsumerLag, DeadLetterWait, DeliveryControl, DeliveryRate, Overflow, Queue,
    QueueCounters, Settings,
};
use crate::shard::{Clients, OldestEntriesView, Queues, Shard};
use crate::statistics::{Consumed, Publishes, QueueStorage};
use crate::stream::StreamSummary;
use crate::topology::VIEW_PAGE_SLOTS;

/// A snapshot of a named queue. MQTT sessions and exchanges' internal queues have none.
#[derive(Clone, Debug)]
pub struct QueueView {
    /// The queue's declaration.
    pub definition: QueueDefinition,
    /// `classic`, `quorum` or `stream`.
    pub kind: &'static str,
    /// The connection that owns an exclusive queue.
    pub owner: Option<ConnectionId>,
    /// Entries that are ready for delivery.
    pub ready: u64,
    /// The total body size of the ready entries.
    pub ready_bytes: u64,
    /// Entries that are unacknowledged, or wait for a retry or to be dead-lettered.
    pub unsettled: u64,
    /// The total body size of the `unsettled` entries.
    pub unsettled_bytes: u64,
    /// The queue's approximate memory use. A message that several queues hold counts in each.
    pub memory_bytes: u64,
    /// Consumers.
    pub consumers: u64,
    /// The queue's cumulative counters.
    pub counters: QueueCounters,
    /// Counters of deliveries, gets and acknowledgements.
    pub consumed: Consumed,
    /// The offsets, size and lag of a stream, or `None` for any other queue.
    pub stream: Option<StreamSummary>,
    /// Whether the queue is kept from expiring and from being auto-deleted.
    pub is_on_hold: bool,
    /// Whether an operator has paused the queue's deliveries.
    pub is_paused: bool,
    /// The unacknowledged entries that wait to be dead-lettered.
    pub waiting_dead_letters: u64,
    /// Why those wait.
    #[doc(hidden)]
    pub dead_letter_wait: Option<DeadLetterWait>,
    /// The control that keeps the ready entries waiting.
    #[doc(hidden)]
    pub limited_by: Option<DeliveryControl>,
    /// Whether a ready entry may have a TTL.
    #[doc(hidden)]
    pub has_expiring_entries: bool,
    /// Measures how much of the time entries have waited for a consumer.
    lag: Option<ConsumerLag>,
    oldest_entries: OldestEntriesView,
    settings: Arc<Settings>,
}

impl QueueView {
    /// The queue's oldest entries.
    #[doc(hidden)]
    pub fn oldest_entries(&self) -> &OldestEntriesView {
        &self.oldest_entries
    }

    /// The queue's limits on ready messages and on their bytes, from arguments and policies.
    pub fn length_limits(&self) -> (Option<u64>, Option<u64>) {
        (self.settings.length_max, self.settings.bytes_max)
    }

    /// The delivery limit in force, from an argument, a policy or the default of a quorum queue.
    #[doc(hidden)]
    pub fn delivery_limit(&self) -> Option<u64> {
        self.settings.delivery_limit
    }

    /// The `delivery-rate` in force.
    #[doc(hidden)]
    pub fn delivery_rate(&self) -> Option<DeliveryRate> {
        self.settings.delivery_rate
    }

    /// The `max-unacked` limit in force.
    #[doc(hidden)]
    pub fn unacked_max(&self) -> Option<u64> {
        self.settings.unacked_max
    }

    /// The alert thresholds in force.
    #[doc(hidden)]
    pub fn alert_thresholds(&self) -> Option<&AlertThresholds> {
        self.settings.alert_thresholds.as_deref()
    }

    /// Whether the queue has a length limit at which it removes its oldest messages.
    #[doc(hidden)]
    pub fn drops_head(&self) -> bool {
        self.settings.overflow == Overflow::DropHead && self.length_limits() != (None, None)
    }

    /// Whether an argument or a policy sets a message TTL.
    pub fn has_message_ttl(&self) -> bool {
        self.settings.message_ttl.is_some()
    }

    /// The queue's dead-letter exchange, and its dead-letter routing key if it has one.
    pub fn dead_letter_route(&self) -> Option<(&Name, Option<&Name>)> {
        let route = self.settings.dead_letters.as_deref()?;
        Some((&route.exchange, route.routing_key.as_ref()))
    }

    /// The fraction of recent time in which no entry waited for a consumer; 0 without consumers.
    pub fn consumer_capacity(&self, now: u64) -> f64 {
        if self.consumers == 0 {
            return 0.0;
        }
        let waiting_fraction = self
            .lag
            .map_or(0.0, |lag| lag.waiting_time_fraction_at(now));
        // The result is rounded to three decimal places.
        ((1.0 - waiting_fraction) * 1000.0).round() / 1000.0
    }
}

/// An open channel.
#[derive(Clone, Debug)]
pub struct ChannelView {
    /// The connection and channel number.
    pub key: ChannelKey,
    /// The number of publishes since `confirm.select`; `None` outside confirm mode.
    pub confirms: Option<u64>,
    /// The numbers of publishes and of acknowledgements or rejections that wait for `tx.commit`;
    /// `None` unless the channel is transactional.
    pub uncommitted: Option<(u64, u64)>,
    /// Consumers.
    pub consumers: u64,
    /// The number of unacknowledged deliveries.
    pub unsettled: u64,
    /// The prefetch limit for each new consumer; 0 means unlimited.
    pub prefetch: u64,
    /// The prefetch limit that the channel's consumers share.
    pub global_prefetch: u64,
    /// The channel's publish counters.
    pub publishes: Publishes,
    /// The channel's delivery counters.
    pub consumed: Consumed,
}

/// A consumer of a queue.
#[derive(Clone, Debug)]
pub struct ConsumerView {
    /// The consumer's channel.
    pub channel: ChannelKey,
    /// The consumer tag.
    pub tag: Name,
    /// The queue's name.
    pub queue: Name,
    /// Whether the consumer uses automatic acknowledgement.
    pub no_ack: bool,
    /// Whether the consumer is exclusive.
    pub exclusive: bool,
    /// Whether this consumer is the active one; `None` unless the queue has a single active
    /// consumer.
    pub single_active: Option<bool>,
    /// The prefetch limit; 0 means unlimited.
    pub prefetch: u64,
    /// Whether a prefetch limit or a full socket prevents further deliveries.
    pub is_blocked: bool,
    /// The acknowledgement timeout.
    pub timeout_ms: Option<u64>,
    /// The arguments of `basic.consume`.
    pub arguments: Table,
}

impl Shard {
    /// Returns a snapshot of the named queue.
    pub fn view_queue(&self, name: &[u8]) -> Option<QueueView> {
        self.queues
            .by_id
            .get(&self.queue_id(name)?)
            .map(|queue| queue_view(self, queue))
    }

    /// Whether an argument or a policy gives the named queue a delivery limit.
    #[doc(hidden)]
    pub fn has_explicit_delivery_limit(&self, name: &[u8]) -> bool {
        let queue = self
            .queue_id(name)
            .and_then(|id| self.queues.by_id.get(&id));
        queue.is_some_and(|queue| queue.settings.has_explicit_delivery_limit)
    }

    /// Counts the persistent messages of a queue, and those in memory. `may_be_paged` says whether
    /// the node has paged out any message. Returns `None` for a stream.
    #[doc(hidden)]
    pub fn view_queue_storage(&self, name: &[u8], may_be_paged: bool) -> Option<QueueStorage> {
        let queue = self.queues.by_id.get(&self.queue_id(name)?)?;
        if queue.role.stream().is_some() {
            return None;
        }
        Some(queue.index.storage_stats(may_be_paged))
    }

    /// Whether the queue is empty while a consumer waits. Consumers with a negative priority do not
    /// count: they are federation links.
    pub fn has_idle_consumer(&self, name: &[u8]) -> bool {
        let Some(queue) = self
            .queue_id(name)
            .and_then(|id| self.queues.by_id.get(&id))
        else {
            return false;
        };
        let mut consumers = queue
            .consumers
            .eligible_consumers()
            .iter()
            .filter_map(|recipient| self.clients.consumers.get(&recipient.consumer));
        queue.message_count() == 0
            && !queue.is_paused()
            && consumers.any(|consumer| {
                consumer.priority >= 0 && self.clients.can_accept_delivery(consumer)
            })
    }

    /// Returns a snapshot of the queue with that identifier.
    pub fn view_queue_by_id(&self, id: QueueId) -> Option<QueueView> {
        self.queues
            .by_id
            .get(&id)
            .filter(|queue| queue.role.is_visible_to_clients())
            .map(|queue| queue_view(self, queue))
    }

    /// Returns the queues in [`VIEW_PAGE_SLOTS`] slots starting at `from`, in no particular order.
    /// Returns `None` past the last slot.
    pub fn view_queues(&self, from: usize) -> Option<Vec<QueueView>> {
        let page = self.queues.by_id.values_in_slots(from, VIEW_PAGE_SLOTS)?;
        let mut views = Vec::with_capacity(self.queues.by_id.len().min(VIEW_PAGE_SLOTS));
        views.extend(
            page.filter(|queue| queue.role.is_visible_to_clients())
                .map(|queue| queue_view(self, queue)),
        );
        Some(views)
    }

    /// Returns a number that changes with any queue of the batch that begins at `from`, or `None` past
    /// the last slot. It does not cover holds, a stream's readers, or whether a consumer has room.
    #[doc(hidden)]
    pub fn queue_revision(&self, from: usize) -> Option<u64> {
        self.queues.by_id.revision_of_slots(from, VIEW_PAGE_SLOTS)
    }

    /// Returns a number that changes whenever a queue that has a view is created or deleted.
    #[doc(hidden)]
    pub fn queue_names_revision(&self) -> u64 {
        self.queues.by_id.names_revision()
    }

    /// Returns a batch of channels, paginated like [`Shard::view_queues`].
    pub fn view_channels(&self, from: usize) -> Option<Vec<ChannelView>> {
        let page = self
            .clients
            .channels
            .entries_in_slots(from, VIEW_PAGE_SLOTS)?;
        let views = page.map(|(key, channel)| channel_view(key, channel));
        Some(views.collect())
    }

    /// Returns a batch of consumers, paginated like [`Shard::view_queues`].
    pub fn view_consumers(&self, from: usize) -> Option<Vec<ConsumerView>> {
        let page = self
            .clients
            .consumers
            .entries_in_slots(from, VIEW_PAGE_SLOTS)?;
        let views = page
            .filter_map(|(id, consumer)| self.clients.consumer_view(&self.queues, id, consumer));
        Some(views.collect())
    }

    /// Returns a batch of one queue's consumers, starting at position `from`.
    pub fn view_consumers_of(&self, queue: &[u8], from: usize) -> Option<Vec<ConsumerView>> {
        let consumers = &self.queues.by_id.get(&self.queue_id(queue)?)?.consumers;
        // Sort by id, because the round-robin order changes with every delivery.
        let mut ids: Vec<_> = consumers
            .iter_all()
            .map(|recipient| recipient.consumer)
            .collect();
        ids.sort_unstable();
        let page = ids.get(from..)?.iter().take(VIEW_PAGE_SLOTS);
        let views = page.filter_map(|id| {
            self.clients
                .consumer_view(&self.queues, *id, self.clients.consumers.get(id)?)
        });
        Some(views.collect())
    }

    /// How many channels a connection has open.
    pub fn channel_count(&self, connection: ConnectionId) -> usize {
        self.clients
            .connections
            .get(&connection)
            .map_or(0, |connection| connection.channels.len())
    }

    /// Returns a snapshot of the policies.
    pub fn view_policies(&self) -> PoliciesView {
        PoliciesView(self.policies.clone())
    }
}

impl Clients {
    fn consumer_view(
        &self,
        queues: &Queues,
        id: ConsumerId,
        consumer: &Consumer,
    ) -> Option<ConsumerView> {
        let queue = queues.by_id.get(&consumer.queue)?;
        let is_active = queue
            .consumers
            .eligible_consumers()
            .front()
            .is_some_and(|recipient| recipient.consumer == id);
        Some(ConsumerView {
            channel: consumer.channel,
            tag: consumer.tag.clone(),
            queue: queue.definition.name.clone(),
            no_ack: consumer.no_ack,
            exclusive: consumer.exclusive,
            single_active: queue
                .consumers
                .is_single_active_consumer()
                .then_some(is_active),
            prefetch: consumer.prefetch,
            is_blocked: !self.can_accept_delivery(consumer),
            timeout_ms: consumer
                .ack_timeout
                .as_ref()
                .map(|timeout| timeout.timeout_ms()),
            arguments: consumer.arguments.clone(),
        })
    }
}

fn channel_view(key: ChannelKey, channel: &Channel) -> ChannelView {
    let (confirms, uncommitted) = match &channel.mode {
        ChannelMode::Plain => (None, None),
        ChannelMode::Confirm { last } => (Some(*last), None),
        ChannelMode::Transaction(transaction) => (
            None,
            Some((
                transaction.publishes.len() as u64,
                transaction.settlements.len() as u64,
            )),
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
        consumed: channel.delivery_counts(),
    }
}

fn queue_view(shard: &Shard, queue: &Queue) -> QueueView {
    QueueView {
        definition: queue.definition.clone(),
        kind: queue.type_name(),
        owner: queue.owner,
        ready: queue.ready_count(),
        stream: shard.streams.stream_summary(&shard.settings, queue),
        ready_bytes: queue.index.ready_bytes(),
        unsettled: queue.index.unsettled_count() + queue.index.delayed_count(),
        unsettled_bytes: queue.index.unsettled_bytes(),
        memory_bytes: queue.memory_bytes(),
        lag: queue.lag.as_deref().copied(),
        oldest_entries: OldestEntriesView::from_queue(queue),
        settings: Arc::clone(&queue.settings),
        is_on_hold: shard.lockout.prevents_deletion(queue),
        is_paused: queue.is_paused(),
        waiting_dead_letters: queue.pending_dead_letter_count(),
        dead_letter_wait: queue.dead_letter_wait(),
        limited_by: queue.limiting_control(|| {
            shard
                .clients
                .consumer_lookup()
                .find_available_consumer(queue)
                .is_some()
        }),
        has_expiring_entries: queue.next_expiry().is_some(),
        consumers: shard.streams.consumer_count(queue),
        counters: queue.counters,
        consumed: queue.delivery_and_ack_counts(),
    }
}

//! Read-only inspection of a queue's messages.
//!
//! An *entry* is a message's place in a queue, and is ready, unacknowledged or waiting for a retry.
//! To keep the shard's lock short, the shard only copies encoded entries. The caller decodes them
//! and reads their messages after it has unlocked the shard, so a message may be gone by then.

use std::sync::Arc;

use menzil_model::fact::{Destination, ExchangeKind, Ranges};
use menzil_model::{Message, Name, Properties, QueueId, Sequence};

use crate::api::{ChannelKey, FetchRequest};
use crate::mqtt::DeliveryFlags;
use crate::queue::{
    Arrival, ArrivalTimes, DeliveryOrder, EntriesSnapshot, EntryState, LoadedItem, Queue, QueueItem,
};
use crate::shard::deliver::requeue::{properties_with_delivery_count, with_annotations};
use crate::shard::{Receipt, Shard};
use crate::topology::{RoutingKeys, Targets, VIEW_PAGE_SLOTS};

/// The maximum number of deliveries searched in one call, while the shard is locked.
const DELIVERIES_PER_SCAN: usize = 100_000;

/// The maximum number of a dead-letter exchange's bindings searched for target queues.
const BINDINGS_MAX: usize = 1000;

/// A copy of consecutive entries of a queue, still in their compact encoding.
#[derive(Debug)]
pub struct QueueSlice {
    snapshot: EntriesSnapshot,
    arrivals: ArrivalTimes,
    order: DeliveryOrder,
}

/// A copy of an entry.
#[derive(Clone, Debug)]
pub struct PeekedEntry {
    loaded: LoadedItem,
    /// The queue's record of arrival times.
    arrivals: ArrivalTimes,
    /// The queue's delivery order, which determines how a sequence is decoded.
    order: DeliveryOrder,
    /// When the entry's retry delay ends, in milliseconds since 1970.
    pub retry_at: Option<u64>,
    /// The number of later entries in the same state. The number is exact for ready entries. In
    /// other states it is only guaranteed to be at least 1 if there are any.
    pub behind: u64,
}

/// The channel that holds an unacknowledged entry.
#[derive(Clone, Debug)]
pub struct Holder {
    /// The entry's sequence.
    pub sequence: Sequence,
    /// The channel on which the entry was delivered.
    pub channel: ChannelKey,
    /// The consumer tag; `None` after `basic.get`.
    pub consumer_tag: Option<Name>,
}

/// A queue's first entry and dead-letter settings, used to find queues with dead letters.
#[derive(Clone, Debug)]
pub struct QueueHead {
    /// The queue.
    pub id: QueueId,
    /// The queue's name.
    pub name: Name,
    /// The number of ready messages.
    pub ready: u64,
    /// The number of consumers.
    pub consumers: u64,
    /// The queue's dead-letter exchange and routing key.
    pub dead_letter_route: Option<(Name, Option<Name>)>,
    /// The next entry to be delivered.
    pub head: Option<Box<PeekedEntry>>,
}

impl QueueSlice {
    /// Decodes the entries, in order. This may read from disk, so the shard must not be locked.
    pub fn open(self) -> Vec<PeekedEntry> {
        let (entries, remaining) = self.snapshot.into_entries();
        let peeked = (1..)
            .zip(entries)
            .map(|(number, (loaded, retry_at))| PeekedEntry {
                loaded,
                order: self.order,
                arrivals: self.arrivals.clone(),
                retry_at,
                behind: remaining.saturating_sub(number),
            });
        peeked.collect()
    }
}

impl PeekedEntry {
    /// Builds an entry for a message that is on disk but in no queue, such as a retained message.
    pub(crate) fn from_stored_item(item: QueueItem) -> Self {
        Self {
            loaded: LoadedItem::new(item, None),
            order: DeliveryOrder::Fifo,
            arrivals: ArrivalTimes::default(),
            retry_at: None,
            behind: 0,
        }
    }

    /// The entry's position in the queue, which never changes.
    pub fn sequence(&self) -> Sequence {
        self.loaded.sequence()
    }

    /// The entry's number in order of arrival; see [`Shard::next_arrival`].
    pub fn arrival(&self) -> u64 {
        self.order.arrival_counter_of(self.sequence())
    }

    /// When the entry arrived in its queue.
    #[doc(hidden)]
    pub fn arrival_time(&self) -> Option<Arrival> {
        self.arrivals.lookup(self.arrival())
    }

    /// Whether this entry may have overtaken messages that arrived earlier, because of its
    /// priority.
    pub fn has_priority(&self) -> bool {
        self.order.may_precede_older_entries(self.sequence())
    }

    /// Whether the entry survives a restart.
    pub fn is_durable(&self) -> bool {
        self.loaded.item.durable
    }

    /// The delivery QoS, if the entry is in the queue of an MQTT session.
    pub fn qos(&self) -> Option<u8> {
        matches!(self.order, DeliveryOrder::Session)
            .then(|| DeliveryFlags::from_sequence(self.sequence()).qos)
    }

    /// The `redelivered` flag of the entry's next delivery, or of its unacknowledged one.
    pub fn is_redelivered(&self) -> bool {
        self.loaded.item.redelivered
    }

    /// Whether the entry's TTL has passed.
    pub fn has_expired(&self, now: u64) -> bool {
        self.loaded.item.has_expired(now)
    }

    /// Returns when the message arrived and which kind of ingest rule matched it. This is valid
    /// only in a queue of messages for a database, which stores these values in `expires_at`.
    pub fn receipt(&self) -> Receipt {
        Receipt::decode(self.loaded.item.expires_at.unwrap_or_default())
    }

    /// Whether a JSON array in the body is to be stored as one document for each element. This is
    /// valid only in a queue of messages for a database.
    #[doc(hidden)]
    pub fn is_split(&self) -> bool {
        Receipt::is_split(self.loaded.item.expires_at.unwrap_or_default())
    }

    /// The size of the message body.
    pub fn body_bytes(&self) -> u64 {
        self.loaded.item.extent.body_bytes
    }

    /// The size of the whole message.
    pub fn total_bytes(&self) -> u64 {
        self.loaded.item.extent.total_bytes
    }

    /// The message, if it was in memory.
    pub fn content(&self) -> Option<&Arc<Message>> {
        self.loaded.content.as_ref()
    }

    /// The message's location on disk, or `None` if it is only in memory.
    pub fn stored(&self) -> Option<FetchRequest> {
        let item = &self.loaded.item;
        item.is_on_disk().then(|| item.disk_read_request())
    }

    /// The message's properties with the delivery count headers that a consumer would get, if any.
    pub fn counted_properties(&self, message: &Message) -> Option<Vec<u8>> {
        properties_with_delivery_count(&self.loaded.item, message)
    }
}

impl Shard {
    /// Copies up to `count` entries starting at `first`. Returns `None` for a missing queue or a
    /// stream.
    pub fn peek(
        &self,
        queue: QueueId,
        state: EntryState,
        first: Sequence,
        count: usize,
    ) -> Option<QueueSlice> {
        let queue = self
            .queues
            .by_id
            .get(&queue)
            .filter(|queue| !queue.role.is_stream())?;
        Some(QueueSlice {
            snapshot: queue.index.snapshot_entries(state, first, count),
            arrivals: queue.arrivals.clone(),
            order: queue.order,
        })
    }

    /// Returns an entry's message with the annotations that consumers have added, if there are any.
    #[doc(hidden)]
    pub fn annotated_message(
        &self,
        queue: QueueId,
        sequence: Sequence,
        message: &Message,
    ) -> Option<Message> {
        with_annotations(self.queues.by_id.get(&queue)?, sequence, message)
    }

    /// Returns the arrival number ([`PeekedEntry::arrival`]) of the queue's next new message.
    pub fn next_arrival(&self, queue: QueueId) -> Option<u64> {
        Some(self.queues.by_id.get(&queue)?.next_sequence)
    }

    /// Returns ascending ranges that cover every ready entry of a queue, and no entry in another
    /// state.
    #[doc(hidden)]
    pub fn ready_ranges(&self, queue: QueueId) -> Option<Ranges> {
        Some(self.queues.by_id.get(&queue)?.index.ready_sequence_ranges())
    }

    /// Finds the channels that hold the unacknowledged entries `sequences`, which must be
    /// ascending.
    ///
    /// One call searches a limited part of the channel table, starting at slot `from`. It returns
    /// the holders that it found and the slot at which to continue, or `None` if `from` is past the
    /// last slot.
    pub fn holders(
        &self,
        queue: QueueId,
        sequences: &[Sequence],
        from: usize,
    ) -> Option<(Vec<Holder>, usize)> {
        let mut holders = Vec::new();
        let mut next_slot = from;
        let mut scanned_deliveries = 0;
        while next_slot < from + VIEW_PAGE_SLOTS
            && scanned_deliveries < DELIVERIES_PER_SCAN
            && let Some(slot) = self.clients.channels.entries_in_slots(next_slot, 1)
        {
            // A slot holds one channel, or none if it is vacant.
            for (key, channel) in slot {
                scanned_deliveries += channel.deliveries.len();
                let deliveries = channel.deliveries.iter().take(DELIVERIES_PER_SCAN);
                for delivery in deliveries {
                    let is_requested = delivery.queue == queue
                        && sequences.binary_search(&delivery.sequence).is_ok();
                    if !is_requested {
                        continue;
                    }
                    let consumer = delivery
                        .consumer
                        .and_then(|recipient| self.clients.consumers.get(&recipient.consumer));
                    holders.push(Holder {
                        sequence: delivery.sequence,
                        channel: key,
                        consumer_tag: consumer.map(|consumer| consumer.tag.clone()),
                    });
                }
            }
            next_slot += 1;
        }
        (next_slot > from).then_some((holders, next_slot))
    }

    /// Returns the first message of each queue in a batch, paginated like [`Shard::view_queues`].
    pub fn view_heads(&self, from: usize) -> Option<Vec<QueueHead>> {
        let queues = self.queues.by_id.values_in_slots(from, VIEW_PAGE_SLOTS)?;
        let heads = queues
            .filter(|queue| queue.role.is_visible_to_clients() && !queue.role.is_stream())
            .map(describe_head);
        Some(heads.collect())
    }

    /// The queues that a dead-letter exchange and routing key lead to. If the route depends on the
    /// message, the result lists the queues that are bound to the exchange.
    pub fn dead_letter_targets(
        &self,
        exchange: &Name,
        routing_key: Option<&Name>,
        scratch: &mut Targets,
    ) -> Vec<QueueId> {
        let Some(exchange) = self.topology.exchange(exchange.as_bytes()) else {
            return Vec::new();
        };
        let routes_by_key = matches!(exchange.kind, ExchangeKind::Direct | ExchangeKind::Topic);
        if let Some(key) = routing_key
            && routes_by_key
        {
            let keys = RoutingKeys::one(key.as_bytes());
            // The matching queues are left in `scratch`.
            let _routed = self
                .topology
                .route(exchange.id, &keys, &Properties::default(), scratch);
            return scratch.queues().to_vec();
        }

        let bindings = self.topology.ranked_bindings_from(exchange.id);
        bindings
            .take(BINDINGS_MAX)
            .filter_map(|(_, binding)| {
                let Destination::Queue(id) = binding.destination else {
                    return None;
                };
                Some(id)
            })
            .collect()
    }
}

fn describe_head(queue: &Queue) -> QueueHead {
    let ready = queue.index.ready_count();
    let dead_letters = &queue.settings.dead_letters;
    let head = queue.index.peek_first().map(|loaded| PeekedEntry {
        loaded,
        arrivals: queue.arrivals.clone(),
        order: queue.order,
        retry_at: None,
        behind: ready.saturating_sub(1),
    });
    QueueHead {
        id: queue.definition.id,
        name: queue.definition.name.clone(),
        ready,
        consumers: queue.consumers.count() as u64,
        dead_letter_route: dead_letters
            .as_deref()
            .map(|route| (route.exchange.clone(), route.routing_key.clone())),
        head: head.map(Box::new),
    }
}

//! Delivery of ready entries to consumers.

use std::sync::Arc;

use menzil_model::{ConnectionId, Fact, Message, QueueId, Sequence};

use super::returns::delivered_properties;
use super::watch::Watch;
use super::{Connection, Shard};
use crate::api::forwarding::SYNC_PERIOD;
use crate::api::{Carried, ChannelKey, Context, Delivering, credit_bytes};
use crate::delivery::{Channel, Consumer, ConsumerId, Delivery, Taker};
use crate::memory::{Place, Slots};
use crate::queue::{Body, Group, Item, Queue, Settled};
use crate::statistics::Counters;

/// The consumers, channels and connections needed to choose the recipient of a delivery.
pub(super) struct Takers<'a, 'b> {
    pub(super) consumers: &'a Slots<ConsumerId, Consumer>,
    pub(super) connections: &'b Slots<ConnectionId, Connection>,
    pub(super) channels: &'b Slots<ChannelKey, Channel>,
}

impl<'a> Takers<'a, '_> {
    /// Returns the queue's first consumer with capacity, and its position in the round-robin order.
    #[inline]
    pub(super) fn find(&self, queue: &Queue) -> Option<(usize, Taker, &'a Consumer)> {
        let mut at = 0;
        loop {
            let taker = *queue.line.takers().get(at)?;
            if let Some(consumer) = self.consumers.at(taker.place, taker.consumer)
                && self.can_take(consumer)
            {
                return Some((at, taker, consumer));
            }
            at += 1;
        }
    }

    /// Whether the consumer's prefetch, its channel's prefetch and its connection's credit allow
    /// another delivery.
    #[inline]
    pub(super) fn can_take(&self, consumer: &Consumer) -> bool {
        let (key, connection) = (consumer.channel, consumer.connection_place);
        let connection = self.connections.at(connection, key.connection);
        let channel = self.channels.at(consumer.channel_place, key);
        consumer.has_room()
            && connection.is_some_and(|connection| connection.credit > 0)
            && channel.is_some_and(Channel::has_room)
    }
}

/// The reason why a queue stopped delivering.
enum Halt {
    /// No message is available in memory, or no consumer has capacity.
    End,
    /// The queue uses message groups, which have their own dispatch.
    Grouped,
    /// The head entry has expired.
    Expired,
    /// The delivery mark must first be advanced past this sequence.
    Mark(Sequence),
    /// The next messages must be read from disk. `waits` is true if the head is among them.
    Ask { waits: bool },
}

impl Queue {
    /// Returns the reason why the head entry cannot be delivered immediately, if any.
    #[inline]
    fn halt(&self, now: u64) -> Option<Halt> {
        let Some((head, body)) = self.index.next() else {
            return Some(Halt::End);
        };
        if head.has_expired(now) {
            return Some(Halt::Expired);
        }
        match body {
            Body::Here if self.index.runs_low() => Some(Halt::Ask { waits: false }),
            Body::Here => (head.durable && self.mark.due(head.sequence).is_some())
                .then_some(Halt::Mark(head.sequence)),
            Body::Away => Some(Halt::Ask { waits: true }),
            Body::Asked => Some(Halt::End),
        }
    }
}

/// A consumer with its connection and channel, borrowed for a run of deliveries.
struct Receiver<'a> {
    taker: Taker,
    consumer: &'a mut Consumer,
    connection: &'a mut Connection,
    channel: &'a mut Channel,
}

/// The shard state that deliveries update.
struct Outcome<'a> {
    counters: &'a mut Counters,
    unarmed: &'a mut Vec<ConsumerId>,
    watch: &'a mut Watch,
    settled: Settled<'a>,
}

impl<'a> Receiver<'a> {
    /// Looks up the consumer and marks it as the most recently served on its connection.
    #[inline]
    fn find(
        taker: Taker,
        consumers: &'a mut Slots<ConsumerId, Consumer>,
        connections: &'a mut Slots<ConnectionId, Connection>,
        channels: &'a mut Slots<ChannelKey, Channel>,
    ) -> Option<Self> {
        let consumer = consumers.at_mut(taker.place, taker.consumer)?;
        let key = consumer.channel;
        let connection = connections.at_mut(consumer.connection_place, key.connection)?;
        connection.turns += 1;
        consumer.last_turn = connection.turns;
        Some(Self {
            taker,
            connection,
            channel: channels.at_mut(consumer.channel_place, key)?,
            consumer,
        })
    }

    /// Whether the consumer has capacity; the same check as [`Takers::can_take`].
    #[inline]
    fn can_take(&self) -> bool {
        self.consumer.has_room() && self.connection.credit > 0 && self.channel.has_room()
    }

    /// Delivers the head entry, whose message must be in memory.
    #[inline]
    fn deliver(
        &mut self,
        cx: &mut Context<'_>,
        (queue, place): (&mut Queue, Place),
        outcome: &mut Outcome<'_>,
    ) {
        if let Some(taken) = queue.index.take_head() {
            self.hand(cx, (queue, place), outcome, taken);
        }
    }

    /// Sends an entry that was taken from the queue to the consumer.
    #[inline]
    fn hand(
        &mut self,
        cx: &mut Context<'_>,
        (queue, place): (&mut Queue, Place),
        outcome: &mut Outcome<'_>,
        (item, content): (Item, Option<Arc<Message>>),
    ) {
        queue.went_out(&item, outcome.counters);
        let mut after = queue.delivered(&item);
        let tag = self.channel.next_tag();
        let held = || queue.index.content_out(item.sequence);
        if let Some(message) = content.as_ref().or_else(held) {
            self.connection.spend(credit_bytes(message));
            if outcome.watch.is_tracing {
                let (to, from) = (self.consumer.channel, &queue.definition.name);
                outcome
                    .watch
                    .trace_delivery(to, from, message, item.redelivered);
            }
            let properties = delivered_properties(queue, &item, message);
            let id;
            let consumer_tag = match &self.consumer.ids {
                None => &self.consumer.tag,
                Some(ids) => {
                    // Wait for the commit, so that a crash cannot give this identifier to another
                    // message.
                    if item.is_journaled() {
                        after = after.max(item.origin.index);
                    }
                    if tag.0 % SYNC_PERIOD == 1 {
                        after = after.max(outcome.settled.settle_batch.written);
                    }
                    id = ids.tag_of(&item, message);
                    &id
                }
            };
            cx.effects.deliver(&Delivering {
                to: self.consumer.channel,
                after,
                consumer_tag,
                delivery_tag: tag,
                redelivered: item.redelivered,
                properties: properties.as_deref(),
                content: Carried::Stored(message),
            });
        }
        outcome.settled.pool.keep(content);
        self.channel.manners.redelivered += u64::from(item.redelivered);
        if self.consumer.no_ack {
            queue.manners.no_ack += 1;
            self.channel.manners.no_ack += 1;
            outcome.counters.manners.no_ack += 1;
            if queue.acknowledge_unasked(item.sequence, &mut outcome.settled) {
                outcome.counters.acknowledged += 1;
            }
            return;
        }
        if self.consumer.went_out(tag, cx.now) {
            outcome.unarmed.push(self.taker.consumer);
        }
        self.channel.consumed_unsettled += 1;
        self.channel.deliveries.insert(Delivery {
            tag,
            queue: queue.definition.id,
            queue_place: place,
            sequence: item.sequence,
            consumer: Some(self.taker),
        });
    }
}

impl Shard {
    /// Whether the consumer has capacity for another delivery.
    pub(super) fn can_take(&self, consumer: &Consumer) -> bool {
        self.takers().can_take(consumer)
    }

    pub(super) fn takers(&self) -> Takers<'_, '_> {
        Takers {
            consumers: &self.consumers,
            connections: &self.connections,
            channels: &self.channels,
        }
    }

    /// Delivers until the queue is empty, no consumer has capacity, or the head is not in memory.
    pub(super) fn pump(&mut self, cx: &mut Context<'_>, id: QueueId, place: Place) {
        if self.over.has(id) {
            return;
        }
        loop {
            match self.hand_out(cx, id, place) {
                Halt::End => return,
                Halt::Grouped => return self.pump_grouped(cx, id, place),
                Halt::Expired => {
                    if !self.expire_now(cx, id) {
                        return;
                    }
                }
                Halt::Mark(sequence) => self.reserve_delivering(cx, id, sequence),
                Halt::Ask { waits } => {
                    self.ask(cx, id);
                    if waits {
                        return self.reserve_for_head(id, place);
                    }
                }
            }
        }
    }

    /// Reserves capacity for the next consumer while the head's message is read from disk.
    fn reserve_for_head(&mut self, id: QueueId, place: Place) {
        if let Some(queue) = self.queues.at(place, id)
            && let Some((head, Body::Asked)) = queue.index.next()
            && let Some((_, taker, _)) = self.takers().find(queue)
        {
            self.reserve_for_consumer(taker, head.extent.total_bytes);
        }
    }

    /// Delivers entries and returns the reason for stopping. For consecutive deliveries to a
    /// queue's only consumer, the consumer, channel and connection are looked up once.
    fn hand_out(&mut self, cx: &mut Context<'_>, id: QueueId, place: Place) -> Halt {
        let Some(queue) = self
            .queues
            .at_mut(place, id)
            .filter(|one| one.stream.is_none())
        else {
            return Halt::End;
        };
        if queue.line.is_special() {
            let consumers = &self.consumers;
            queue.line.elect(|taker| {
                let consumer = consumers.at(taker.place, taker.consumer);
                consumer.is_some_and(|consumer| consumer.unsettled > 0)
            });
            if queue.groups.is_some() {
                return Halt::Grouped;
            }
        }
        while !queue.line.takers().is_empty() {
            let halt = queue.halt(cx.now);
            if let Some(Halt::End | Halt::Expired) = halt {
                return halt.unwrap_or(Halt::End);
            }
            let takers = Takers {
                consumers: &self.consumers,
                connections: &self.connections,
                channels: &self.channels,
            };
            let Some((at, taker, _)) = takers.find(queue) else {
                return Halt::End;
            };
            if let Some(halt) = halt {
                // This consumer stays first in the round-robin order.
                queue.line.is_next(at);
                return halt;
            }
            queue.line.has_turn(at);
            let is_alone = queue.line.takers().len() == 1;
            let Some(mut receiver) = Receiver::find(
                taker,
                &mut self.consumers,
                &mut self.connections,
                &mut self.channels,
            ) else {
                return Halt::End;
            };
            let mut outcome = Outcome {
                counters: &mut self.counters,
                unarmed: &mut self.unarmed,
                watch: &mut self.watch,
                settled: Settled {
                    releases: &mut self.releases,
                    pool: &mut self.pool,
                    settle_batch: &mut self.settle_batch,
                },
            };
            loop {
                receiver.deliver(cx, (queue, place), &mut outcome);
                if !is_alone || !receiver.can_take() {
                    break;
                }
                if let Some(halt) = queue.halt(cx.now) {
                    return halt;
                }
            }
        }
        Halt::End
    }

    /// Delivers an in-memory entry of a message group to a consumer. Returns false on failure.
    pub(super) fn give(
        &mut self,
        cx: &mut Context<'_>,
        (id, place): (QueueId, Place),
        (sequence, group): (Sequence, Group),
        taker: Taker,
    ) -> bool {
        let Some(mut receiver) = Receiver::find(
            taker,
            &mut self.consumers,
            &mut self.connections,
            &mut self.channels,
        ) else {
            return false;
        };
        let Some(queue) = self.queues.at_mut(place, id) else {
            return false;
        };
        let Some(taken) = queue.index.take_out(sequence) else {
            return false;
        };
        if let Some(groups) = &mut queue.groups {
            let holder = (!receiver.consumer.no_ack).then_some(taker.consumer);
            groups.went_out(sequence, group, holder);
        }
        let mut outcome = Outcome {
            counters: &mut self.counters,
            unarmed: &mut self.unarmed,
            watch: &mut self.watch,
            settled: Settled {
                releases: &mut self.releases,
                pool: &mut self.pool,
                settle_batch: &mut self.settle_batch,
            },
        };
        receiver.hand(cx, (queue, place), &mut outcome, taken);
        true
    }

    /// Registers a delivery as unacknowledged by its consumer.
    pub(super) fn note_out(&mut self, now: u64, taker: Taker, delivery: Delivery) {
        let Some(consumer) = self.consumers.at_mut(taker.place, taker.consumer) else {
            return;
        };
        let is_unarmed = consumer.went_out(delivery.tag, now);
        let (place, key) = (consumer.channel_place, consumer.channel);
        if is_unarmed {
            self.unarmed.push(taker.consumer);
            self.touch_at(delivery.queue, delivery.queue_place);
        }
        if let Some(channel) = self.channels.at_mut(place, key) {
            channel.consumed_unsettled += 1;
            channel.deliveries.insert(delivery);
        }
    }

    /// Charges a message against the connection's credit.
    pub(super) fn take_credit(&mut self, connection: ConnectionId, message: &Message) {
        if let Some(connection) = self.connections.get_mut(&connection) {
            connection.spend(credit_bytes(message));
        }
    }

    /// Takes the entry `which`, or else the head, from the queue, after advancing the delivery mark
    /// in the journal. Returns the entry, the journal index that its delivery must wait for, and
    /// its message if the entry no longer holds it.
    pub(super) fn take_out(
        &mut self,
        cx: &mut Context<'_>,
        (id, place): (QueueId, Place),
        which: Option<(Sequence, Group)>,
    ) -> Option<(Item, u64, Option<Arc<Message>>)> {
        let queue = self.queues.at_mut(place, id)?;
        let item = match which {
            None => queue.index.head().copied(),
            Some((sequence, _)) => queue.index.entry(sequence).map(|(item, ..)| item),
        };
        let (sequence, durable) = item.map(|item| (item.sequence, item.durable))?;
        if durable && queue.mark.due(sequence).is_some() {
            self.reserve_delivering(cx, id, sequence);
        }
        let queue = self.queues.at_mut(place, id)?;
        let (item, content) = match which {
            None => queue.index.take_head()?,
            Some(_) => queue.index.take_out(sequence)?,
        };
        if let (Some((_, group)), Some(groups)) = (which, &mut queue.groups) {
            groups.went_out(sequence, group, None);
        }
        queue.went_out(&item, &mut self.counters);
        Some((item, queue.delivered(&item), content))
    }

    /// Advances the queue's delivery mark in the journal when the reserved range runs low.
    pub(super) fn reserve_delivering(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        sequence: Sequence,
    ) {
        let Some(queue) = self.queues.get_mut(&id) else {
            return;
        };
        // Consumers that keep up must not wait for a sync before each of their first messages.
        if !queue.line.is_unused() && queue.index.ready_count() <= 1 {
            queue.mark.reserve_most(sequence);
        }
        if let Some(below) = queue.mark.due(sequence) {
            self.record(cx, Fact::Delivering { queue: id, below }, true);
        }
    }
}

//! Moves a queued message back to its exchange, or a dead letter back to its queue.
//!
//! A message that an alternate exchange captured still names the exchange that it was published
//! to, and a dead letter has its origin in `x-death`. Each move is one record (ADR 0011), so after
//! a crash the message is either where it was or where it went.

use std::sync::Arc;

use menzil_model::fact::Why;
use menzil_model::{DeliveryTag, ExchangeId, Fact, Message, Name, Properties, QueueId, Sequence};

use super::Shard;
use super::publish::Pending;
use super::session::with_topic;
use crate::api::{ChannelKey, Context, Effects, Log};
use crate::arguments::parse_expiration;
use crate::delivery::{Delivery, HeldPublish, ranges_of};
use crate::headers::Notes;
use crate::queue::Item;
use crate::topology::{RoutingKeys, Targets, TrieScratch, add_missing};

/// The reason why a message could not be moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stays {
    /// The message has no route, or its route leads back to its own queue.
    Unroutable,
    /// A target queue or the disk is full.
    Refused,
}

/// Where a dead letter is replayed to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplayTarget {
    /// Only the queue that dead-lettered it.
    Queue,
    /// All queues that its original exchange routes it to now.
    Exchange,
}

impl Shard {
    /// Routes a message fetched with `basic.get` through its exchange again, to all target queues
    /// or none. On success the delivery is settled; otherwise it stays unacknowledged.
    pub fn reroute(
        &mut self,
        now: u64,
        (key, tag): (ChannelKey, DeliveryTag),
        message: &Arc<Message>,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Result<(), Stays> {
        let mut cx = Context { now, log, effects };
        let place = self.channel_place(key);
        let delivery = self.channel(key).and_then(|open| open.deliveries.take(tag));
        let (place, delivery) = place.zip(delivery).ok_or(Stays::Unroutable)?;
        let moved = self.move_on(&mut cx, &delivery, message);
        if moved.is_ok() {
            self.give_back_room((key, place), &delivery);
            self.touch(delivery.queue);
        } else if let Some(open) = self.channel(key) {
            open.deliveries.insert(delivery);
        }
        self.settle_down(&mut cx);
        moved
    }

    /// Replaces a ready entry by `message` in the queue `origin`, or in the queues that its exchange
    /// routes it to. `None` if the entry is not ready or has expired.
    pub fn replay_dead_letter(
        &mut self,
        now: u64,
        (source, sequence): (QueueId, Sequence),
        (target, origin): (ReplayTarget, &Name),
        message: &Arc<Message>,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Option<Result<(), Stays>> {
        let mut cx = Context { now, log, effects };
        let queue = self
            .queues
            .get(&source)
            .filter(|one| one.stream.is_none())?;
        let item = queue.index.find_ready(sequence);
        let item = item.filter(|item| !item.has_expired(now))?;
        let held = match target {
            ReplayTarget::Queue => self.address_to_queue(origin, message, &item),
            ReplayTarget::Exchange => self.address_to_exchange(message, &item),
        };
        let moved = held.and_then(|held| {
            // A full queue with `drop-head` would make room by discarding another message.
            let is_full = |id: &QueueId| self.is_full(*id, &Pending::default(), message);
            if held.targets.iter().any(is_full) {
                return Err(Stays::Refused);
            }
            self.move_entry(&mut cx, (source, &item), held)
        });
        self.touch(source);
        self.settle_down(&mut cx);
        Some(moved)
    }

    fn move_on(
        &mut self,
        cx: &mut Context<'_>,
        delivery: &Delivery,
        message: &Arc<Message>,
    ) -> Result<(), Stays> {
        let queue = self.queues.get(&delivery.queue);
        let item = queue.and_then(|queue| queue.index.out(delivery.sequence).copied());
        let item = item.ok_or(Stays::Unroutable)?;
        let held = self.address_to_exchange(message, &item)?;
        self.move_entry(cx, (delivery.queue, &item), held)
    }

    fn address_to_exchange(
        &mut self,
        message: &Arc<Message>,
        item: &Item,
    ) -> Result<HeldPublish, Stays> {
        let exchange = self.topology.exchange(message.exchange());
        let exchange = exchange.ok_or(Stays::Unroutable)?.id;
        let properties = moved_properties(message.properties(), item.durable);
        let mut targets = std::mem::take(&mut self.targets);
        let held = self.route_again(exchange, (message, &properties), 0, &mut targets);
        self.targets = targets;
        Ok(held)
    }

    fn address_to_queue(
        &self,
        name: &Name,
        message: &Arc<Message>,
        item: &Item,
    ) -> Result<HeldPublish, Stays> {
        let queue = self.topology.queue(name.as_bytes());
        let properties = moved_properties(message.properties(), item.durable);
        let targets = vec![queue.ok_or(Stays::Unroutable)?];
        Ok(moved_to(targets, Arc::clone(message), &properties))
    }

    /// Settles an entry and puts its message into all of the targets, in one record.
    fn move_entry(
        &mut self,
        cx: &mut Context<'_>,
        (source, item): (QueueId, &Item),
        mut held: HeldPublish,
    ) -> Result<(), Stays> {
        if held.is_for_nobody() || held.targets.contains(&source) {
            return Err(Stays::Unroutable);
        }
        let properties = Properties::of_stored(held.message.properties());
        held.ttl = properties
            .expiration
            .and_then(|text| parse_expiration(text).ok());
        let mut pending = Pending::default();
        if item.is_stored() {
            pending.chunks = self.chunks_to_share(item);
        }
        let intake = self.intake(cx, &held, true, &mut pending);
        if intake.is_refused() {
            return Err(Stays::Refused);
        }
        if !intake.reaches_a_queue() {
            return Err(Stays::Unroutable);
        }
        let settled = Fact::Settled {
            queue: source,
            ranges: ranges_of(vec![item.sequence]),
            why: Why::Acknowledged,
        };
        self.enter_queues(
            cx,
            held.message,
            intake,
            &pending,
            (vec![settled], item.durable),
        );
        Ok(())
    }

    /// Routes a message that the broker moves. Retention stores are not included in the targets.
    pub(super) fn route_again(
        &self,
        exchange: ExchangeId,
        (message, properties): (&Arc<Message>, &Properties<'_>),
        delay: u64,
        targets: &mut Targets,
    ) -> HeldPublish {
        // An invalid `CC` or `BCC` header was already refused when the message was published.
        let keys = RoutingKeys::new(message.routing_key(), properties)
            .unwrap_or_else(|_| RoutingKeys::one(message.routing_key()))
            .and(Notes::of(message).keys());
        let _routed = if delay > 0 {
            (self.topology).route_delayed(exchange, &keys, properties, targets)
        } else {
            (self.topology).route(exchange, &keys, properties, targets)
        };
        let found = self.subscribers(targets, (&keys, properties), &mut TrieScratch::default());
        let message = if found.notes.is_empty() {
            Arc::clone(message)
        } else {
            Arc::new(with_topic(message.as_ref().clone(), &found.notes))
        };
        let mut queues = [targets.queues(), targets.delays()].concat();
        add_missing(&mut queues, &found.backlogs);
        HeldPublish {
            sessions: found.sessions,
            groups: found.groups,
            delay,
            ..moved_to(queues, message, properties)
        }
    }
}

/// The properties by which a message is routed and stored when the broker moves it. One that was
/// on disk counts as persistent, whatever its delivery mode. The message itself is not changed.
pub(super) fn moved_properties(stored: &[u8], was_durable: bool) -> Properties<'_> {
    let mut properties = Properties::of_stored(stored);
    if was_durable {
        properties.delivery_mode = Some(2);
    }
    properties
}

/// Builds the publish for a message that the broker moves to `targets`.
fn moved_to(
    targets: Vec<QueueId>,
    message: Arc<Message>,
    properties: &Properties<'_>,
) -> HeldPublish {
    HeldPublish {
        message,
        persistent: properties.is_persistent(),
        ttl: None,
        priority: properties.priority.unwrap_or_default(),
        targets,
        sessions: Vec::new(),
        groups: Vec::new(),
        retain: false,
        replies: Vec::new(),
        unroutable: false,
        delay: 0,
        is_moved: true,
    }
}

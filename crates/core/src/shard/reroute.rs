//! Routing a message that a queue has once more.
//!
//! What an alternate exchange captured still names the exchange that it was published to. Sending
//! it through that again is a move as that of a dead letter (ADR 0011): one record, so that after
//! a crash the message is either where it was or where it went.

use std::sync::Arc;

use menzil_model::fact::Why;
use menzil_model::{DeliveryTag, ExchangeId, Fact, Message, Properties};

use super::Shard;
use super::publish::Pending;
use super::session::with_topic;
use crate::api::{ChannelKey, Context, Effects, Log};
use crate::arguments::parse_expiration;
use crate::delivery::{Delivery, HeldPublish, ranges_of};
use crate::headers::Notes;
use crate::topology::{RoutingKeys, Targets, TrieScratch};

/// Why a message stays where it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stays {
    /// Its way leads nowhere, or back into its queue.
    Unroutable,
    /// One of the queues that it would go to is full, or the disk is.
    Refused,
}

impl Shard {
    /// Moves what `basic.get` delivered under that tag to where its exchange routes it now, to all
    /// of those queues or none. The delivery is settled by that; else it stays out.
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

    fn move_on(
        &mut self,
        cx: &mut Context<'_>,
        delivery: &Delivery,
        message: &Arc<Message>,
    ) -> Result<(), Stays> {
        let queue = self.queues.get(&delivery.queue);
        let item = queue.and_then(|queue| queue.index.out(delivery.sequence).copied());
        let exchange = self.topology.exchange(message.exchange()).map(|one| one.id);
        let (item, exchange) = item.zip(exchange).ok_or(Stays::Unroutable)?;
        let properties = Properties::parse(message.properties()).unwrap_or_default();
        let mut targets = std::mem::take(&mut self.targets);
        let mut held = self.route_again(exchange, (message, &properties), 0, &mut targets);
        self.targets = targets;
        if held.is_for_nobody() || held.targets.contains(&delivery.queue) {
            return Err(Stays::Unroutable);
        }
        held.ttl = properties
            .expiration
            .and_then(|text| parse_expiration(text).ok());
        let mut pending = Pending::default();
        if item.is_stored() {
            pending.chunks = item.extent.chunks;
        }
        let intake = self.intake(cx, &held, true, &mut pending);
        if intake.is_refused() {
            return Err(Stays::Refused);
        }
        if !intake.reaches_a_queue() {
            return Err(Stays::Unroutable);
        }
        let settled = Fact::Settled {
            queue: delivery.queue,
            ranges: ranges_of(vec![delivery.sequence]),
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

    /// Where a message goes that the broker moves; without the stores that keep what passes.
    pub(super) fn route_again(
        &self,
        exchange: ExchangeId,
        (message, properties): (&Arc<Message>, &Properties<'_>),
        delay: u64,
        targets: &mut Targets,
    ) -> HeldPublish {
        // A header that is no list of keys was refused when it was published.
        let keys = RoutingKeys::new(message.routing_key(), properties)
            .unwrap_or_else(|_| RoutingKeys::one(message.routing_key()))
            .and(Notes::of(message).keys());
        let _routed = if delay > 0 {
            (self.topology).route_delayed(exchange, &keys, properties, targets)
        } else {
            (self.topology).route(exchange, &keys, properties, targets)
        };
        let found = self.subscribers(targets, (&keys, properties), &mut TrieScratch::default());
        HeldPublish {
            message: if found.notes.is_empty() {
                Arc::clone(message)
            } else {
                Arc::new(with_topic(message.as_ref().clone(), &found.notes))
            },
            persistent: properties.is_persistent(),
            ttl: None,
            priority: properties.priority.unwrap_or_default(),
            targets: [targets.queues(), targets.delays()].concat(),
            sessions: found.sessions,
            groups: found.groups,
            retain: false,
            replies: Vec::new(),
            unroutable: false,
            delay,
            is_moved: true,
        }
    }
}

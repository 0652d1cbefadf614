//! Direct reply-to: a channel receives replies without a queue.
//!
//! A consumer of the pseudo-queue `amq.rabbitmq.reply-to` gets an unguessable name, which replaces
//! `reply_to` in the channel's publishes. A publish to that name on the default exchange goes
//! straight to the channel. Replies are never stored: one that cannot be sent is lost.

use std::sync::Arc;

use menzil_model::{Name, Properties};

use crate::api::{
    Body, ChannelKey, Consume, Context, DIRECT_REPLY_TO, DeliveryContent, DeliveryRef, PublishRef,
    Refusal, Reply, generated_name,
};
use crate::delivery::DirectReplyConsumer;
use crate::routing::Route;
use crate::shard::deliver::Dispatcher;
use crate::shard::{Clients, DiscardReason, DiscardSource, NO_COMMIT_WAIT};

/// The prefix of generated reply-to names.
const PREFIX: &str = "amq.rabbitmq.reply-to.";

/// Whether the name is a direct reply-to name instead of a queue name.
pub(crate) fn is_direct_reply_name(name: &[u8]) -> bool {
    name.starts_with(PREFIX.as_bytes())
}

/// The address that a new consumer of direct replies gets.
pub(crate) fn reply_address(consume: &Consume) -> Name {
    generated_name(PREFIX, consume.reply_entropy)
}

impl Dispatcher<'_> {
    /// Sends a publish to the direct reply-to consumers in its route. A contiguous body is sent
    /// without building a `Message`. Returns false if no consumer received the reply.
    pub(crate) fn send_direct_replies_on_route(
        &mut self,
        cx: &mut Context<'_>,
        publish: &PublishRef<'_>,
        route: &Route,
    ) -> bool {
        let publish = PublishRef {
            properties: route
                .stored_properties
                .as_deref()
                .unwrap_or(publish.properties),
            ..*publish
        };
        let message;
        let content = match publish.body {
            // `Passing` content is sent directly from the publisher's buffer.
            Body::Whole(_) => DeliveryContent::Passing {
                publish: &publish,
                envelope: route.envelope_id,
            },
            Body::Parts(_) => {
                message = Arc::new(publish.message(self.settings.chunk_bytes));
                DeliveryContent::Stored(&message)
            }
        };
        self.send_direct_replies(cx, &route.reply_addresses, content)
    }

    /// Sends a message to the named reply consumers. Returns false if none received it.
    pub(crate) fn send_direct_replies(
        &mut self,
        cx: &mut Context<'_>,
        names: &[Name],
        content: DeliveryContent<'_>,
    ) -> bool {
        let mut is_sent = false;
        for name in names {
            is_sent |= self.send_direct_reply(cx, name, content);
        }
        is_sent
    }

    /// Sends a message to one reply consumer. Returns false if the consumer is gone, has too many
    /// unread bytes, or is an AMQP 1.0 link without credit.
    fn send_direct_reply(
        &mut self,
        cx: &mut Context<'_>,
        name: &Name,
        content: DeliveryContent<'_>,
    ) -> bool {
        let Some(&to) = self.clients.reply_consumers.get(name) else {
            return false;
        };
        let Some(connection) = self.clients.connections.get_mut(&to.connection) else {
            return false;
        };

        // Replies do not wait for flow control, so they can make the connection's credit negative.
        // That deficit is limited, to bound the memory of unread replies.
        let reply_bytes_max = i64::try_from(self.settings.reply_bytes_max).unwrap_or(i64::MAX);
        let lacks_link_credit = self.clients.channels.get(&to).is_some_and(|channel| {
            channel.amqp1_link.is_some() && !channel.has_prefetch_capacity()
        });
        let has_too_many_unread_bytes = connection.credit <= -reply_bytes_max;
        if has_too_many_unread_bytes || lacks_link_credit {
            let source = DiscardSource::Queue(name.clone());
            self.monitoring
                .record_discard_from(source, DiscardReason::ReplyBacklog, 1);
            return false;
        }
        let Some(channel) = self.clients.channels.get_mut(&to) else {
            return false;
        };

        let delivery_tag = channel.next_delivery_tag();
        let Some(consumer) = channel.reply_consumer.as_deref() else {
            return false;
        };
        // A reply is flagged as redelivered if its publisher is resending it after a change of
        // leader.
        let delivery = DeliveryRef {
            to,
            after: NO_COMMIT_WAIT,
            consumer_tag: &consumer.consumer_tag,
            delivery_tag,
            redelivered: self.queues.is_resent_publish,
            properties: None,
            content,
        };
        connection.spend_flow_credit(delivery.credit_bytes());
        cx.effects.deliver(&delivery);
        channel.delivery_counters.no_ack += 1;
        // `manners` counts deliveries by their kind. A reply is always acknowledged automatically.
        self.queues.counters.manners.no_ack += 1;
        self.queues.counters.delivered += 1;
        self.queues.counters.acknowledged += 1;
        true
    }
}

impl Clients {
    /// Cancels the channel's reply consumer if it has that tag. Returns whether it did.
    pub(crate) fn cancel_reply_consumer(&mut self, key: ChannelKey, consumer_tag: &Name) -> bool {
        let Some(channel) = self.channels.get_mut(&key) else {
            return false;
        };
        let consumer = &mut channel.reply_consumer;
        match consumer.take_if(|consumer| consumer.consumer_tag == *consumer_tag) {
            Some(consumer) => self.reply_consumers.remove(&consumer.name).is_some(),
            None => false,
        }
    }

    pub(crate) fn has_reply_consumer(&self, name: &Name) -> bool {
        self.reply_consumers.contains_key(name)
    }

    /// Returns the properties with `reply_to` replaced by the channel's generated name, or `None`
    /// if the publish does not use direct reply-to.
    pub(crate) fn rewrite_reply_to_property(
        &self,
        key: ChannelKey,
        properties: &Properties<'_>,
    ) -> Result<Option<Vec<u8>>, Refusal> {
        if properties.reply_to != Some(DIRECT_REPLY_TO) {
            return Ok(None);
        }
        let consumer = self
            .channels
            .get(&key)
            .and_then(|channel| channel.reply_consumer.as_ref())
            .ok_or(Refusal::NoReplyConsumer)?;
        let mut encoded = Vec::new();
        let rewritten = Properties {
            reply_to: Some(consumer.name.as_bytes()),
            ..*properties
        };
        rewritten.write(&mut encoded);
        Ok(Some(encoded))
    }

    /// Adds to the route each routing key that names an existing reply consumer.
    pub(crate) fn find_reply_consumers<'a>(
        &self,
        keys: impl Iterator<Item = &'a [u8]>,
        route: &mut Route,
    ) {
        for key in keys.filter(|key| is_direct_reply_name(key)) {
            if let Some(name) = Name::new(key).filter(|name| self.has_reply_consumer(name))
                && !route.reply_addresses.contains(&name)
            {
                route.reply_addresses.push(name);
            }
        }
    }

    /// Handles `basic.consume` of the pseudo-queue. The caller has checked that the tag is unused.
    pub(crate) fn add_direct_reply_consumer(
        &mut self,
        cx: &mut Context<'_>,
        topology_index: u64,
        key: ChannelKey,
        consume: Consume,
    ) -> Result<(), Refusal> {
        let Some(channel) = self.channels.get_mut(&key) else {
            return Ok(());
        };
        if !consume.no_ack {
            return Err(Refusal::ReplyConsumerAcknowledges);
        }
        if channel.reply_consumer.is_some() {
            return Err(Refusal::ReplyConsumerExists);
        }

        let name = reply_address(&consume);
        let consumer_tag = if consume.consumer_tag.is_empty() {
            generated_name("amq.ctag-", consume.entropy)
        } else {
            consume.consumer_tag
        };
        self.reply_consumers.insert(name.clone(), key);
        channel.reply_consumer = Some(Box::new(DirectReplyConsumer {
            consumer_tag: consumer_tag.clone(),
            name,
        }));
        let reply = Reply::ConsumeOk { consumer_tag };
        cx.send_reply(key, consume.nowait, topology_index, reply);
        Ok(())
    }
}

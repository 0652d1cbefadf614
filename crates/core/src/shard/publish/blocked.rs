//! Finds out whether a publish would reach a blocked backlog (ADR 0022).
//!
//! The driver asks before it executes a publish, and keeps the publish in its input if it must
//! wait. The question stores nothing, and can be asked before the body has arrived.

use menzil_model::{ConnectionId, Properties, QueueId};

use crate::api::{ChannelKey, PublishRef, import};
use crate::delivery::Channel;
use crate::headers::message_delay_ms;
use crate::mqtt::TopicPublish;
use crate::shard::{BlockReason, Shard};
use crate::topology::{RoutingKeys, Targets};

/// A worker that polls with `basic.get` may hold no delivery when it publishes its results, so this
/// many publishes after each request pass a block.
pub(crate) const EXEMPT_PUBLISHES_PER_GET: u8 = 100;

/// A publish that has not been executed. Its body is ignored, and may be missing.
#[derive(Clone, Copy, Debug)]
pub enum PendingPublish<'a> {
    /// A publish to an exchange.
    Exchange {
        /// The address and the properties.
        publish: &'a PublishRef<'a>,
        /// Whether the body has at least one byte.
        has_body: bool,
    },
    /// A publish of an MQTT session.
    Topic {
        /// The topic, the flags and the properties.
        publish: &'a TopicPublish<'a>,
        /// Whether the payload has at least one byte.
        has_body: bool,
    },
    /// Messages of the stream protocol's publisher with this number.
    Stream(u8),
}

/// Why a publish must wait.
#[derive(Clone, Debug)]
pub struct PublishBlock {
    /// The text for the publisher.
    pub reason: BlockReason,
    /// Whether only the quota of the virtual host stops the publish.
    pub is_quota: bool,
}

impl<'a> From<&'a PublishRef<'a>> for PendingPublish<'a> {
    fn from(publish: &'a PublishRef<'a>) -> Self {
        let has_body = publish.body_bytes() > 0;
        Self::Exchange { publish, has_body }
    }
}

impl<'a> From<&'a TopicPublish<'a>> for PendingPublish<'a> {
    fn from(publish: &'a TopicPublish<'a>) -> Self {
        let has_body = publish.payload_bytes() > 0;
        Self::Topic { publish, has_body }
    }
}

impl Shard {
    /// Returns the block that the publish would meet. A publish without a target meets none.
    #[doc(hidden)]
    pub fn find_publish_block(
        &mut self,
        connection: ConnectionId,
        pending: PendingPublish<'_>,
    ) -> Option<PublishBlock> {
        match pending {
            PendingPublish::Exchange { publish, has_body } => {
                let mut targets = std::mem::take(&mut self.targets);
                let generator = *targets.generator_mut();
                let block = self.find_exchange_block(connection, publish, has_body, &mut targets);
                if block.is_none() {
                    // A random exchange must make the same choice when the publish is executed.
                    *targets.generator_mut() = generator;
                }
                self.targets = targets;
                block
            }
            PendingPublish::Topic { publish, has_body } => {
                self.find_topic_block(connection, publish, has_body)
            }
            PendingPublish::Stream(publisher) => {
                let client = self.streams.clients.get(&connection)?;
                self.find_queue_block(client.publishers.get(&publisher)?.stream)
            }
        }
    }

    /// Returns the block that a message for this queue would meet.
    #[doc(hidden)]
    pub fn find_queue_block(&self, queue: QueueId) -> Option<PublishBlock> {
        self.find_block_among(std::iter::once(queue))
    }

    /// Whether the virtual host's quota blocks publishers.
    #[doc(hidden)]
    pub fn is_blocked_by_quota(&self) -> bool {
        self.monitoring.quota_block().is_some()
    }

    /// Returns whether a publish may pass a block because its connection receives messages.
    /// Blocking it could keep a backlog from shrinking, because its acknowledgements would wait.
    /// `publish_count` is 1, or 0 for the rest of a message that has been counted.
    #[doc(hidden)]
    pub fn try_pass_block(&mut self, connection: ConnectionId, publish_count: u8) -> bool {
        if let Some(client) = self.streams.clients.get(&connection) {
            return !client.subscriptions.is_empty();
        }
        let Some(state) = self.clients.connections.get(&connection) else {
            return false;
        };
        if let Some(session_ref) = state.session {
            return self.is_session_consuming(session_ref);
        }
        state.channels.iter().any(|&channel| {
            let key = ChannelKey {
                connection,
                channel,
            };
            self.clients
                .channels
                .get_mut(&key)
                .is_some_and(|channel| try_exempt_publish(channel, publish_count))
        })
    }

    fn find_exchange_block(
        &mut self,
        connection: ConnectionId,
        publish: &PublishRef<'_>,
        has_body: bool,
        targets: &mut Targets,
    ) -> Option<PublishBlock> {
        if publish.exchange == import::EXCHANGE.as_bytes() {
            return self.find_queue_block(self.topology.queue(publish.routing_key)?);
        }
        let exchange = self.topology.exchange(publish.exchange)?;
        if exchange.internal {
            return None;
        }
        let properties = Properties::of_stored(publish.properties);
        let keys = RoutingKeys::new(publish.routing_key, &properties).ok()?;
        let is_delayed = message_delay_ms(&properties).unwrap_or_default() > 0;
        let _routed = self.router().route_for_publisher(
            Some(connection),
            exchange.id,
            &keys,
            &properties,
            is_delayed,
            targets,
        );
        self.find_routed_block(targets, &keys, &properties, has_body)
    }

    /// Returns the block of the first blocked target or, unless it spares them all, that of the quota.
    pub(crate) fn find_block_among(
        &self,
        targets: impl Iterator<Item = QueueId>,
    ) -> Option<PublishBlock> {
        let mut counts_for_quota = false;
        for id in targets {
            if let Some(block) = self.monitoring.queue_block(id) {
                return self.backlog_or_quota_block(Some(block));
            }
            counts_for_quota = counts_for_quota || !self.is_spared_by_quota(id);
        }
        counts_for_quota.then(|| self.backlog_or_quota_block(None))?
    }

    pub(crate) fn backlog_or_quota_block(
        &self,
        backlog: Option<&BlockReason>,
    ) -> Option<PublishBlock> {
        Some(PublishBlock {
            reason: BlockReason::clone(backlog.or_else(|| self.monitoring.quota_block())?),
            is_quota: backlog.is_none(),
        })
    }
}

fn try_exempt_publish(channel: &mut Channel, count: u8) -> bool {
    if !channel.consumers.is_empty() || channel.deliveries.len() > 0 {
        return true;
    }
    let is_exempt = channel.exempt_publish_count > 0;
    channel.exempt_publish_count = channel.exempt_publish_count.saturating_sub(count);
    is_exempt
}

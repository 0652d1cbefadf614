//! Finds out whether a publish would reach a blocked backlog (ADR 0022).
//!
//! The driver asks before it executes a publish, and keeps the publish in its input if it must
//! wait. The question stores no message, and can be asked before the body has arrived.

use std::collections::BTreeSet;

use menzil_model::table::Fields;
use menzil_model::{ConnectionId, Properties, QueueId, Value};

use crate::api::{ChannelKey, PublishRef, import};
use crate::delivery::{Channel, ChannelMode, RoutedPublish};
use crate::headers::message_delay_ms;
use crate::mqtt::TopicPublish;
use crate::shard::Shard;
use crate::shard::monitoring::Stage;
use crate::shard::monitoring::{Exemption, PublishBlock};
use crate::topology::{RoutingKeys, Targets};

/// A worker that polls with `basic.get` may hold no delivery when it publishes its results, so this
/// many publishes after each request pass a block.
pub(crate) const EXEMPT_PUBLISHES_PER_GET: u8 = 100;
/// A smaller transaction never waits at its commit, like the rest of a read at the start of a block.
const FREE_COMMIT_BYTES_MAX: u64 = 256 << 10;
/// Once backlogs can be blocked, a commit may take the remaining disk space divided by this.
const COMMIT_HEADROOM_DIVISOR: u64 = 4;
/// The number of a channel's oldest deliveries that show which queues it drains.
const EXAMINED_DELIVERIES_MAX: usize = 1000;

/// A publish that has not been executed. Its body is ignored, and may be missing.
#[derive(Clone, Copy, Debug)]
pub enum PendingPublish<'a> {
    /// A publish to an exchange.
    Exchange {
        /// The address and the properties.
        publish: &'a PublishRef<'a>,
        /// The size of the body.
        body_bytes: u64,
    },
    /// A publish of an MQTT session.
    Topic {
        /// The topic, the flags and the properties.
        publish: &'a TopicPublish<'a>,
        /// The size of the payload.
        body_bytes: u64,
    },
    /// Messages of the stream protocol's publisher with this number.
    Stream(u8),
}

impl PendingPublish<'_> {
    /// Returns the size of the body and the properties, as far as it is known.
    pub fn bytes(&self) -> u64 {
        match *self {
            Self::Exchange {
                publish,
                body_bytes,
            } => publish.properties.len() as u64 + body_bytes,
            Self::Topic {
                publish,
                body_bytes,
            } => publish.properties.len() as u64 + body_bytes,
            Self::Stream(_) => 0,
        }
    }
}

impl<'a> From<&'a PublishRef<'a>> for PendingPublish<'a> {
    fn from(publish: &'a PublishRef<'a>) -> Self {
        let body_bytes = publish.body_bytes();
        Self::Exchange {
            publish,
            body_bytes,
        }
    }
}

impl<'a> From<&'a TopicPublish<'a>> for PendingPublish<'a> {
    fn from(publish: &'a TopicPublish<'a>) -> Self {
        let body_bytes = publish.payload_bytes();
        Self::Topic {
            publish,
            body_bytes,
        }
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
            PendingPublish::Exchange {
                publish,
                body_bytes,
            } => {
                let mut targets = std::mem::take(&mut self.targets);
                let generator = *targets.generator_mut();
                let block = self.find_exchange_block(connection, publish, body_bytes, &mut targets);
                if block.is_none() {
                    // A random exchange must make the same choice when the publish is executed.
                    *targets.generator_mut() = generator;
                }
                self.targets = targets;
                block
            }
            PendingPublish::Topic {
                publish,
                body_bytes,
            } => self.find_topic_block(connection, publish, body_bytes),
            PendingPublish::Stream(publisher) => {
                let client = self.streams.clients.get(&connection)?;
                self.find_queue_block(client.publishers.get(&publisher)?.stream)
            }
        }
    }

    /// Returns the block that the commit of a large transaction would meet. One that stores at most
    /// about twice what it acknowledges meets none, so that workers can continue.
    ///
    /// A few such commits can fill a disk between two calls of [`Shard::set_pressure`], so this calls
    /// `measure_disk`, which returns the stage and the space that is left before the alarm.
    #[doc(hidden)]
    pub fn find_commit_block(
        &mut self,
        key: ChannelKey,
        measure_disk: impl FnOnce() -> (Stage, u64),
    ) -> Option<PublishBlock> {
        let ChannelMode::Transaction(transaction) = &self.clients.channels.get(&key)?.mode else {
            return None;
        };
        if transaction.bytes <= FREE_COMMIT_BYTES_MAX {
            return None;
        }
        let settled_bytes: u64 = transaction
            .settlements
            .iter()
            .filter_map(|uncommitted| self.queues.by_id.get(&uncommitted.delivery.queue))
            .map(|queue| queue.index.unsettled_total_bytes() / queue.index.unsettled_count().max(1))
            .sum();
        if transaction.bytes <= FREE_COMMIT_BYTES_MAX + 2 * settled_bytes {
            return None;
        }
        let recipients = transaction
            .publishes
            .iter()
            .flat_map(RoutedPublish::recipients);
        let distinct: BTreeSet<_> = recipients.collect();
        let bytes = transaction.bytes;
        let (stage, headroom_bytes) = measure_disk();
        self.monitoring.lower_disk_stage(stage);
        self.monitoring
            .measure_recipients(&self.queues, distinct.iter().copied());
        let block = self.find_block_among(distinct.into_iter(), bytes);
        // Ever new backlogs could otherwise fill the disk with one commit each.
        if stage < Stage::Throttling && bytes > headroom_bytes / COMMIT_HEADROOM_DIVISOR {
            return PublishBlock::stricter(block, Some(self.block_until_next_review()));
        }
        block
    }

    /// Returns the block that a message for this queue would meet.
    #[doc(hidden)]
    pub fn find_queue_block(&self, queue: QueueId) -> Option<PublishBlock> {
        self.find_block_among(std::iter::once(queue), 0)
    }

    /// Whether the virtual host's quota blocks publishers.
    #[doc(hidden)]
    pub fn is_blocked_by_quota(&self) -> bool {
        self.monitoring.quota_block().is_some()
    }

    /// Returns whether a publish of `bytes` may pass its block, because holding it could keep a
    /// backlog from shrinking. `bytes` is `None` for the rest of a message that has been counted.
    #[doc(hidden)]
    pub fn try_pass_block(
        &mut self,
        connection: ConnectionId,
        block: &PublishBlock,
        bytes: Option<u64>,
    ) -> bool {
        if let Some(client) = self.streams.clients.get(&connection) {
            return !client.subscriptions.is_empty() && block.exemption <= Exemption::Acknowledging;
        }
        // A publish that passes is throttled, which also delays the acknowledgements behind it.
        self.record_waiting_session(connection, block, false);
        self.try_exempt(connection, block, bytes)
            || self.try_use_link_credit(connection, block, bytes.unwrap_or_default())
            || self.try_use_stall_credit(connection, block, bytes)
    }

    /// Returns whether the publish passes because it comes from a consumer or from its running task.
    fn try_exempt(
        &mut self,
        connection: ConnectionId,
        block: &PublishBlock,
        bytes: Option<u64>,
    ) -> bool {
        if block.has_exemptions() {
            return self.try_exempt_consumer(connection, block, u8::from(bytes.is_some()))
                || (block.is_subtask && self.exempts_subtask(block));
        }
        let mut relaxed = block.clone();
        relaxed.exemption = Exemption::Draining;
        let is_draining = self.try_exempt_consumer(connection, &relaxed, 0)
            || (block.is_subtask && self.exempts_subtask(&relaxed));
        is_draining && bytes.is_some_and(|bytes| self.try_use_reserve(block, bytes))
    }

    /// Returns whether the block exempts the connection, whose acknowledgements would have to wait.
    fn try_exempt_consumer(
        &mut self,
        connection: ConnectionId,
        block: &PublishBlock,
        publish_count: u8,
    ) -> bool {
        let Some(state) = self.clients.connections.get(&connection) else {
            return false;
        };
        if let Some(session_ref) = state.session {
            return self.is_session_exempt(session_ref, block);
        }
        state.channels.iter().any(|&channel| {
            let key = ChannelKey {
                connection,
                channel,
            };
            self.clients
                .channels
                .get_mut(&key)
                .is_some_and(|channel| try_exempt_publish(channel, block, publish_count))
        })
    }

    fn find_exchange_block(
        &mut self,
        connection: ConnectionId,
        publish: &PublishRef<'_>,
        body_bytes: u64,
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
        let exchange = exchange.id;
        let mut find_block = |is_delayed, targets: &mut Targets| {
            let _routed = self.router().route_for_publisher(
                Some(connection),
                exchange,
                &keys,
                &properties,
                is_delayed,
                targets,
            );
            self.find_routed_block(targets, &keys, &properties, body_bytes)
        };
        let mut block = find_block(is_delayed, targets);
        if !targets.delays().is_empty() {
            // The queues that would get the message when it is due count too.
            block = PublishBlock::stricter(block, find_block(false, targets));
        }
        let mut block = block?;
        self.record_awaited(targets.queues());
        block.is_subtask = is_subtask(&properties);
        block.target = targets.queues().first().copied();
        block.has_several_targets = targets.queues().len() > 1;
        block.stops_copies = self.stops_copies(&block, targets.queues());
        Some(block)
    }

    /// Returns the strictest block that a message of `bytes` meets in its targets or, unless it spares
    /// them all, that of the quota.
    pub(crate) fn find_block_among(
        &self,
        targets: impl Iterator<Item = QueueId>,
        bytes: u64,
    ) -> Option<PublishBlock> {
        let mut block = None;
        let mut counts_for_quota = false;
        let mut copy_count = 0;
        for id in targets {
            block = PublishBlock::stricter(block, self.block_of_queue(id, bytes));
            counts_for_quota = counts_for_quota || !self.is_spared_by_quota(id);
            copy_count += u64::from(self.is_blocked_by_quota() && self.keeps_message(id));
        }
        if block.is_none() && counts_for_quota {
            let mut block = self.block_of_quota()?;
            block.copy_count = copy_count.max(1);
            return Some(block);
        }
        block
    }
}

/// Celery sets `parent_id` in what a running task submits, such as a retry or the next task of a
/// chain. The worker sends that on a connection that does not consume.
fn is_subtask(properties: &Properties<'_>) -> bool {
    Fields::of(properties.headers.unwrap_or_default())
        .any(|(name, value)| name == b"parent_id" && matches!(value, Value::LongString(_)))
}

fn try_exempt_publish(channel: &mut Channel, block: &PublishBlock, count: u8) -> bool {
    // A delivery stays unacknowledged until the commit of its settlement.
    let uncommitted = match &channel.mode {
        ChannelMode::Transaction(transaction) => transaction.settlements.as_slice(),
        ChannelMode::Plain | ChannelMode::Confirm { .. } => &[],
    };
    if block.exemption == Exemption::Draining {
        let settled_queues = uncommitted.iter().map(|settled| settled.delivery.queue);
        return settled_queues
            .chain(channel.deliveries.iter().map(|delivery| delivery.queue))
            .take(EXAMINED_DELIVERIES_MAX)
            .any(|queue| block.is_caused_by(queue));
    }
    if channel.deliveries.len() + uncommitted.len() > 0
        || (block.exemption == Exemption::Consuming && !channel.consumers.is_empty())
    {
        return true;
    }
    let is_exempt = channel.exempt_publish_count > 0;
    channel.exempt_publish_count = channel.exempt_publish_count.saturating_sub(count);
    is_exempt
}

//! The state of an open channel in a shard.
//!
//! An AMQP 1.0 link is represented as a channel too; such a link is unrelated to the links of
//! shovels and federation. A *viewer* observes copies of published messages without being one of
//! their recipients.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use menzil_model::{DeliveryTag, Message, Name, QueueId};

use super::ConsumerId;
use super::deliveries::{Delivery, UnackedDeliveries};
use super::get_timeouts::BasicGetAckTimeouts;
use super::ids::AnnouncedMessageIds;
use crate::api::{ChannelKey, Effects, Request};
use crate::memory::SlotIndex;
use crate::mqtt::SessionTarget;
use crate::routing::Route;
use crate::statistics::{Consumed, DeliveryCounters, Publishes};

/// An open channel with its consumers, unacknowledged deliveries and publishing mode.
#[derive(Debug, Default)]
pub(crate) struct Channel {
    pub(crate) consumers: BTreeMap<Name, ConsumerId>,
    pub(crate) deliveries: UnackedDeliveries,
    /// The last delivery tag assigned.
    pub(crate) last_tag: u64,
    /// The last delivery tag that an earlier leader assigned, if the channel continued on this node
    /// after a change of leader. The channel's statistics exclude those deliveries.
    pub(crate) previous_leader_last_tag: u64,
    /// The prefetch count for new consumers, and the minimum for existing ones; 0 means unlimited.
    pub(crate) prefetch_next: u64,
    /// The channel-wide prefetch count; 0 means unlimited.
    pub(crate) prefetch_channel: u64,
    /// The number of unacknowledged deliveries to consumers, excluding `basic.get`.
    pub(crate) consumer_unacked: u64,
    /// The queues that are reading a message from disk for this channel. Each reserves one unit of
    /// the channel's prefetch.
    pub(crate) prefetch_reservations: Vec<QueueId>,
    pub(crate) mode: ChannelMode,
    /// `Some` if the channel is an AMQP 1.0 link.
    pub(crate) amqp1_link: Option<Box<Amqp1LinkState>>,
    /// The message identifiers for the next publishes, by which duplicates are detected. A shovel
    /// or federation link announces them with [`Request::Identify`].
    pub(crate) publish_ids: Option<Box<AnnouncedMessageIds>>,
    /// The queue that a shovel or federation link has last consumed from. When such a channel
    /// closes, its unacknowledged messages do not count as failed deliveries.
    pub(crate) link_source: Option<LinkSource>,
    /// How many more publishes of the connection may pass a block because of the last `basic.get`.
    pub(crate) exempt_publish_count: u8,
    /// The channel has had a stream consumer.
    pub(crate) reads_streams: bool,
    /// The last declared queue, to which an empty queue name refers.
    pub(crate) last_queue: Option<Name>,
    /// The queue into which the channel last imported messages. The audit trail already has a
    /// record of that import.
    pub(crate) import_queue: Option<QueueId>,
    /// The route of the last publish; most publishers repeat it.
    pub(crate) route: Option<Box<Route>>,
    /// The channel's direct reply-to consumer.
    pub(crate) reply_consumer: Option<Box<DirectReplyConsumer>>,
    /// Acknowledgement timeouts for `basic.get`, for queues that have one.
    pub(crate) get_timeouts: Option<Box<BasicGetAckTimeouts>>,
    /// A request that waits for a disk read or a message replay, and the requests queued behind it.
    pub(crate) blocked_requests: Option<BlockedRequests>,
    pub(crate) publishes: Publishes,
    pub(crate) delivery_counters: DeliveryCounters,
    /// The number of deliveries that the client acknowledged.
    pub(crate) acknowledged: u64,
}

/// The additional state of a channel that is an AMQP 1.0 link.
#[derive(Debug, Default)]
pub(crate) struct Amqp1LinkState {
    /// The last delivery tag that the link credit covers.
    pub(crate) tag_max: u64,
    /// The receiver's `max-message-size`, if it has one.
    pub(crate) message_bytes_max: Option<u64>,
    /// The queue that the link is attached to.
    pub(crate) queue: Option<(QueueId, Name)>,
    /// Whether the queue was created for this link, and is deleted with it.
    pub(crate) is_temporary: bool,
    /// The client is detaching the link, so its unsettled messages do not count as failed
    /// deliveries.
    pub(crate) is_detaching: bool,
    /// Whether the client's unanswered `flow` frame set `drain`.
    pub(crate) is_drain_requested: bool,
    /// Whether the client's unanswered `flow` frame set `echo`.
    pub(crate) is_echo_requested: bool,
    /// Whether the link was last reported as the single active consumer.
    pub(crate) is_active: Option<bool>,
}

/// A consumer of direct replies.
#[derive(Debug)]
pub(crate) struct DirectReplyConsumer {
    pub(crate) consumer_tag: Name,
    /// The address to which replies are published.
    pub(crate) name: Name,
}

/// How publishes and acknowledgements are answered.
#[derive(Debug, Default)]
pub(crate) enum ChannelMode {
    /// No confirms and no transactions.
    #[default]
    Plain,
    /// Publisher confirms; `last` is the last publish sequence number assigned.
    Confirm { last: u64 },
    /// Publishes and acknowledgements take effect together, at commit.
    Transaction(Transaction),
}

/// The uncommitted publishes and settlements of a transaction.
#[derive(Debug, Default)]
pub(crate) struct Transaction {
    pub(crate) publishes: Vec<RoutedPublish>,
    pub(crate) settlements: Vec<UncommittedSettlement>,
    /// The total size of the uncommitted messages, in bytes.
    pub(crate) bytes: u64,
    /// The sum of [`RoutedPublish::transaction_weight`] of the uncommitted messages.
    pub(crate) weight: u64,
    /// The messages that viewers see at the commit.
    pub(crate) viewer_messages: Vec<Arc<Message>>,
    /// The size of the messages in `viewer_messages` that have no recipient, and so are not in
    /// `publishes`.
    pub(crate) viewer_only_bytes: u64,
}

/// A published message with the queues and sessions that it was routed to.
#[derive(Debug)]
pub(crate) struct RoutedPublish {
    pub(crate) message: Arc<Message>,
    pub(crate) persistent: bool,
    pub(crate) ttl: Option<u64>,
    pub(crate) priority: u8,
    /// The `x-delay` in milliseconds, if a delayed-message exchange holds the message.
    pub(crate) delay_ms: u64,
    pub(crate) targets: Vec<QueueId>,
    /// The MQTT sessions that receive the message.
    pub(crate) sessions: Vec<SessionTarget>,
    /// The queues of MQTT shared subscriptions that receive the message.
    pub(crate) shared_queues: Vec<(QueueId, SlotIndex)>,
    /// The message becomes the retained message of its topic.
    pub(crate) retain: bool,
    /// A viewer gets a copy when the message is enqueued or dropped, but not while it waits.
    pub(crate) has_viewers: bool,
    /// The direct reply-to addresses that receive the message.
    pub(crate) reply_addresses: Vec<Name>,
    /// Return the message to the publisher at commit.
    pub(crate) unroutable: bool,
    /// The broker itself is moving the message between queues, so deduplication must not drop it.
    pub(crate) is_moved: bool,
}

impl RoutedPublish {
    pub(crate) fn recipient_count(&self) -> u64 {
        (self.targets.len() + self.sessions.len() + self.shared_queues.len()) as u64
    }

    /// The queues that receive the message, including those of sessions.
    pub(crate) fn recipients(&self) -> impl Iterator<Item = QueueId> {
        let sessions = self.sessions.iter().map(|target| target.session);
        let shared_queues = self.shared_queues.iter().map(|(queue, _)| *queue);
        self.targets
            .iter()
            .copied()
            .chain(sessions)
            .chain(shared_queues)
    }

    /// How many messages this one counts as against the limit of a transaction. A commit does work
    /// for each recipient too, but less than for each message, so several recipients count as one
    /// message.
    pub(crate) fn transaction_weight(&self) -> u64 {
        const RECIPIENTS_PER_MESSAGE: u64 = 8;
        self.recipient_count()
            .div_ceil(RECIPIENTS_PER_MESSAGE)
            .max(1)
    }

    pub(crate) fn has_no_recipients(&self) -> bool {
        self.targets.is_empty() && self.sessions.is_empty() && self.shared_queues.is_empty()
    }
}

/// An acknowledgement or rejection of a transaction.
#[derive(Debug)]
pub(crate) struct UncommittedSettlement {
    pub(crate) delivery: Delivery,
    pub(crate) settlement: Settlement,
}

/// How a consumer settles a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Settlement {
    /// The message was processed.
    Acknowledge,
    /// The message is rejected without requeue.
    Reject,
    /// The message is requeued.
    Requeue,
    /// The message is requeued, and the delivery counts as failed.
    Fail,
    /// A shovel or federation link returns the message. It gets no retry delay, during which later
    /// messages would overtake it.
    Release,
}

/// The operation that a blocked channel waits for.
#[derive(Debug)]
pub(crate) enum ChannelBlockReason {
    /// The disk read of the message for a `basic.get`.
    Get { queue: QueueId, no_ack: bool },
    /// The replay of retained messages to a new binding, by its number.
    Replay(u64),
    /// The dead letters of a queue that the client deletes. The other fields are for the reply.
    Deletion {
        queue: QueueId,
        message_count: u32,
        nowait: bool,
    },
    /// The deletion of a queue whose name the client declares. The declaration is the first queued request.
    Declaration(QueueId),
}

/// A request in progress, and the channel's later requests that wait behind it.
#[derive(Debug)]
pub(crate) struct BlockedRequests {
    pub(crate) reason: ChannelBlockReason,
    pub(crate) queued: VecDeque<Request>,
    /// The total size of the publishes in `queued`.
    pub(crate) queued_bytes: u64,
}

/// The queue that a shovel or federation link reads.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LinkSource {
    pub(crate) queue: QueueId,
    /// A hash of the link's name, which is the same on each of its connections.
    pub(crate) link_name_hash: u64,
    /// Whether the shovel or federation link has been deleted, so that it will not reconnect.
    pub(crate) is_link_deleted: bool,
}

impl LinkSource {
    pub(crate) fn new(queue: QueueId, link: u64) -> Self {
        Self {
            queue,
            link_name_hash: link,
            is_link_deleted: false,
        }
    }
}

impl Channel {
    /// Returns the channel's counts of deliveries and acknowledgements.
    pub(crate) fn delivery_counts(&self) -> Consumed {
        let delivered_on_this_node = self.last_tag - self.previous_leader_last_tag;
        Consumed {
            ack: self.acknowledged,
            // The `ack` count that this call derives is replaced above, so its input is 0.
            ..self
                .delivery_counters
                .counts_by_kind(delivered_on_this_node, 0)
        }
    }

    /// Returns the next delivery tag (AMQP 0-9-1 §1.8.3.13: from 1, per channel).
    pub(crate) fn next_delivery_tag(&mut self) -> DeliveryTag {
        self.last_tag += 1;
        DeliveryTag(self.last_tag)
    }

    /// Whether this is an AMQP 1.0 link with a `max-message-size`. A larger message ends the link.
    #[inline]
    pub(crate) fn has_size_limit(&self) -> bool {
        self.amqp1_link
            .as_ref()
            .is_some_and(|link| link.message_bytes_max.is_some())
    }

    /// Withdraws the credit of an AMQP 1.0 link if its connection has ended the link. The channel
    /// is closed only later, and the connection would discard any deliveries until then.
    #[cold]
    pub(crate) fn revoke_credit_if_ended(&mut self, key: ChannelKey, effects: &mut dyn Effects) {
        if let Some(link) = &mut self.amqp1_link
            && effects.link_message_bytes_max(key).is_none()
        {
            link.tag_max = self.last_tag;
        }
    }

    /// Whether the channel-wide prefetch limit allows another delivery.
    pub(crate) fn has_prefetch_capacity(&self) -> bool {
        self.remaining_prefetch() > 0
    }

    /// How many more deliveries the channel-wide prefetch, or the credit of a link, allows.
    #[inline]
    pub(crate) fn remaining_prefetch(&self) -> u64 {
        match self.prefetch_channel {
            0 => self
                .amqp1_link
                .as_ref()
                .map_or(u64::MAX, |link| link.tag_max.saturating_sub(self.last_tag)),
            limit => limit
                .saturating_sub(self.consumer_unacked + self.prefetch_reservations.len() as u64),
        }
    }
}

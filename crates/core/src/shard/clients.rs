//! The connections, channels and consumers of a shard. None of this state is durable.

use std::collections::BTreeSet;

use menzil_model::{ChannelId, ConnectionId, Map, Name, QueueId};

use super::fairness::CreditReservation;
use super::resume::Tracker;
use crate::api::ChannelKey;
use crate::delivery::{Channel, Consumer, ConsumerId};
use crate::memory::{SlotIndex, SlotMap};

#[derive(Debug)]
pub(super) struct Clients {
    pub(super) connections: SlotMap<ConnectionId, Connection>,
    pub(super) channels: SlotMap<ChannelKey, Channel>,
    /// The slot of the last channel looked up. Most commands in a batch use the same channel.
    pub(super) last_channel: Option<(ChannelKey, SlotIndex)>,
    pub(super) consumers: SlotMap<ConsumerId, Consumer>,
    pub(super) next_consumer: u64,
    /// The channels that consume direct replies, by reply-to name.
    pub(super) reply_consumers: Map<Name, ChannelKey>,
    /// Channels that are blocked until a `basic.get` or a replay of retained messages completes.
    pub(super) parked: Vec<ChannelKey>,
    /// Connections' send buffer credit, reserved by queues while their messages are read from disk.
    pub(super) reservations: Map<QueueId, CreditReservation>,
    /// The deadlines of consumers that have an acknowledgement timeout.
    pub(super) consumer_timers: BTreeSet<(u64, ConsumerId)>,
    /// The acknowledgement deadlines of channels, for messages fetched with `basic.get`.
    pub(super) channel_timers: BTreeSet<(u64, ChannelKey)>,
    /// Consumers whose acknowledgement timer starts at the end of the current call into the shard.
    pub(super) pending_ack_timers: Vec<ConsumerId>,
    /// `Some` once the shard has been made resumable.
    pub(super) tracker: Option<Box<Tracker>>,
}

impl Clients {
    pub(super) fn new() -> Self {
        Self {
            connections: SlotMap::default(),
            channels: SlotMap::default(),
            last_channel: None,
            consumers: SlotMap::default(),
            next_consumer: 1,
            reply_consumers: Map::default(),
            parked: Vec::new(),
            reservations: Map::default(),
            consumer_timers: BTreeSet::new(),
            channel_timers: BTreeSet::new(),
            pending_ack_timers: Vec::new(),
            tracker: None,
        }
    }
}

/// A shard's state for one connection.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) user: Name,
    /// Whether the `user_id` property of the connection's publishes may name any user.
    pub(super) is_impersonator: bool,
    pub(super) cancel_notify: bool,
    /// Whether the broker, not the client, is closing the connection; see `Shard::interrupt`.
    pub(super) is_interrupted: bool,
    /// The cluster node that the client is connected to.
    pub(super) node: u64,
    /// Bytes that deliveries may still add to the connection's send buffer; they stop at zero or
    /// below.
    pub(super) credit: i64,
    /// See `Shard::pause_deliveries`.
    pub(super) is_paused: bool,
    /// Advances each time one of the connection's consumers is served; used for fairness.
    pub(super) dispatch_count: u64,
    pub(super) channels: BTreeSet<ChannelId>,
    /// The exclusive queues, which are deleted when the connection closes.
    pub(super) owned: BTreeSet<QueueId>,
    /// The MQTT session that the connection is attached to.
    pub(super) session: Option<(QueueId, SlotIndex)>,
    /// The queue of the last import in the audit trail. An import that waits for room opens a
    /// channel for each attempt.
    pub(super) import_queue: Option<Box<(Name, QueueId)>>,
}

impl Connection {
    /// The credit that deliveries to consumers and subscriptions may use.
    #[inline]
    pub(super) fn delivery_credit(&self) -> i64 {
        if self.is_paused { 0 } else { self.credit }
    }

    /// Deducts outgoing bytes from the connection's flow-control credit.
    pub(super) fn spend_flow_credit(&mut self, bytes: u64) {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        self.credit = self.credit.saturating_sub(bytes);
    }
}

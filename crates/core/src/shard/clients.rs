//! The connections, channels and consumers of a shard.
//!
//! The submodules open and close them (`lifecycle`), check their requests (`permissions`), and
//! implement transactions, direct reply-to and AMQP 1.0 links. `lockout` prevents queues from being
//! deleted while the broker refuses their clients.

pub(crate) mod amqp1_link;
pub(crate) mod direct_reply;
pub(crate) mod lifecycle;
pub(crate) mod lockout;
pub(crate) mod method_ids;
pub(crate) mod permissions;
pub(crate) mod transaction;

use std::collections::BTreeSet;

use menzil_model::{ChannelId, ConnectionId, Map, Name, QueueId};

use super::NO_COMMIT_WAIT;
use super::deliver::fairness::CreditReservation;
use super::queues::QueueRef;
use super::replication::resume::ProgressTracker;
use crate::api::{ChannelKey, Context, Refusal, Reply};
use crate::delivery::{Channel, ChannelMode, Consumer, ConsumerId};
use crate::memory::{SlotIndex, SlotMap};

/// The open connections, channels and consumers. None of this state is durable.
#[derive(Debug)]
pub(crate) struct Clients {
    pub(crate) connections: SlotMap<ConnectionId, Connection>,
    pub(crate) channels: SlotMap<ChannelKey, Channel>,
    /// The slot of the last channel looked up. Most commands in a batch use the same channel.
    pub(crate) last_channel: Option<(ChannelKey, SlotIndex)>,
    pub(crate) consumers: SlotMap<ConsumerId, Consumer>,
    pub(crate) next_consumer: u64,
    pub(crate) withheld_credit: WithheldCredit,
    /// `UnackedLimits::holder_max`, while unacknowledged deliveries are limited to save memory.
    pub(crate) unacked_holder_max: Option<u64>,
    /// The channels that consume direct replies, by reply-to name.
    pub(crate) reply_consumers: Map<Name, ChannelKey>,
    /// Channels that are blocked until a `basic.get` or a replay of retained messages completes.
    pub(crate) blocked_channels: Vec<ChannelKey>,
    /// The part of a connection's `credit` that each queue has reserved while its next messages are
    /// read from disk.
    pub(crate) credit_reservations: Map<QueueId, CreditReservation>,
    /// The deadlines of consumers that have an acknowledgement timeout.
    pub(crate) consumer_timers: BTreeSet<(u64, ConsumerId)>,
    /// The acknowledgement deadlines of channels, for messages fetched with `basic.get`.
    ///
    /// Like `consumer_timers`, the set is ordered by time, so its first element is due next.
    pub(crate) channel_timers: BTreeSet<(u64, ChannelKey)>,
    /// Consumers whose acknowledgement timer starts at the end of the current call into the shard.
    pub(crate) pending_ack_timers: Vec<ConsumerId>,
    /// Tracks how much input has been executed for the clients that can continue on the next leader
    /// of a cluster. It is `None` until that feature is enabled.
    pub(crate) progress_tracker: Option<Box<ProgressTracker>>,
}

impl Clients {
    pub(crate) fn new() -> Self {
        Self {
            connections: SlotMap::default(),
            channels: SlotMap::default(),
            last_channel: None,
            consumers: SlotMap::default(),
            next_consumer: 1,
            withheld_credit: WithheldCredit::default(),
            unacked_holder_max: None,
            reply_consumers: Map::default(),
            blocked_channels: Vec::new(),
            credit_reservations: Map::default(),
            consumer_timers: BTreeSet::new(),
            channel_timers: BTreeSet::new(),
            pending_ack_timers: Vec::new(),
            progress_tracker: None,
        }
    }

    pub(super) fn channel(&mut self, key: ChannelKey) -> Option<&mut Channel> {
        self.channels.get_mut(&key)
    }

    /// Looks up a channel, using the cached slot of the last lookup if possible.
    pub(super) fn channel_mut(&mut self, key: ChannelKey) -> Option<&mut Channel> {
        let slot = self.channel_slot(key)?;
        self.channels.get_by_slot_mut(slot, key)
    }

    #[inline]
    pub(super) fn channel_slot(&mut self, key: ChannelKey) -> Option<SlotIndex> {
        match self.last_channel {
            Some((last, slot)) if last == key => Some(slot),
            Some(_) | None => self.switch_channel(key),
        }
    }

    /// Looks up the slot of a channel and caches it. The progress tracker is told that the channel
    /// is in use, because the commands that follow may change it.
    #[inline(never)]
    fn switch_channel(&mut self, key: ChannelKey) -> Option<SlotIndex> {
        let slot = self.channels.slot_of(&key)?;
        self.last_channel = Some((key, slot));
        if let Some(tracker) = &mut self.progress_tracker {
            tracker.mark_channel_used(key.connection, key.channel.number());
        }
        Some(slot)
    }

    pub(super) fn enable_publisher_confirms(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        nowait: bool,
    ) -> Result<(), Refusal> {
        let Some(channel) = self.channel(key) else {
            return Ok(());
        };
        match channel.mode {
            ChannelMode::Transaction(_) => return Err(Refusal::ConfirmOnTransactional),
            ChannelMode::Confirm { .. } => {}
            ChannelMode::Plain => channel.mode = ChannelMode::Confirm { last: 0 },
        }
        cx.send_reply(key, nowait, NO_COMMIT_WAIT, Reply::ConfirmSelectOk);
        Ok(())
    }
}

/// The values of [`Connection::withheld_credit`].
#[derive(Debug, Default)]
pub(crate) struct WithheldCredit {
    pub(crate) of_sessions: i64,
    pub(crate) of_others: i64,
}

impl WithheldCredit {
    /// Other clients within the process, such as shovels, limit their credit themselves.
    pub(crate) fn of(&self, id: ConnectionId, has_session: bool) -> i64 {
        if has_session {
            self.of_sessions
        } else if id.is_in_process() {
            0
        } else {
            self.of_others
        }
    }
}

/// A shard's state for one connection.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) user: Name,
    /// Whether the `user_id` property of the connection's publishes may name any user.
    pub(crate) is_impersonator: bool,
    /// Whether the client accepts a `basic.cancel` from the broker.
    pub(crate) cancel_notify: bool,
    /// Whether the broker, not the client, is closing the connection; see `Shard::interrupt`.
    pub(crate) is_interrupted: bool,
    /// When an alarm or a backlog last blocked the connection; see `Shard::set_waiting`.
    pub(crate) waited_until: u64,
    /// The cluster node that the client is connected to.
    pub(crate) node: u64,
    /// Bytes that deliveries may still add to the connection's send buffer. Deliveries stop while
    /// this does not exceed `withheld_credit`.
    pub(crate) credit: i64,
    /// The part of the credit that deliveries may not use, because many connections share the memory.
    pub(crate) withheld_credit: i64,
    /// Whether deliveries to the connection are paused, regardless of its credit.
    /// `Shard::pause_deliveries` sets this.
    pub(crate) is_paused: bool,
    /// Advances each time one of the connection's consumers is served; used for fairness.
    pub(crate) dispatch_count: u64,
    pub(crate) channels: BTreeSet<ChannelId>,
    /// The exclusive queues, which are deleted when the connection closes.
    pub(crate) exclusive_queues: BTreeSet<QueueId>,
    /// The MQTT session that the connection is attached to.
    pub(crate) session: Option<QueueRef>,
    /// The name and id of the queue into which this connection last imported messages. It ensures
    /// that one import causes one audit record. It is kept on the connection because an import into
    /// a full queue opens a new channel for each attempt.
    pub(crate) import_queue: Option<Box<(Name, QueueId)>>,
}

impl Connection {
    /// The credit that deliveries to consumers and subscriptions may use.
    #[inline]
    pub(crate) fn delivery_credit(&self) -> i64 {
        if self.is_paused {
            0
        } else {
            self.usable_credit()
        }
    }

    #[inline]
    pub(crate) fn usable_credit(&self) -> i64 {
        self.credit - self.withheld_credit
    }

    /// Deducts outgoing bytes from the connection's flow-control credit.
    pub(crate) fn spend_flow_credit(&mut self, bytes: u64) {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        self.credit = self.credit.saturating_sub(bytes);
    }
}

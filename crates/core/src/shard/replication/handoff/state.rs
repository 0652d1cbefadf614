//! The content of a *handoff*, which is the state that a leader sends to its successor. Each
//! `Moved` type is the exported form of an object of the shard, and its fields mean the same as
//! that object's. Messages are sent in a separate list, and a `message` field is a position in that
//! list.
//!
//! Slots, sizes and counts that follow from other values are left out; the import computes them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use menzil_model::fact::{SeenKey, Shift};
use menzil_model::wire::Reader;
use menzil_model::{ChannelId, ConnectionId, DeliveryTag, Name, QueueId, Sequence, Table};

use super::wire::{HandoffCodec, wire_struct};
use crate::api::ChannelKey;
use crate::api::resume::{ClientId, Progress};
use crate::delivery::{AckTimeout, ConsumerId, Settlement};
use crate::headers::DeadLetterReason;
use crate::mqtt::{Options, RetainedDeliveryCursor, SharedMessageAssignment, TopicRights};
use crate::queue::{HandoffEntry, RecoveredWatermarks};
use crate::stream::ConsumerOffsetTracker;

/// The state of a shard that its journal lacks.
#[derive(Debug)]
pub(super) struct HandoffState {
    pub(super) next_queue_id: u64,
    pub(super) next_consumer_id: u64,
    pub(super) connections: Vec<MovedConnection>,
    /// The consumers of each queue are in dispatch order.
    pub(super) consumers: Vec<MovedConsumer>,
    pub(super) readers: Vec<MovedReader>,
    /// Every queue except streams and the queues that feed a database, in the order of their ids.
    pub(super) queues: Vec<MovedQueue>,
    /// The filter of each shared subscription, and its connected members in round-robin order.
    pub(super) shared_rotations: Vec<(Bytes, Vec<QueueId>)>,
    pub(super) refused_publishes: Vec<MovedRefusedPublish>,
}

#[derive(Debug)]
pub(super) struct MovedConnection {
    pub(super) id: ConnectionId,
    pub(super) client: ClientId,
    /// The number of times that the client has opened a channel.
    pub(super) channel_open_count: u64,
    /// The numbers of executed publishes and requests of each open channel. They may be higher than
    /// the numbers in the replicated log.
    pub(super) progress: Progress,
    pub(super) user: Name,
    pub(super) is_impersonator: bool,
    pub(super) cancel_notify: bool,
    /// The round-robin counter, which advances each time one of the consumers is served.
    pub(super) dispatch_count: u64,
    pub(super) channels: BTreeMap<ChannelId, MovedChannel>,
}

#[derive(Debug)]
pub(super) struct MovedChannel {
    pub(super) last_tag: u64,
    /// The prefetch limit for each new consumer.
    pub(super) prefetch_next: u64,
    /// The prefetch limit that the channel's consumers share.
    pub(super) prefetch_channel: u64,
    /// The number of the last publish in confirm mode, or `None` outside that mode.
    pub(super) last_confirm: Option<u64>,
    pub(super) transaction: Option<MovedTransaction>,
    pub(super) reads_streams: bool,
    pub(super) last_queue: Option<Name>,
    /// The consumer tag and the address of the direct reply-to consumer.
    pub(super) reply_consumer: Option<(Name, Name)>,
    pub(super) deliveries: Vec<MovedDelivery>,
    /// The acknowledgement timeouts of `basic.get` deliveries, by queue.
    pub(super) get_timeouts: BTreeMap<QueueId, AckTimeout>,
}

/// An unacknowledged delivery. Its queue may be deleted, and its consumer cancelled.
#[derive(Clone, Copy, Debug)]
pub(super) struct MovedDelivery {
    pub(super) tag: DeliveryTag,
    pub(super) queue: QueueId,
    pub(super) sequence: Sequence,
    pub(super) consumer: Option<ConsumerId>,
}

#[derive(Debug)]
pub(super) struct MovedTransaction {
    pub(super) publishes: Vec<MovedPublish>,
    pub(super) settlements: Vec<(MovedDelivery, Settlement)>,
    pub(super) bytes: u64,
}

/// A [`crate::delivery::RoutedPublish`] of a transaction.
#[derive(Debug)]
pub(super) struct MovedPublish {
    pub(super) message: usize,
    pub(super) persistent: bool,
    pub(super) ttl: Option<u64>,
    pub(super) priority: u8,
    pub(super) delay: u64,
    pub(super) targets: Vec<QueueId>,
    pub(super) sessions: Vec<(QueueId, Options)>,
    pub(super) shared_queues: Vec<QueueId>,
    pub(super) retain: bool,
    pub(super) reply_addresses: Vec<Name>,
    pub(super) unroutable: bool,
}

#[derive(Debug)]
pub(super) struct MovedConsumer {
    pub(super) id: ConsumerId,
    pub(super) channel: ChannelKey,
    pub(super) tag: Name,
    pub(super) queue: QueueId,
    pub(super) no_ack: bool,
    pub(super) exclusive: bool,
    pub(super) priority: i64,
    pub(super) prefetch: u64,
    /// The connection's `dispatch_count` when this consumer was last served.
    pub(super) last_served: u64,
    pub(super) ack_timeout: Option<Box<AckTimeout>>,
    pub(super) arguments: Table,
}

/// The position of an AMQP consumer in a stream. A consumer whose offset the broker stores keeps
/// its position after a cancellation, until its deliveries are settled.
#[derive(Debug)]
pub(super) struct MovedReader {
    pub(super) stream: QueueId,
    pub(super) consumer: ConsumerId,
    /// The next offset to deliver.
    pub(super) next_offset: u64,
    pub(super) delivered: u64,
    pub(super) progress: Option<ConsumerOffsetTracker>,
}

#[derive(Debug)]
pub(super) struct MovedQueue {
    pub(super) id: QueueId,
    /// The queue is exclusive, or a session that ends with its connection.
    pub(super) ends_with_owner: bool,
    /// The connection that owns the queue or is attached to the session, if it moves.
    pub(super) owner: Option<ConnectionId>,
    pub(super) next_sequence: u64,
    /// The time since which the queue has been unused, for `x-expires`. It is `None` while the
    /// queue has consumers or clients cannot use it.
    pub(super) unused_since: Option<u64>,
    /// Identifies the entries that may have been delivered before an earlier crash.
    pub(super) recovered: RecoveredWatermarks,
    /// The exported entries, in the order of their sequences.
    pub(super) entries: Vec<HandoffEntry>,
    /// The encoded arrival times of all entries.
    pub(super) arrival_times: Vec<Bytes>,
    /// The pending dead letters that the journal records, in order.
    pub(super) journaled_dead_letters: Vec<(Sequence, DeadLetterReason)>,
    /// The pending dead letters that are not in the journal. They follow `journaled_dead_letters`.
    pub(super) transient_dead_letters: Vec<(Sequence, DeadLetterReason)>,
    /// The deduplication keys of transient messages, oldest first.
    pub(super) deduplication_keys: Vec<SeenKey>,
    pub(super) session: Option<Box<MovedSession>>,
}

/// The fields of a [`crate::mqtt::Session`] that the journal lacks, or has only in part.
#[derive(Debug)]
pub(crate) struct MovedSession {
    pub(crate) client: Option<MovedSessionClient>,
    /// Entries before this sequence may belong to a subscription whose permission was revoked.
    pub(crate) revoked_below: Sequence,
    pub(crate) had_will: bool,
    pub(crate) shared_assignments: BTreeMap<Sequence, SharedMessageAssignment>,
    pub(crate) last_shared_queue: QueueId,
    pub(crate) retained_cursors: BTreeMap<Bytes, RetainedDeliveryCursor>,
    pub(crate) retained_subscription_ids: Vec<(Range<Sequence>, u32)>,
    /// The entries in flight, each with whether its PUBREL was sent.
    pub(crate) in_flight: BTreeMap<Sequence, bool>,
    /// The offsets that are added to packet identifiers.
    pub(crate) packet_id_offsets: Vec<Shift>,
    /// The identifiers that await PUBREL, each with whether its message is in the journal.
    pub(crate) awaiting_pubrel: BTreeMap<u16, bool>,
    pub(crate) awaiting_pubcomp: BTreeSet<Sequence>,
    /// The last entry that a QoS 0 message may not overtake.
    pub(crate) qos0_barrier: Sequence,
    pub(crate) dropped_offline: u64,
}

/// The limits and topic permissions of a session's connection.
#[derive(Debug)]
pub(crate) struct MovedSessionClient {
    pub(crate) receive_max: u16,
    /// Whether the client resends a refused publish, as clients before MQTT 5.0 do.
    pub(crate) repeats_refused: bool,
    pub(crate) rights: Option<TopicRights>,
}

/// A refused publish that waits to be dead-lettered.
#[derive(Debug)]
pub(super) struct MovedRefusedPublish {
    /// The queue that refused the message.
    pub(super) refused_by: QueueId,
    pub(super) message: usize,
    pub(super) was_durable: bool,
}

wire_struct! {
    HandoffState {
        next_queue_id, next_consumer_id, connections, consumers, readers, queues, shared_rotations,
        refused_publishes,
    }
    MovedConnection {
        id, client, channel_open_count, progress, user, is_impersonator, cancel_notify,
        dispatch_count, channels,
    }
    MovedChannel {
        last_tag, prefetch_next, prefetch_channel, last_confirm, transaction, reads_streams,
        last_queue, reply_consumer, deliveries, get_timeouts,
    }
    MovedDelivery { tag, queue, sequence, consumer }
    MovedTransaction { publishes, settlements, bytes }
    MovedPublish {
        message, persistent, ttl, priority, delay, targets, sessions, shared_queues, retain,
        reply_addresses, unroutable,
    }
    MovedConsumer {
        id, channel, tag, queue, no_ack, exclusive, priority, prefetch, last_served, ack_timeout,
        arguments,
    }
    MovedReader { stream, consumer, next_offset, delivered, progress }
    MovedQueue {
        id, ends_with_owner, owner, next_sequence, unused_since, recovered, entries, arrival_times,
        journaled_dead_letters, transient_dead_letters, deduplication_keys, session,
    }
    MovedSession {
        client, revoked_below, had_will, shared_assignments, last_shared_queue, retained_cursors,
        retained_subscription_ids, in_flight, packet_id_offsets, awaiting_pubrel, awaiting_pubcomp,
        qos0_barrier, dropped_offline,
    }
    MovedSessionClient { receive_max, repeats_refused, rights }
    MovedRefusedPublish { refused_by, message, was_durable }
}

impl HandoffState {
    /// Gives the connections their new ids, and removes those without one.
    pub(super) fn remap_connection_ids(&mut self, ids: &BTreeMap<ConnectionId, ConnectionId>) {
        let try_remap = |id: &mut ConnectionId| {
            let Some(new_id) = ids.get(id) else {
                return false;
            };
            *id = *new_id;
            true
        };
        self.connections
            .retain_mut(|connection| try_remap(&mut connection.id));
        self.consumers
            .retain_mut(|consumer| try_remap(&mut consumer.channel.connection));
        for queue in &mut self.queues {
            queue.owner = queue.owner.and_then(|owner| ids.get(&owner).copied());
        }
        if !self.readers.is_empty() {
            self.remove_unused_readers();
        }
    }

    /// Removes the stream readers that have neither a consumer nor an unacknowledged delivery.
    fn remove_unused_readers(&mut self) {
        let mut used: BTreeSet<_> = self
            .connections
            .iter()
            .flat_map(|connection| connection.channels.values())
            .flat_map(MovedChannel::all_deliveries)
            .filter_map(|delivery| delivery.consumer)
            .collect();
        used.extend(self.consumers.iter().map(|consumer| consumer.id));
        self.readers
            .retain(|reader| used.contains(&reader.consumer));
    }

    pub(super) fn queue(&self, id: QueueId) -> Option<&MovedQueue> {
        let position = self
            .queues
            .binary_search_by_key(&id, |queue| queue.id)
            .ok()?;
        self.queues.get(position)
    }
}

impl MovedChannel {
    /// Iterates over the unacknowledged deliveries, including those that a transaction settles.
    pub(super) fn all_deliveries(&self) -> impl Iterator<Item = &MovedDelivery> {
        let settlements = self.transaction.iter().flat_map(|open| &open.settlements);
        self.deliveries
            .iter()
            .chain(settlements.map(|(delivery, _)| delivery))
    }
}

impl MovedQueue {
    pub(super) fn entry(&self, sequence: Sequence) -> Option<&HandoffEntry> {
        let position = self
            .entries
            .binary_search_by_key(&sequence, |entry| entry.sequence);
        self.entries.get(position.ok()?)
    }
}

//! Fairness among queues whose consumers share a connection's credit or a channel's prefetch limit.
//!
//! When an exhausted limit has capacity again, the least recently served queue goes first and may
//! use all of it. A queue that must read its next message from disk reserves part of the capacity
//! until the read completes. Otherwise queues with messages in memory would always use it first.
//!
//! Invariant: a queue has at most one reservation, and only while a read for it is in progress.
//!
//! A connection's *credit* is the number of bytes that deliveries may still add to its send buffer.
//! To *schedule* a queue is to have it deliver before the current call into the shard returns.

use std::cmp::Reverse;

use menzil_model::{ConnectionId, QueueId};
use smallvec::SmallVec;

use crate::api::{ChannelKey, Context, DELIVERY_OVERHEAD_BYTES};
use crate::delivery::{ChannelBlockReason, Consumer, ConsumerRef};
use crate::shard::{Clients, Queues, Shard};

/// Connection credit and channel prefetch reserved for a queue while its next messages are read
/// from disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CreditReservation {
    channel: ChannelKey,
    /// The bytes reserved from the connection's credit.
    credit_bytes: u64,
}

impl Shard {
    /// Returns flow-control credit to a connection, as when output was written to its socket.
    pub(crate) fn add_flow_credit(&mut self, cx: &mut Context<'_>, id: ConnectionId, bytes: i64) {
        let Some(connection) = self.clients.connections.get_mut(&id) else {
            return;
        };
        let was_blocked = connection.usable_credit() <= 0;
        let credit = connection.credit.saturating_add(bytes);
        connection.credit = credit.min(saturating_i64(self.settings.credit_bytes));
        let is_unblocked = was_blocked && connection.usable_credit() > 0;
        if !is_unblocked {
            return;
        }

        if let Some(mqtt_queue) = connection.session {
            self.queues
                .schedule_queue_at_slot(mqtt_queue.id, mqtt_queue.slot);
        }
        let order = least_recently_served_queues(self.clients.consumers_of_connection(id));
        self.queues.schedule_queues_in_order(order);
        self.streams
            .schedule_stream_subscriptions(&mut self.queues, id);
        self.resume_blocked_channels_if(cx, |key, reason| {
            key.connection == id && matches!(reason, ChannelBlockReason::Get { .. })
        });
    }

    /// Raises or lowers the bytes that may still be delivered to a connection.
    #[doc(hidden)]
    pub fn change_credit(
        &mut self,
        now: u64,
        id: ConnectionId,
        bytes: i64,
        log: &mut dyn crate::Log,
        effects: &mut dyn crate::Effects,
    ) {
        let mut cx = Context { now, log, effects };
        self.add_flow_credit(&mut cx, id, bytes);
        self.process_pending_work(&mut cx);
    }

    /// Limits the bytes that wait in the send buffer of each MQTT connection to less than
    /// [`crate::ShardSettings::credit_bytes`].
    pub fn set_session_credit(
        &mut self,
        now: u64,
        credit_bytes: u64,
        log: &mut dyn crate::Log,
        effects: &mut dyn crate::Effects,
    ) {
        self.clients.withheld_credit.of_sessions =
            saturating_i64(self.settings.credit_bytes.saturating_sub(credit_bytes));
        self.apply_withheld_credit(&mut Context { now, log, effects });
    }

    /// Like [`Shard::set_session_credit`], for the connections of the other protocols.
    #[doc(hidden)]
    pub fn set_consumer_credit(
        &mut self,
        now: u64,
        credit_bytes: u64,
        log: &mut dyn crate::Log,
        effects: &mut dyn crate::Effects,
    ) {
        self.clients.withheld_credit.of_others =
            saturating_i64(self.settings.credit_bytes.saturating_sub(credit_bytes));
        self.apply_withheld_credit(&mut Context { now, log, effects });
    }

    fn apply_withheld_credit(&mut self, cx: &mut Context<'_>) {
        let ids: Vec<_> = self.clients.connections.iter().map(|(id, _)| *id).collect();
        for id in ids {
            let Some(connection) = self.clients.connections.get_mut(&id) else {
                continue;
            };
            let withheld = self
                .clients
                .withheld_credit
                .of(id, connection.session.is_some());
            let freed = connection.withheld_credit - withheld;
            connection.withheld_credit = withheld;
            if freed > 0 {
                // Granting the freed part schedules the queues that have waited for it.
                connection.credit -= freed;
                self.add_flow_credit(cx, id, freed);
            }
        }
        self.process_pending_work(cx);
    }

    /// Stops or resumes all deliveries to a connection. Its messages wait as they do for a slow
    /// client.
    #[doc(hidden)]
    pub fn pause_deliveries(
        &mut self,
        now: u64,
        id: ConnectionId,
        is_paused: bool,
        log: &mut dyn crate::Log,
        effects: &mut dyn crate::Effects,
    ) {
        let Some(connection) = self.clients.connections.get_mut(&id) else {
            return;
        };
        if connection.is_paused == is_paused {
            return;
        }
        connection.is_paused = is_paused;
        // Granting the credit again schedules the connection's queues.
        let credit = std::mem::take(&mut connection.credit);
        let mut cx = Context { now, log, effects };
        self.add_flow_credit(&mut cx, id, credit);
        self.process_pending_work(&mut cx);
    }

    /// After a disk read, lets the queue deliver with the connection credit that it reserved, and
    /// returns the unused part to other queues.
    pub(crate) fn dispatch_with_reserved_credit(&mut self, cx: &mut Context<'_>, id: QueueId) {
        if !self.queues.by_id.contains_key(&id) {
            // The queue was deleted during the read, and a `basic.get` may still wait for it.
            self.resume_blocked_basic_gets(cx, id);
        }
        let Some(reservation) = self.clients.credit_reservations.remove(&id) else {
            return;
        };

        let key = reservation.channel;
        let Some(connection) = self.clients.connections.get_mut(&key.connection) else {
            return;
        };
        // Other queues may have made the connection's credit negative during the read. Set that
        // balance aside while this queue delivers with its reservation; it is restored below.
        let unreserved_credit = std::mem::replace(
            &mut connection.credit,
            saturating_i64(reservation.credit_bytes) + connection.withheld_credit,
        );
        let mut was_prefetch_exhausted = false;
        if let Some(channel) = self.clients.channels.get_mut(&key) {
            was_prefetch_exhausted = !channel.has_prefetch_capacity();
            channel.prefetch_reservations.retain(|queue| *queue != id);
        }

        if let Some(slot) = self.queues.by_id.slot_of(&id) {
            self.dispatch(cx, id, slot);
        }
        self.resume_blocked_basic_gets(cx, id);
        if was_prefetch_exhausted {
            self.clients.schedule_channel_queues(&mut self.queues, key);
        }
        if let Some(connection) = self.clients.connections.get_mut(&key.connection) {
            let unused_credit = connection.usable_credit();
            connection.credit = unreserved_credit;
            self.add_flow_credit(cx, key.connection, unused_credit);
        }
    }
}

impl Queues {
    /// Schedules the queues ahead of those already scheduled, which would otherwise use up the
    /// freed credit or prefetch.
    fn schedule_queues_in_order(&mut self, order: QueueDispatchOrder) {
        for (id, _) in order.into_iter().rev() {
            if let Some(slot) = self.by_id.slot_of(&id) {
                self.scheduled_queues.push_front((id, slot));
            }
        }
    }
}

impl Clients {
    pub(crate) fn consumers_of_channel(&self, key: ChannelKey) -> impl Iterator<Item = &Consumer> {
        self.channels
            .get(&key)
            .into_iter()
            .flat_map(|channel| channel.consumers.values())
            .filter_map(|id| self.consumers.get(id))
    }

    pub(crate) fn consumers_of_connection(
        &self,
        connection: ConnectionId,
    ) -> impl Iterator<Item = &Consumer> {
        self.connections
            .get(&connection)
            .into_iter()
            .flat_map(|state| state.channels.iter().copied())
            .flat_map(move |channel| {
                self.consumers_of_channel(ChannelKey {
                    connection,
                    channel,
                })
            })
    }

    /// Schedules every queue that the channel consumes from, the least recently served first.
    pub(crate) fn schedule_channel_queues(&self, queues: &mut Queues, key: ChannelKey) {
        queues
            .schedule_queues_in_order(least_recently_served_queues(self.consumers_of_channel(key)));
    }

    /// Reserves connection credit and channel prefetch for a consumer whose next message, of
    /// `next_bytes`, is being read from disk.
    pub(crate) fn reserve_credit_for_consumer(
        &mut self,
        queues: &Queues,
        recipient: ConsumerRef,
        next_bytes: u64,
    ) {
        let Some(consumer) = self
            .consumers
            .get_by_slot(recipient.slot, recipient.consumer)
        else {
            return;
        };

        let id = consumer.queue;
        let key = consumer.channel;
        let is_reserved = self.reserve_flow_credit(queues, id, key, next_bytes);
        if is_reserved
            && let Some(channel) = self.channels.get_mut(&key)
            && channel.prefetch_channel != 0
        {
            channel.prefetch_reservations.push(id);
        }
    }

    /// Reserves connection credit for the messages of one disk read. Returns false if the queue
    /// already has a reservation, or no other queue competes for the connection.
    pub(crate) fn reserve_flow_credit(
        &mut self,
        queues: &Queues,
        id: QueueId,
        key: ChannelKey,
        next_bytes: u64,
    ) -> bool {
        let is_shared = self
            .consumers_of_connection(key.connection)
            .any(|consumer| consumer.queue != id);
        if !is_shared || self.credit_reservations.contains_key(&id) {
            return false;
        }

        let connection = self.connections.get_mut(&key.connection);
        let (Some(connection), Some(queue)) = (connection, queues.by_id.get(&id)) else {
            return false;
        };
        let index = &queue.index;
        let ready_bytes = index.ready_total_bytes() + index.ready_count() * DELIVERY_OVERHEAD_BYTES;
        // Reserve one disk read's worth, but no more than the queue holds or the connection has
        // left. The next message is always covered.
        let credit_bytes = queues
            .content_memory
            .disk_read_batch_bytes()
            .min(ready_bytes)
            .min(u64::try_from(connection.usable_credit()).unwrap_or(0))
            .max(next_bytes + DELIVERY_OVERHEAD_BYTES);
        connection.spend_flow_credit(credit_bytes);
        let reservation = CreditReservation {
            channel: key,
            credit_bytes,
        };
        self.credit_reservations.insert(id, reservation);
        true
    }
}

/// Queues, each with a counter that tells when it last delivered on the connection.
type QueueDispatchOrder = SmallVec<[(QueueId, u64); 8]>;

/// Returns the queues of these consumers, the least recently served first. A queue is ranked by its
/// most recently served consumer, because otherwise a consumer that never gets a message would keep
/// its queue first forever.
fn least_recently_served_queues<'a>(
    consumers: impl Iterator<Item = &'a Consumer>,
) -> QueueDispatchOrder {
    let mut order: QueueDispatchOrder = consumers
        .map(|consumer| (consumer.queue, consumer.last_served))
        .collect();

    // Keep only the most recently served consumer of each queue.
    order.sort_unstable_by_key(|(queue, last_served)| (*queue, Reverse(*last_served)));
    order.dedup_by_key(|(queue, _)| *queue);

    order.sort_unstable_by_key(|(queue, last_served)| (*last_served, *queue));
    order
}

pub(crate) fn saturating_i64(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

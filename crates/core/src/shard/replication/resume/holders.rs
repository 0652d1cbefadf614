//! Keeps a leader's crash from giving one sequence of messages to two consumers.
//!
//! An *ordered queue* has a single active consumer or message groups. A *holder* is a consumer that
//! has not settled its deliveries from a leader that crashed. The new leader has requeued those
//! messages, and does not know which they are. A holder can be cancelled, and a channel that has
//! used `basic.get` counts as a cancelled consumer.
//!
//! Invariant: an ordered queue delivers nothing while an AMQP client has yet to resume, and after
//! that it delivers to a consumer only if no other consumer is a holder.

use std::collections::{BTreeMap, BTreeSet};

use menzil_model::{ConnectionId, Name, QueueId};

use crate::api::resume::{ConsumerState, DeliveryHistory, RelayNotice};
use crate::api::{ChannelKey, Context, Object, Output, Refusal};
use crate::delivery::ConsumerId;
use crate::shard::Shard;
use crate::shard::clients::method_ids::NO_METHOD;

/// How long a holder can keep a queue from delivering before it is cancelled.
const HOLDER_TIMEOUT_MS: u64 = 30_000;
/// How long the queue then still waits, so that the cancellation arrives before the next delivery.
/// They use different connections.
const CANCELLATION_DELAY_MS: u64 = 5000;

const HOLDER_TIMED_OUT: &str = "the leader of the virtual host changed, and the earlier deliveries \
                                were not settled within 30 seconds; open a new channel";
const AMBIGUOUS_SETTLEMENT: &str = "the leader of the virtual host changed, and it is unknown \
                                    whether tag 0 includes the redeliveries; open a new channel";

/// The ordered queues that wait for clients, and the holders in all ordered queues.
#[derive(Debug, Default)]
pub(crate) struct OrderedQueues {
    awaiting_clients: BTreeSet<QueueId>,
    holders: BTreeMap<ChannelKey, Vec<Holder>>,
    /// When the holders are next checked.
    pub(crate) deadline: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Holder {
    consumer: ConsumerId,
    queue: QueueId,
    /// Whether another channel's `basic.get` has returned nothing because of this holder.
    has_blocked_get: bool,
    /// Whether it was cancelled, or its channel was closed, for keeping others waiting.
    has_timed_out: bool,
}

impl OrderedQueues {
    /// Lists the queues in which a channel has a holder.
    pub(super) fn held_by(&self, key: ChannelKey) -> impl Iterator<Item = QueueId> {
        let holders = self.holders.get(&key).into_iter().flatten();
        holders.map(|holder| holder.queue)
    }

    /// Returns whether a channel may use `basic.get` on a queue, and notes the holders that prevent it.
    pub(crate) fn admit_get(&mut self, key: ChannelKey, queue: QueueId) -> bool {
        let mut is_admitted = !self.awaiting_clients.contains(&queue);
        let others = self.holders.iter_mut().filter(|(other, _)| **other != key);
        for holder in others.flat_map(|(_, holders)| holders) {
            if holder.queue == queue {
                holder.has_blocked_get = true;
                is_admitted = false;
            }
        }
        is_admitted
    }
}

impl Shard {
    /// Pauses the ordered queues of a new leader if an AMQP client has yet to resume.
    pub(crate) fn start_awaiting_clients(&mut self) {
        if !self.resumption.has_pending_amqp_clients() {
            return;
        }
        for id in self.queues.by_id.non_dormant_ids() {
            if let Some(queue) = self.queues.by_id.get_mut(&id)
                && queue.consumers.is_ordered()
            {
                queue.consumers.set_awaits_clients(true);
                self.resumption.ordered_queues.awaiting_clients.insert(id);
            }
        }
    }

    /// Ends that pause once every AMQP client has resumed or is abandoned.
    pub(super) fn stop_awaiting_clients(&mut self) {
        if self.resumption.has_pending_amqp_clients() {
            return;
        }
        // Until this index is committed, an abandoned holder could resume on a later leader.
        let closed_index = self.resumption.closed_index();
        for id in std::mem::take(&mut self.resumption.ordered_queues.awaiting_clients) {
            if let Some(queue) = self.queues.by_id.get_mut(&id) {
                queue.consumers.set_awaits_clients(false);
                queue.commit_wait.wait_for_enqueue_commit(closed_index);
                self.queues.schedule_queue(id);
            }
        }
    }

    /// Makes a restored consumer of an ordered queue active again, and records if it is a holder.
    pub(super) fn restore_holder(&mut self, now: u64, key: ChannelKey, state: &ConsumerState) {
        let channel = self.clients.channels.get(&key);
        let Some(&id) = channel.and_then(|channel| channel.consumers.get(&state.tag)) else {
            return;
        };
        let consumers = &self.clients.consumers;
        let queue = consumers
            .get(&id)
            .and_then(|consumer| self.queues.by_id.get_mut(&consumer.queue));
        let Some(queue) = queue.filter(|queue| queue.consumers.is_ordered()) else {
            return;
        };
        let active = queue
            .consumers
            .active_consumer()
            .and_then(|id| consumers.get(&id));
        if state.history == DeliveryHistory::Unsettled {
            if active.is_none_or(|active| active.unsettled == 0) {
                queue.consumers.activate(id);
            }
            let queue = queue.definition.id;
            self.add_holder(now, key, id, queue);
        } else if state.history == DeliveryHistory::Settled && active.is_none() {
            queue.consumers.activate(id);
        }
    }

    /// Records that a channel holds deliveries of `basic.get` or of a cancelled consumer.
    pub(super) fn restore_holder_without_consumer(
        &mut self,
        now: u64,
        key: ChannelKey,
        queue: &Name,
    ) {
        if let Some(queue) = self.queue_id(queue.as_bytes()) {
            let unused = ConsumerId(self.clients.next_consumer);
            self.clients.next_consumer += 1;
            self.add_holder(now, key, unused, queue);
        }
    }

    fn add_holder(&mut self, now: u64, key: ChannelKey, consumer: ConsumerId, id: QueueId) {
        if let Some(queue) = self.queues.by_id.get_mut(&id)
            && queue.consumers.is_ordered()
        {
            queue.consumers.add_holder(consumer);
            let state = &mut self.resumption.ordered_queues;
            state.holders.entry(key).or_default().push(Holder {
                consumer,
                queue: id,
                has_blocked_get: false,
                has_timed_out: false,
            });
            state.deadline = Some(now + HOLDER_TIMEOUT_MS);
        }
    }

    /// Counts deliveries of an earlier leader against the prefetch limit of a channel's only consumer.
    pub(super) fn reserve_prefetch(&mut self, key: ChannelKey, count: u64) {
        if count > 0
            && let Some(channel) = self.clients.channels.get(&key)
            && let Some(&id) = channel.consumers.values().next()
            && let Some(consumer) = self.clients.consumers.get_mut(&id)
        {
            consumer.unsettled += count;
            self.resumption.reserved_prefetch.insert(key, (id, count));
        }
    }

    fn release_prefetch(&mut self, key: ChannelKey) {
        if let Some((id, count)) = self.resumption.reserved_prefetch.remove(&key)
            && let Some(consumer) = self.clients.consumers.get_mut(&id)
        {
            consumer.unsettled -= count;
            self.queues.schedule_queue(consumer.queue);
        }
    }

    pub(crate) fn handle_relay_notice(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        notice: RelayNotice,
    ) {
        let Some(channel) = self.clients.channels.get(&key) else {
            return;
        };
        match notice {
            // This notice was resent after another crash, and the client has later deliveries.
            RelayNotice::Settled(tag) if tag < channel.previous_leader_last_tag => {}
            RelayNotice::Settled(_) => self.release_holders_if(key, |_, _| true),
            RelayNotice::ReleasePrefetch => self.release_prefetch(key),
            RelayNotice::AmbiguousSettlement => {
                let first = channel.consumers.values().next();
                if let Some(consumer) = first.and_then(|id| self.clients.consumers.get(id)) {
                    self.close_resumed_channel(cx, key, consumer.queue, AMBIGUOUS_SETTLEMENT);
                }
            }
        }
    }

    /// Ends the wait for a channel that is closing, unless its client has yet to learn of a timeout.
    pub(crate) fn forget_stale_deliveries(&mut self, key: ChannelKey) {
        self.release_prefetch(key);
        let holders = self.resumption.ordered_queues.holders.get_mut(&key);
        match holders {
            Some(holders) if holders.iter().any(|holder| holder.has_timed_out) => {
                for holder in holders {
                    holder.has_timed_out = true;
                }
            }
            Some(_) => self.release_holders_if(key, |_, _| true),
            None => {}
        }
    }

    fn release_holders_if(&mut self, key: ChannelKey, condition: impl Fn(&Self, &Holder) -> bool) {
        let holders = self.resumption.ordered_queues.holders.remove(&key);
        for holder in holders.unwrap_or_default() {
            if !condition(self, &holder) {
                let state = &mut self.resumption.ordered_queues;
                state.holders.entry(key).or_default().push(holder);
            } else if let Some(queue) = self.queues.by_id.get_mut(&holder.queue) {
                queue.consumers.remove_holder(holder.consumer);
                self.queues.schedule_queue(holder.queue);
            }
        }
    }

    /// Whether a queue waits for a holder on this connection, or would do so for its next consumer.
    /// A handoff cannot express that.
    pub(crate) fn has_blocking_holder(&self, connection: ConnectionId) -> bool {
        self.resumption
            .ordered_queues
            .holders
            .iter()
            .filter(|(key, _)| key.connection == connection)
            .flat_map(|(_, holders)| holders)
            .filter(|holder| self.queues.by_id.contains_key(&holder.queue))
            .any(|holder| !self.is_consuming(holder) || self.is_blocking_holder(holder))
    }

    fn is_blocking_holder(&self, holder: &Holder) -> bool {
        self.queues.by_id.get(&holder.queue).is_some_and(|queue| {
            queue.consumers.has_recipient_other_than(holder.consumer)
                || (holder.has_blocked_get && !self.is_consuming(holder))
        })
    }

    fn is_consuming(&self, holder: &Holder) -> bool {
        self.clients.consumers.contains_key(&holder.consumer)
    }

    /// At the deadline, cancels the holders for which others wait, and releases those that were
    /// cancelled at the previous one. Other holders have received their messages again if they are
    /// consuming, and otherwise remain.
    pub(crate) fn time_out_holders(&mut self, cx: &mut Context<'_>) {
        let state = &mut self.resumption.ordered_queues;
        if state.deadline.take_if(|at| *at <= cx.now).is_none() {
            return;
        }
        for key in state.holders.keys().copied().collect::<Vec<_>>() {
            self.release_holders_if(key, |shard, holder| {
                holder.has_timed_out
                    || (shard.is_consuming(holder) && !shard.is_blocking_holder(holder))
            });
            let holders = self.resumption.ordered_queues.holders.get(&key).cloned();
            for holder in holders.unwrap_or_default() {
                if self.is_blocking_holder(&holder) {
                    self.cancel_holder(cx, key, holder);
                }
            }
        }
        let state = &mut self.resumption.ordered_queues;
        if !state.holders.is_empty() {
            state.deadline = Some(cx.now + CANCELLATION_DELAY_MS);
        }
    }

    fn cancel_holder(&mut self, cx: &mut Context<'_>, key: ChannelKey, holder: Holder) {
        let holders = self.resumption.ordered_queues.holders.get_mut(&key);
        for other in holders.into_iter().flatten() {
            other.has_timed_out |= other.consumer == holder.consumer;
        }
        let connection = self.clients.connections.get(&key.connection);
        if connection.is_some_and(|connection| connection.cancel_notify)
            && let Some(consumer) = self.clients.consumers.get(&holder.consumer)
        {
            let consumer_tag = consumer.tag.clone();
            cx.send_to_channel(key, self.topology_index, Output::Cancelled { consumer_tag });
            self.remove_consumer(cx, holder.consumer);
        } else if self.clients.channels.contains_key(&key) {
            self.close_resumed_channel(cx, key, holder.queue, HOLDER_TIMED_OUT);
        }
    }

    /// Closes a channel because of its deliveries from a queue. The client is not at fault, so the
    /// close counts no failed delivery and deletes no durable auto-delete queue.
    fn close_resumed_channel(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        queue: QueueId,
        reason: &str,
    ) {
        let Some(queue) = self.queues.by_id.get(&queue) else {
            return;
        };
        let refusal = Refusal::InvalidArgument {
            object: Object::Queue(queue.definition.name.clone()),
            argument: Name::from("delivery-tag"),
            reason: reason.to_owned(),
        };
        let Some(connection) = self.clients.connections.get_mut(&key.connection) else {
            return;
        };
        let was_interrupted = std::mem::replace(&mut connection.is_interrupted, true);
        self.refuse_request(cx, key, refusal, NO_METHOD);
        if let Some(connection) = self.clients.connections.get_mut(&key.connection) {
            connection.is_interrupted = was_interrupted;
        }
    }
}

//! Keeps a leader's crash from giving one sequence of messages to two consumers.
//!
//! An *ordered queue* has a single active consumer or message groups. A *holder* is a consumer that
//! has not settled its deliveries from a leader that crashed. The new leader has requeued those
//! messages, and does not know which they are.
//!
//! Invariant: an ordered queue delivers nothing while an AMQP client has yet to resume, and after
//! that it delivers to a consumer only if no other consumer is a holder.

use std::collections::BTreeSet;

use menzil_model::{ConnectionId, Name, QueueId};

use crate::api::resume::{ConsumerState, DeliveryHistory, RelayNotice};
use crate::api::{ChannelKey, Context, Object, Output, Refusal};
use crate::delivery::ConsumerId;
use crate::shard::Shard;
use crate::shard::clients::method_ids::NO_METHOD;

/// How long a holder can keep a queue from delivering before it is cancelled.
const HOLDER_TIMEOUT_MS: u64 = 30_000;

const HOLDER_TIMED_OUT: &str = "the leader of the virtual host changed, and the earlier deliveries \
                                were not settled within 30 seconds; open a new channel";
const AMBIGUOUS_SETTLEMENT: &str = "the leader of the virtual host changed, and it is unknown \
                                    whether tag 0 includes the redeliveries; open a new channel";

/// The ordered queues that wait for clients, and the holders in all ordered queues.
#[derive(Debug, Default)]
pub(crate) struct OrderedQueues {
    awaiting_clients: BTreeSet<QueueId>,
    holders: BTreeSet<ConsumerId>,
    /// When the wait for the holders ends.
    pub(crate) deadline: Option<u64>,
}

impl Shard {
    /// Pauses the ordered queues of a new leader if an AMQP client has yet to resume.
    pub(crate) fn start_awaiting_clients(&mut self) {
        if !self.resumption.has_pending_amqp_clients() {
            return;
        }
        for id in self.queues.by_id.keys().copied().collect::<Vec<_>>() {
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
        for id in std::mem::take(&mut self.resumption.ordered_queues.awaiting_clients) {
            if let Some(queue) = self.queues.by_id.get_mut(&id) {
                queue.consumers.set_awaits_clients(false);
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
            queue.consumers.add_holder(id);
            self.resumption.ordered_queues.holders.insert(id);
            self.resumption.ordered_queues.deadline = Some(now + HOLDER_TIMEOUT_MS);
        } else if state.history == DeliveryHistory::Settled && active.is_none() {
            queue.consumers.activate(id);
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
        let consumers: Vec<_> = channel.consumers.values().copied().collect();
        match notice {
            // This notice was resent after another crash, and the client has later deliveries.
            RelayNotice::Settled(tag) if tag < channel.previous_leader_last_tag => {}
            RelayNotice::Settled(_) => {
                for id in consumers {
                    self.release_holder(id);
                }
            }
            RelayNotice::AmbiguousSettlement => {
                if let Some(id) = consumers.first() {
                    self.close_channel_of(cx, *id, AMBIGUOUS_SETTLEMENT);
                }
            }
        }
    }

    fn release_holder(&mut self, id: ConsumerId) {
        if self.resumption.ordered_queues.holders.remove(&id)
            && let Some(consumer) = self.clients.consumers.get(&id)
            && let Some(queue) = self.queues.by_id.get_mut(&consumer.queue)
        {
            queue.consumers.remove_holder(id);
            self.queues.schedule_queue(consumer.queue);
        }
    }

    /// Whether a queue waits for a holder on this connection. A handoff cannot express that.
    pub(crate) fn has_blocking_holder(&self, connection: ConnectionId) -> bool {
        self.resumption.ordered_queues.holders.iter().any(|id| {
            let consumer = self.clients.consumers.get(id);
            consumer.is_some_and(|consumer| consumer.channel.connection == connection)
                && self.is_blocking_holder(*id)
        })
    }

    fn is_blocking_holder(&self, id: ConsumerId) -> bool {
        self.clients
            .consumers
            .get(&id)
            .and_then(|consumer| self.queues.by_id.get(&consumer.queue))
            .is_some_and(|queue| queue.consumers.has_recipient_other_than(id))
    }

    /// At the deadline, cancels the holders for which other consumers wait. The remaining holders
    /// have received their messages again.
    pub(crate) fn time_out_holders(&mut self, cx: &mut Context<'_>) {
        let state = &mut self.resumption.ordered_queues;
        if state.deadline.take_if(|at| *at <= cx.now).is_none() {
            return;
        }
        for id in state.holders.clone() {
            if self.is_blocking_holder(id) {
                self.cancel_holder(cx, id);
            }
            self.release_holder(id);
        }
    }

    fn cancel_holder(&mut self, cx: &mut Context<'_>, id: ConsumerId) {
        let Some(consumer) = self.clients.consumers.get(&id) else {
            return;
        };
        let key = consumer.channel;
        let connection = self.clients.connections.get(&key.connection);
        if connection.is_some_and(|connection| connection.cancel_notify) {
            let consumer_tag = consumer.tag.clone();
            cx.send_to_channel(key, self.topology_index, Output::Cancelled { consumer_tag });
            self.remove_consumer(cx, id);
        } else {
            self.close_channel_of(cx, id, HOLDER_TIMED_OUT);
        }
    }

    /// Closes a consumer's channel. The client is not at fault, so the close counts no failed
    /// delivery and deletes no durable auto-delete queue.
    fn close_channel_of(&mut self, cx: &mut Context<'_>, id: ConsumerId, reason: &str) {
        let Some(consumer) = self.clients.consumers.get(&id) else {
            return;
        };
        let Some(queue) = self.queues.by_id.get(&consumer.queue) else {
            return;
        };
        let key = consumer.channel;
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

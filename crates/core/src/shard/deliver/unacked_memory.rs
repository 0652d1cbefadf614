//! Suspends deliveries to clients whose unacknowledged messages use up the node's memory.
//!
//! While memory is short, the node periodically measures all shards and passes [`UnackedLimits`] to
//! them. Each consumer and MQTT client then has an *allowance*, which acts as a prefetch limit.
//!
//! Invariant: automatic acknowledgements are never limited, and nothing is requeued.

use menzil_model::{ConnectionId, Map, QueueId};

use super::unacked_limits::{ALLOWANCE_MIN, UnackedLimits, UnackedUsage};
use crate::api::{ChannelKey, Context, Effects, Log};
use crate::delivery::{Channel, ChannelMode, Consumer};
use crate::mqtt::Session;
use crate::shard::queues::QueueRef;
use crate::shard::{Clients, Queues, Shard};

impl Shard {
    /// Adds the shard's deliveries to `usage`. Returns whether [`Shard::limit_unacked`] can have an
    /// effect.
    #[doc(hidden)]
    pub fn measure_unacked(&self, usage: &mut UnackedUsage) -> bool {
        let clients = &self.clients;
        clients.measure_consumers(usage);
        let channels = clients
            .channels
            .values()
            .map(|channel| clients.unacked_without_consumer(channel));
        let sessions = self
            .connected_sessions()
            .map(|(_, session)| session.in_flight.len() as u64);
        let counts = channels.chain(sessions);
        usage
            .by_holder
            .extend(counts.filter(|count| *count >= ALLOWANCE_MIN));
        clients.connections.len() > 0 || clients.unacked_holder_max.is_some()
    }

    /// Sets the allowances of all clients. Without limits, it removes them.
    #[doc(hidden)]
    pub fn limit_unacked(
        &mut self,
        now: u64,
        limits: Option<&UnackedLimits>,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        self.clients.unacked_holder_max = limits.map(|limits| limits.holder_max);
        self.queues.suspension_count = limits.map_or(u64::MAX, |limits| limits.holder_max);
        self.clients.limit_consumers(&mut self.queues, limits);
        self.limit_sessions(limits.map_or(u64::MAX, |limits| limits.holder_max));
        self.process_pending_work(&mut Context { now, log, effects });
    }

    /// Returns the connections that have a suspended channel or MQTT session, each with the
    /// deliveries that these hold.
    #[doc(hidden)]
    pub fn suspended_connections(&self) -> Map<ConnectionId, u64> {
        let mut found = Map::default();
        if self.clients.unacked_holder_max.is_none() {
            return found;
        }
        for (key, channel) in self.clients.channels.iter() {
            if self.clients.is_channel_suspended(*key) {
                *found.entry(key.connection).or_default() += unacked_count(channel);
            }
        }
        for (_, session) in self.connected_sessions() {
            if let Some(client) = session.connection
                && client.in_flight_max < client.receive_max
                && session.is_in_flight_limit_reached(&client)
            {
                found.insert(client.connection, session.in_flight.len() as u64);
            }
        }
        found
    }

    /// Omits dormant sessions, which have neither deliveries nor an allowance.
    fn connected_sessions(&self) -> impl Iterator<Item = (QueueRef, &Session)> {
        self.clients.connections.values().filter_map(|connection| {
            let session_ref = connection.session?;
            let queue = self
                .queues
                .by_id
                .get_non_dormant(session_ref.slot, session_ref.id)?;
            Some((session_ref, queue.role.session()?))
        })
    }

    fn limit_sessions(&mut self, allowance: u64) {
        let allowance = u16::try_from(allowance).unwrap_or(u16::MAX);
        let changes: Vec<_> = self
            .connected_sessions()
            .filter_map(|(session_ref, session)| {
                let client = session.connection?;
                let limit = client.receive_max.min(allowance);
                (limit != client.in_flight_max).then_some((session_ref, limit))
            })
            .collect();
        for (session_ref, limit) in changes {
            if let Some(queue) = self.queues.by_id.get_by_ref_mut(session_ref)
                && let Some(session) = queue.role.session_mut()
                && let Some(client) = &mut session.connection
            {
                client.in_flight_max = limit;
                self.queues.schedule_queue(session_ref.id);
            }
        }
    }
}

impl Clients {
    /// Whether the channel holds too many deliveries from `basic.get` and cancelled consumers. An
    /// operator's request, which comes from within this process, is exempt.
    pub(super) fn is_channel_suspended(&self, key: ChannelKey) -> bool {
        let Some(limit) = self.unacked_holder_max else {
            return false;
        };
        !key.connection.is_in_process()
            && self.channels.get(&key).is_some_and(|channel| {
                unacked_count(channel) >= limit && self.unacked_without_consumer(channel) >= limit
            })
    }

    /// Returns the allowance of a new consumer until the next [`Shard::limit_unacked`].
    pub(super) fn initial_allowance(&self, key: ChannelKey, no_ack: bool) -> u64 {
        if no_ack || self.unacked_holder_max.is_none() {
            u64::MAX
        } else if self.is_channel_suspended(key) {
            0
        } else {
            ALLOWANCE_MIN
        }
    }

    fn unacked_without_consumer(&self, channel: &Channel) -> u64 {
        let with_consumer = channel
            .consumers
            .values()
            .filter_map(|id| self.consumers.get(id))
            .map(|consumer| consumer.unsettled)
            .sum();
        unacked_count(channel).saturating_sub(with_consumer)
    }

    fn measure_consumers(&self, usage: &mut UnackedUsage) {
        let mut by_queue: Map<QueueId, u64> = Map::default();
        for consumer in self.consumers.values() {
            if consumer.unsettled < ALLOWANCE_MIN {
                continue;
            }
            if let Some(prefetch) = self.lowest_prefetch(consumer) {
                if prefetch <= ALLOWANCE_MIN {
                    continue;
                }
                *usage.remaining_by_prefetch.entry(prefetch).or_default() +=
                    prefetch.saturating_sub(consumer.unsettled);
            }
            *by_queue.entry(consumer.queue).or_default() += consumer.unsettled;
        }
        usage.by_holder.extend(by_queue.into_values());
    }

    /// Returns the lower of the prefetch limits of the consumer and its channel, if there is any.
    fn lowest_prefetch(&self, consumer: &Consumer) -> Option<u64> {
        let channel = self
            .channels
            .get_by_slot(consumer.channel_slot, consumer.channel)?;
        [consumer.prefetch, channel.prefetch_channel]
            .into_iter()
            .filter(|limit| *limit != 0)
            .min()
    }

    fn limit_consumers(&mut self, queues: &mut Queues, limits: Option<&UnackedLimits>) {
        let mut allowances = Vec::new();
        for (key, channel) in self.channels.iter() {
            let is_suspended = self.is_channel_suspended(*key);
            for id in channel.consumers.values() {
                if let Some(consumer) = self.consumers.get(id)
                    && !consumer.no_ack
                {
                    let allowance = match limits {
                        None => u64::MAX,
                        Some(_) if is_suspended => 0,
                        Some(limits) => self.allowance_of(consumer, queues, limits),
                    };
                    allowances.push((*id, allowance));
                }
            }
        }
        for (id, allowance) in allowances {
            if let Some(consumer) = self.consumers.get_mut(&id) {
                let had_capacity = consumer.has_prefetch_capacity();
                consumer.unsettled_max = Consumer::unsettled_limit(consumer.prefetch, allowance);
                if consumer.has_prefetch_capacity() != had_capacity {
                    queues.schedule_queue(consumer.queue);
                }
            }
        }
    }

    fn allowance_of(&self, consumer: &Consumer, queues: &Queues, limits: &UnackedLimits) -> u64 {
        let consumer_count = queues
            .by_id
            .get(&consumer.queue)
            .map_or(1, |queue| queue.consumers.eligible_consumers().len());
        limits.consumer_allowance(self.lowest_prefetch(consumer), consumer_count as u64)
    }
}

/// Includes the deliveries whose settlement waits for the commit of a transaction.
fn unacked_count(channel: &Channel) -> u64 {
    let uncommitted = match &channel.mode {
        ChannelMode::Transaction(transaction) => transaction.settlements.len(),
        ChannelMode::Plain | ChannelMode::Confirm { .. } => 0,
    };
    (channel.deliveries.len() + uncommitted) as u64
}

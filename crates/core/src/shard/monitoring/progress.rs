//! Counters that, read periodically, show whether a consumer makes progress.

use super::Shard;
use crate::shard::ConsumerView;

/// Counters that show whether a consumer makes progress. The shard keeps them anyway, so they add
/// no cost to deliveries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerProgress {
    /// The consumer's identifier, which is unique in the shard and never reused.
    pub id: u64,
    /// The number of the consumer's unacknowledged deliveries.
    pub unsettled: u64,
    /// A number that changes whenever the consumer receives messages; 0 before its first delivery.
    pub last_turn: u64,
    /// Deliveries on its channel that were acknowledged, rejected or requeued.
    pub channel_settled: u64,
    /// Deliveries on the consumer's channel that were acknowledged.
    pub channel_acks: u64,
    /// Ready messages in its queue, or its lag in a stream.
    pub queue_ready: u64,
    /// Whether this is the only consumer on its channel.
    pub is_alone: bool,
    /// Whether the consumer uses automatic acknowledgement.
    pub no_ack: bool,
    /// Whether the consumer has reached its prefetch limit or its socket is full.
    pub is_blocked: bool,
    /// Whether another consumer is the queue's single active consumer.
    pub is_standby: bool,
    /// Whether the consumer gets nothing, because it holds many deliveries while memory is short.
    pub is_suspended: bool,
    /// Whether the consumer's queue is paused.
    pub is_queue_paused: bool,
}

impl Shard {
    /// The counters of a consumer, unless it has been cancelled.
    pub fn consumer_progress(&self, view: &ConsumerView) -> Option<ConsumerProgress> {
        let channel = self.clients.channels.get(&view.channel)?;
        let id = channel.consumers.get(&view.tag)?;
        let consumer = self.clients.consumers.get(id)?;
        let queue = self.queues.by_id.get(&consumer.queue)?;
        let counts = channel.delivery_counts();
        let manual_ack_deliveries = counts.deliver + counts.get;
        Some(ConsumerProgress {
            id: id.0,
            unsettled: consumer.unsettled,
            last_turn: consumer.last_served,
            channel_settled: manual_ack_deliveries.saturating_sub(channel.deliveries.len() as u64),
            channel_acks: counts.ack,
            queue_ready: self.streams.backlog_of(queue, *id),
            is_alone: channel.consumers.len() == 1,
            no_ack: view.no_ack,
            is_suspended: consumer.is_suspended(),
            is_queue_paused: queue.is_paused(),
            is_blocked: view.is_blocked,
            is_standby: view.single_active == Some(false),
        })
    }
}

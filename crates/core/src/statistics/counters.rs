//! The counters of a shard.

use super::traffic::{Consumed, DeliveryCounters};

/// Counters of one shard since the process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Publishes received, whether routed or not.
    pub published: u64,
    /// Publishes that reached at least one queue.
    pub routed: u64,
    /// Unroutable publishes that were dropped because they were not mandatory.
    pub unroutable_dropped: u64,
    /// Publishes returned to their publisher.
    pub unroutable_returned: u64,
    /// The number of MQTT will messages included in `published`.
    pub wills: u64,
    /// The number of MQTT will messages included in `routed`.
    pub wills_routed: u64,
    /// The number of MQTT will messages included in `unroutable_dropped`.
    pub wills_dropped: u64,
    /// Publishes that a delayed-message exchange held for later delivery.
    pub delayed: u64,
    /// Delayed messages that were forwarded when due.
    pub undelayed: u64,
    /// Delayed messages that were unroutable when due.
    pub unroutable_delayed: u64,
    /// Delayed messages that a queue refused when due. They wait and are retried.
    pub delays_refused: u64,
    /// Delayed messages that were cancelled.
    pub delays_cancelled: u64,
    /// Publishes that a queue refused.
    pub refused: u64,
    /// Messages that a queue dropped as duplicates.
    pub deduplicated: u64,
    /// MQTT messages that reached no AMQP queue because their topic is too long for a routing key.
    pub topics_without_key: u64,
    /// Positive publisher confirms.
    pub confirmed: u64,
    /// Negative publisher confirms.
    pub nacked: u64,
    /// Deliveries, including `basic.get`.
    pub delivered: u64,
    /// Deliveries that were marked as redelivered.
    pub redelivered: u64,
    /// Acknowledgements, including automatic ones.
    pub acknowledged: u64,
    /// Rejections without requeue.
    pub rejected: u64,
    /// Entries requeued.
    pub requeued: u64,
    /// Entries whose time to live ended.
    pub expired: u64,
    /// Entries that a length limit dropped.
    pub overflowed: u64,
    /// Entries that exceeded a delivery limit.
    pub limited: u64,
    /// Dead letters that reached a queue.
    pub dead_lettered: u64,
    /// Dead letters that were dropped because the exchange was missing, they were unroutable, or
    /// they would form a cycle.
    pub dead_letters_dropped: u64,
    /// Dead letters that a queue refused and that were not retried.
    pub dead_letters_refused: u64,
    /// Messages whose journal record could not be read.
    pub damaged: u64,
    /// Messages read back from the journal.
    pub fetched: u64,
    /// Consumers cancelled for leaving a delivery unsettled too long.
    pub consumers_timed_out: u64,
    /// QoS 0 messages that MQTT sessions or shared subscriptions dropped because no client was
    /// connected.
    pub session_offline_dropped: u64,
    /// Messages, oldest or newest, that MQTT sessions or shared subscriptions dropped at their
    /// limit.
    pub session_limit_dropped: u64,
    /// Sessions that expired because their clients were offline for too long.
    pub sessions_expired: u64,
    /// Channels that were opened.
    pub channels_opened: u64,
    /// Channels that were closed.
    pub channels_closed: u64,
    /// `queue.declare` requests, including those for existing queues.
    pub queues_declared: u64,
    /// Queues that were created.
    pub queues_created: u64,
    /// Queues that were deleted.
    pub queues_deleted: u64,
    /// Counts of `no-ack`, redelivered and `basic.get` deliveries; see [`Counters::consumed`].
    pub manners: DeliveryCounters,
    /// Requests refused.
    pub refusals: u64,
}

impl Counters {
    /// Returns the delivery and acknowledgement counts, under RabbitMQ's names.
    pub fn consumed(&self) -> Consumed {
        Consumed {
            redeliver: self.redelivered,
            ..self
                .manners
                .counts_by_kind(self.delivered, self.acknowledged)
        }
    }
}

crate::add_by_field!(Counters:
    published routed unroutable_dropped unroutable_returned wills wills_routed wills_dropped delayed
    undelayed unroutable_delayed delays_refused delays_cancelled refused deduplicated
    topics_without_key confirmed nacked delivered redelivered acknowledged rejected requeued expired
    overflowed limited dead_lettered dead_letters_dropped dead_letters_refused damaged fetched
    consumers_timed_out session_offline_dropped session_limit_dropped sessions_expired
    channels_opened channels_closed queues_declared queues_created queues_deleted manners refusals);

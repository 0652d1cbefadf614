//! Flow control for a subscription: the consumers of one channel, and when settlements may be sent.
//!
//! A *settlement* is an ack, requeue or rejection. A consumer's *credit* is the total number of
//! messages that the broker may send it: its prefetch, plus one for each settlement.
//!
//! A subscription may have a *quota*, which is the exact number of messages to receive. A
//! consumer's prefetch cannot be lowered as the quota runs out, so two consumers are used. The
//! `bulk` consumer gets credit for all messages but the last. It is then replaced by the `tail`
//! consumer, which has a prefetch of 1 and is cancelled before the last message is settled. `tail`
//! starts before `bulk` is cancelled, so that an auto-delete queue is not deleted.
//!
//! Invariant: the broker never has credit for more than `quota` messages on this channel.

use std::collections::VecDeque;
use std::time::Duration;

use menzil_amqp_codec::methods::{
    BasicAck, BasicCancel, BasicConsume, BasicQos, BasicReject, Method,
};
use tokio::time::Instant;

use crate::connection::Connection;
use crate::{Error, SubscriptionOptions};

const BULK_CONSUMER_TAG: &[u8] = b"menzil-client";
const TAIL_CONSUMER_TAG: &[u8] = b"menzil-client-tail";
/// How long settlements wait for `bulk` to use its credit before it is cancelled. The wait is
/// needed because RabbitMQ's quorum queues requeue messages that are on their way to a cancelled
/// consumer.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Settlement {
    Ack,
    Requeue,
    Reject,
}

pub(super) struct FlowControl<'a> {
    queue: &'a [u8],
    arguments: &'a [u8],
    stage: Stage,
    prefetch: u16,
    /// The maximum number of messages to receive on this channel.
    quota: u64,
    /// How many messages `bulk` may have been sent.
    bulk_credit: u64,
    received_count: u64,
    /// The tag of the newest delivery to `tail`.
    last_tail_delivery_tag: u64,
    /// How many `basic.qos` requests have no reply yet.
    pub(super) qos_pending: u32,
    /// The tag that the broker generates for the only consumer of a stream.
    stream_consumer_tag: Option<Vec<u8>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// `bulk` is receiving, and settlements are sent at once.
    Bulk,
    /// `bulk` gets no more credit, so settlements wait until it has used its credit or this time
    /// has passed.
    Draining(Instant),
    /// `tail` is starting, but `bulk` may receive messages until `basic.cancel-ok`.
    Switching,
    /// Only `tail` is receiving.
    Tail,
    Cancelled,
}

impl<'a> FlowControl<'a> {
    pub(super) fn new(options: &'a SubscriptionOptions, quota: Option<u64>) -> Result<Self, Error> {
        let quota = quota.unwrap_or(u64::MAX);
        let all_but_last = u16::try_from(quota.saturating_sub(1)).unwrap_or(u16::MAX);
        let prefetch = options.prefetch.min(all_but_last).max(1);
        Ok(Self {
            queue: options.queue.validated_bytes("the queue name")?,
            arguments: options.arguments.validated_bytes("arguments")?,
            stage: match (quota, prefetch) {
                (0, _) => Stage::Cancelled,
                // With a prefetch of 1, `tail` can serve the whole quota.
                (_, 1) => Stage::Tail,
                _ => Stage::Bulk,
            },
            prefetch,
            quota,
            bulk_credit: prefetch.into(),
            received_count: 0,
            last_tail_delivery_tag: 0,
            qos_pending: 0,
            stream_consumer_tag: None,
        })
    }

    /// Creates the flow control for a stream, which needs no quota, because extra deliveries do not
    /// change a stream. The consumer tag is empty until the broker has generated it.
    pub(super) fn for_stream(options: &'a SubscriptionOptions, tag: &[u8]) -> Result<Self, Error> {
        Ok(Self {
            stream_consumer_tag: Some(tag.to_vec()),
            ..Self::new(options, None)?
        })
    }

    /// The requests that start the current consumer.
    pub(super) fn start_requests(&self) -> Vec<Method<'a>> {
        let (consumer_tag, prefetch_count) = match self.stage {
            // An empty consumer tag makes the broker generate one.
            _ if self.stream_consumer_tag.is_some() => (b"".as_slice(), self.prefetch),
            Stage::Bulk | Stage::Draining(_) => (BULK_CONSUMER_TAG, self.prefetch),
            Stage::Switching | Stage::Tail => (TAIL_CONSUMER_TAG, 1),
            Stage::Cancelled => return Vec::new(),
        };
        let consume = Method::BasicConsume(BasicConsume {
            ticket: 0,
            queue: self.queue,
            consumer_tag,
            no_local: false,
            no_ack: false,
            exclusive: false,
            nowait: false,
            arguments: self.arguments,
        });
        vec![qos(prefetch_count), consume]
    }

    /// When `send_settlements` must be called even if nothing else happens.
    pub(super) fn deadline(&self) -> Option<Instant> {
        match self.stage {
            Stage::Draining(deadline) => Some(deadline),
            Stage::Bulk | Stage::Switching | Stage::Tail | Stage::Cancelled => None,
        }
    }

    pub(super) fn on_delivery(&mut self, consumer_tag: &[u8], delivery_tag: u64) {
        self.received_count += 1;
        if consumer_tag == TAIL_CONSUMER_TAG {
            self.last_tail_delivery_tag = delivery_tag;
        }
    }

    /// Sends a `basic.qos`, whose reply shows that the broker has read the earlier methods. It does
    /// not affect running consumers.
    pub(super) fn ping(&mut self, connection: &mut Connection) {
        connection.send(&qos(1));
        self.qos_pending += 1;
    }

    pub(super) fn on_cancel_ok(&mut self) {
        if self.stage == Stage::Switching {
            self.stage = Stage::Tail;
        }
    }

    /// Sends as many of the settlements as the quota allows.
    pub(super) fn send_settlements(
        &mut self,
        settlements: &mut VecDeque<(u64, Settlement)>,
        connection: &mut Connection,
    ) {
        while let Some(&(delivery_tag, settlement)) = settlements.front()
            && self.prepare_settlement(delivery_tag, connection)
        {
            settlements.pop_front();
            connection.send(&match settlement {
                Settlement::Ack => Method::BasicAck(BasicAck {
                    delivery_tag,
                    multiple: false,
                }),
                Settlement::Requeue | Settlement::Reject => Method::BasicReject(BasicReject {
                    delivery_tag,
                    requeue: settlement == Settlement::Requeue,
                }),
            });
        }
    }

    /// Replaces or cancels the consumer if the quota requires it. Returns whether one more
    /// settlement may be sent now.
    fn prepare_settlement(&mut self, tag: u64, connection: &mut Connection) -> bool {
        // One more settlement would give `bulk` credit for the last message, which is left to
        // `tail`.
        if self.stage == Stage::Bulk && self.bulk_credit + 1 >= self.quota {
            self.stage = Stage::Draining(Instant::now() + DRAIN_TIMEOUT);
        }
        match self.stage {
            Stage::Bulk => self.bulk_credit += 1,
            Stage::Draining(deadline)
                if self.received_count >= self.bulk_credit || deadline <= Instant::now() =>
            {
                self.switch_to_tail(connection);
                return false;
            }
            Stage::Draining(_) | Stage::Switching => return false,
            // Cancel before settling the last message, so that the broker sends no further one.
            Stage::Tail
                if self.received_count >= self.quota && tag == self.last_tail_delivery_tag =>
            {
                self.cancel(connection);
            }
            Stage::Tail | Stage::Cancelled => {}
        }
        true
    }

    fn switch_to_tail(&mut self, connection: &mut Connection) {
        self.stage = Stage::Switching;
        for request in self.start_requests() {
            connection.send(&request);
        }
        self.qos_pending += 1;
        connection.send(&cancel(BULK_CONSUMER_TAG));
    }

    /// Stops deliveries.
    pub(super) fn cancel(&mut self, connection: &mut Connection) {
        let tag = match self.stage {
            Stage::Bulk | Stage::Draining(_) => BULK_CONSUMER_TAG,
            Stage::Switching | Stage::Tail => TAIL_CONSUMER_TAG,
            Stage::Cancelled => return,
        };
        self.stage = Stage::Cancelled;
        connection.send(&cancel(self.stream_consumer_tag.as_deref().unwrap_or(tag)));
    }
}

fn qos(prefetch_count: u16) -> Method<'static> {
    Method::BasicQos(BasicQos {
        prefetch_size: 0,
        prefetch_count,
        global: false,
    })
}

fn cancel(consumer_tag: &[u8]) -> Method<'_> {
    Method::BasicCancel(BasicCancel {
        consumer_tag,
        nowait: false,
    })
}

//! Channels, consumers, and their unacknowledged deliveries.

mod ack_timeout;
mod channel;
mod consumer;
mod deliveries;
mod get_timeouts;
mod ids;

pub(crate) use crate::queue::{ConsumerId, ConsumerRef, SettleBatch, sequences_to_ranges};
pub(crate) use ack_timeout::AckTimeout;
pub(crate) use channel::{
    BlockedOn, BlockedRequests, Channel, ChannelMode, HeldPublish, Link, ReplyConsumer, Settlement,
    Transaction, UncommittedSettlement,
};
pub(crate) use consumer::Consumer;
pub(crate) use deliveries::Delivery;
pub(crate) use ids::{MessageIdEpoch, MessageIdGenerator, PendingPublishIds, PublishId};

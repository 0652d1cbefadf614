//! Channels, consumers, and their unacknowledged deliveries.

mod ack_timeout;
mod channel;
mod consumer;
mod deliveries;
mod get_timeouts;
mod ids;
mod settle_batch;

pub(crate) use ack_timeout::AckTimeout;
pub(crate) use channel::{
    BlockedOn, BlockedRequests, Channel, HeldPublish, HeldSettle, Link, Mode, ReplyConsumer,
    Settlement, Transaction,
};
pub(crate) use consumer::{Consumer, ConsumerId, ConsumerRef};
pub(crate) use deliveries::Delivery;
pub(crate) use ids::{Epoch, IdSource, PendingPublishIds, PublishId};
pub(crate) use settle_batch::{SettleBatch, add_in_order, ranges_of};

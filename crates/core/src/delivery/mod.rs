//! Channels, consumers, and their unacknowledged deliveries.

mod ack_timeout;
mod channel;
mod consumer;
mod deliveries;
mod get_timeouts;
mod ids;

pub(crate) use crate::queue::{ConsumerId, ConsumerRef, SettleBatch, ranges_of};
pub(crate) use ack_timeout::AckTimeout;
pub(crate) use channel::{
    BlockedOn, BlockedRequests, Channel, HeldPublish, HeldSettle, Link, Mode, ReplyConsumer,
    Settlement, Transaction,
};
pub(crate) use consumer::Consumer;
pub(crate) use deliveries::Delivery;
pub(crate) use ids::{Epoch, IdSource, PendingPublishIds, PublishId};

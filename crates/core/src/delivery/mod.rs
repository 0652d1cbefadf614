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
    Amqp1LinkState, BlockedRequests, Channel, ChannelBlockReason, ChannelMode, DirectReplyConsumer,
    LinkSource, RoutedPublish, Settlement, Transaction, UncommittedSettlement,
};
pub(crate) use consumer::Consumer;
pub(crate) use deliveries::Delivery;
pub(crate) use ids::{AnnouncedMessageIds, ForwardedMessageId, MessageIdGenerator, RestartEpoch};

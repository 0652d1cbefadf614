//! What a queue is used for, with the state that only that use needs.

use bytes::Bytes;

use super::stream::Stream;
use crate::arguments::Retention;
use crate::mqtt::Session;

/// What a queue is used for. The role is set when the queue is created, and never changes.
#[derive(Debug)]
pub(crate) enum QueueRole {
    /// A classic or quorum queue.
    Classic,
    /// The messages of an MQTT session.
    Session(Box<Session>),
    /// The messages of an MQTT shared subscription, with its topic filter.
    SharedSubscription(Box<Bytes>),
    Stream(Box<Stream>),
    /// The messages that an exchange retains for later bindings.
    RetentionStore(Box<RetentionState>),
    /// The messages that an exchange delays.
    DelayStore,
    /// The messages that wait to be written to a collection (a table) in an external database.
    CollectionBacklog,
}

/// The state of the internal queue in which an exchange retains messages for later bindings.
#[derive(Debug)]
pub(crate) struct RetentionState {
    pub(crate) retention: Retention,
    /// The number of replays of retained messages in progress. While there are any, the retention
    /// limits remove nothing.
    pub(crate) active_replays: usize,
}

impl QueueRole {
    /// Whether the queue is visible to AMQP clients, policies and management listings.
    pub(crate) fn is_visible_to_clients(&self) -> bool {
        matches!(
            self,
            Self::Classic | Self::SharedSubscription(_) | Self::Stream(_)
        )
    }

    #[inline]
    pub(crate) fn is_stream(&self) -> bool {
        matches!(self, Self::Stream(_))
    }

    pub(crate) fn is_delay_or_retention_queue(&self) -> bool {
        matches!(self, Self::RetentionStore(_) | Self::DelayStore)
    }

    pub(crate) fn is_database_ingest_queue(&self) -> bool {
        matches!(self, Self::CollectionBacklog)
    }

    #[inline]
    pub(crate) fn session(&self) -> Option<&Session> {
        let Self::Session(state) = self else {
            return None;
        };
        Some(state)
    }

    #[inline]
    pub(crate) fn session_mut(&mut self) -> Option<&mut Session> {
        let Self::Session(state) = self else {
            return None;
        };
        Some(state)
    }

    #[inline]
    pub(crate) fn shared_subscription_filter(&self) -> Option<&Bytes> {
        let Self::SharedSubscription(state) = self else {
            return None;
        };
        Some(state)
    }

    #[inline]
    pub(crate) fn stream(&self) -> Option<&Stream> {
        let Self::Stream(state) = self else {
            return None;
        };
        Some(state)
    }

    #[inline]
    pub(crate) fn stream_mut(&mut self) -> Option<&mut Stream> {
        let Self::Stream(state) = self else {
            return None;
        };
        Some(state)
    }

    #[inline]
    pub(crate) fn retention_state(&self) -> Option<&RetentionState> {
        let Self::RetentionStore(state) = self else {
            return None;
        };
        Some(state)
    }

    #[inline]
    pub(crate) fn retention_state_mut(&mut self) -> Option<&mut RetentionState> {
        let Self::RetentionStore(state) = self else {
            return None;
        };
        Some(state)
    }
}

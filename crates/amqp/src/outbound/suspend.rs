//! Captures and restores the output state of a connection, as part of a [`SuspendedSession`], so
//! that the connection can continue on another node.

use menzil_model::ChannelId;

use super::confirms::Confirms;
use super::{CloseState, Outbound};
use crate::suspended::{SentConfirms, SuspendedSession};

impl Outbound {
    /// Whether all output is encoded, and the connection is not closing.
    pub(crate) fn can_suspend(&self) -> bool {
        matches!(self.close_state, CloseState::Open)
            && self.failure.is_none()
            && self.buffers.values().all(|buffer| buffer.is_empty())
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    pub(crate) fn sent_confirms(&self, channel: ChannelId) -> SentConfirms {
        self.buffers
            .get(channel)
            .map_or_default(|buffer| buffer.confirms.sent())
    }

    pub(crate) fn restore(&mut self, session: &SuspendedSession) {
        self.frame_bytes_max = session.negotiated.frame_max;
        self.heartbeat_ms = session.negotiated.heartbeat_seconds * 1000;
        self.blocked_notify = session.capabilities().blocked_notify;
        self.is_blocked = session.is_blocked;
        self.vhost = session.vhost().clone();
        for channel in &session.channels {
            if let Some(buffer) = self.buffers.get_or_insert_default(channel.id) {
                buffer.confirms = Confirms::resume_after(&channel.confirms);
            }
        }
    }
}

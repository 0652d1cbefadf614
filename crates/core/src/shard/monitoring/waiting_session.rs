//! Blocks the publishers of an MQTT session that would drop messages because of a block (ADR 0022).
//!
//! The acknowledgements of a session's outgoing messages can be behind its waiting incoming ones, and
//! the other broker of a bridge can block or throttle it. Publishers then wait before the session is full.
//! The remaining room is for consumers, which may be needed to end the block.
//!
//! The session of a *slow bridge* has no limits of its own meanwhile, so what cannot wait is kept too.

use menzil_model::{ConnectionId, QueueId};

use super::backlog::{BacklogId, Measurement};
use super::blocks::{BlockReason, block_reason};
use super::excess::Exemption;
use super::passage::PublishBlock;
use crate::queue::Queue;
use crate::shard::Shard;

/// How long the publishers of a bridge wait for its task after a start, which is about three seconds.
/// A bridge that is paused or removed has none.
const TASK_REVIEWS: u32 = 30;
const UNNAMED_BRIDGE: &str = "the session of an MQTT bridge";

#[derive(Clone, Copy, Debug)]
pub(super) struct WaitingSession {
    /// The backlog that causes the wait, or `None` for the quota.
    pub(super) cause: Option<BacklogId>,
    /// Whether a bridge of this broker uses the session, and so is certain to return.
    is_bridge: bool,
}

/// Why the publishers of a bridge wait for its other broker.
#[derive(Debug)]
pub(super) struct SlowBridge {
    reason: BlockReason,
    full_reason: BlockReason,
    /// The session's length at the beginning. It may be full after an outage, and publishers must not wait
    /// until a slow link has carried a quarter of it.
    initial_count: u64,
    /// After a start, the reviews for which the bridge's task is still awaited.
    reviews_left: Option<u32>,
}

impl Shard {
    /// Records the block that the next incoming message of a bridge meets.
    #[doc(hidden)]
    pub fn set_bridge_block(&mut self, connection: ConnectionId, block: &PublishBlock) {
        self.record_waiting_session(connection, block, true);
    }

    /// Makes the publishers of the session `client_id`, which the bridge `name` uses, wait before it
    /// would drop messages.
    #[doc(hidden)]
    pub fn begin_bridge_backpressure(&mut self, client_id: &[u8], name: &str) {
        let Some(id) = self.session_id(client_id) else {
            return;
        };
        let current = self.monitoring.blocks.slow_bridges.get(&id);
        if current.is_none_or(|bridge| bridge.reviews_left.is_some()) {
            self.add_slow_bridge(id, &format!("the session of MQTT bridge '{name}'"), None);
        }
    }

    /// Makes the publishers of a bridge wait from a start, because its task starts after they return.
    pub(super) fn await_bridge_task(&mut self, id: QueueId) {
        self.add_slow_bridge(id, UNNAMED_BRIDGE, Some(TASK_REVIEWS));
    }

    fn add_slow_bridge(&mut self, id: QueueId, description: &str, reviews_left: Option<u32>) {
        let reason = |bridge: &str| {
            block_reason(format!(
                "{bridge} is full, because the other broker is blocked or too slow"
            ))
        };
        let initial_count = self
            .queues
            .by_id
            .inspect(id, |session| session.index.ready_count());
        let bridge = SlowBridge {
            reason: reason(UNNAMED_BRIDGE),
            full_reason: reason(description),
            initial_count: initial_count.unwrap_or_default(),
            reviews_left,
        };
        self.monitoring.blocks.slow_bridges.insert(id, bridge);
        self.monitoring.update_flags();
        self.update_limits_of_session(id);
    }

    /// Lets the session of a bridge drop messages at its limits again, after a grace period.
    #[doc(hidden)]
    pub fn end_bridge_backpressure(&mut self, client_id: &[u8]) {
        if let Some(id) = self.session_id(client_id) {
            self.remove_slow_bridge(id);
            self.begin_grace_period_of_bridge(id);
        }
    }

    fn remove_slow_bridge(&mut self, id: QueueId) {
        self.monitoring.blocks.end_bridge_backpressure(id);
        self.monitoring.update_flags();
    }

    /// Counts one review, and stops waiting for the tasks that have not started in time.
    pub(super) fn review_bridges_without_task(&mut self) {
        let mut ended = Vec::new();
        for (id, bridge) in &mut self.monitoring.blocks.slow_bridges {
            bridge.reviews_left = bridge.reviews_left.map(|count| count.saturating_sub(1));
            if bridge.reviews_left == Some(0) {
                ended.push(*id);
            }
        }
        for id in ended {
            self.remove_slow_bridge(id);
            self.begin_grace_period_without_growth(id);
        }
    }

    /// Whether a session holds more than half of what its limits allow.
    #[doc(hidden)]
    pub fn is_session_half_full(&self, client_id: &[u8]) -> bool {
        self.session_id(client_id)
            .and_then(|id| self.queues.by_id.get_or_copy(&id))
            .is_some_and(|session| self.is_fuller_than(&session, 50))
    }

    /// Whether a publish that has waited for a bridge could continue now.
    pub(super) fn has_slow_bridge_with_room(&self) -> bool {
        let mut sessions = self.monitoring.blocks.slow_bridges.keys();
        sessions.any(|&id| {
            self.block_of_slow_bridge(id, 0)
                .is_none_or(|block| block.has_exemptions())
        })
    }

    pub(crate) fn record_waiting_session(
        &mut self,
        connection: ConnectionId,
        block: &PublishBlock,
        is_bridge: bool,
    ) {
        if let Some(session) = self.session_of_connection(connection)
            && (block.cause.is_some() || block.is_quota || is_bridge)
        {
            let waiting = WaitingSession {
                cause: block.cause,
                is_bridge,
            };
            self.monitoring
                .blocks
                .waiting_sessions
                .insert(session, waiting);
        }
    }

    pub(super) fn block_of_waiting_session(&self, id: QueueId, bytes: u64) -> Option<PublishBlock> {
        self.block_of_incoming_messages(id)
            .or_else(|| self.block_of_slow_bridge(id, bytes))
    }

    fn block_of_incoming_messages(&self, id: QueueId) -> Option<PublishBlock> {
        let waiting = self.monitoring.blocks.waiting_sessions.get(&id)?;
        if !waiting.is_bridge && Measurement::of(&self.queues.by_id, id).is_offline_session {
            return None;
        }
        let block = match &waiting.cause {
            Some(cause) => self.block_of_backlog(*cause)?,
            None => self.block_of_quota()?,
        };
        let session = self.queues.by_id.get_or_copy(&id)?;
        let exemption = if self.is_fuller_than(&session, 96) {
            Exemption::Nobody
        } else if self.is_fuller_than(&session, 75) {
            Exemption::Draining
        } else {
            return None;
        };
        Some(PublishBlock {
            is_quota: block.is_quota,
            protects_session: true,
            cause: block.cause,
            ..PublishBlock::new(block.reason, block.full_reason, exemption)
        })
    }

    fn block_of_slow_bridge(&self, id: QueueId, bytes: u64) -> Option<PublishBlock> {
        let bridge = self.monitoring.blocks.slow_bridges.get(&id)?;
        let session = self.queues.by_id.get_or_copy(&id)?;
        let limits = &self.settings.sessions;
        let is_full = session.index.ready_count() >= limits.messages_max
            || session.ready_size_for_limit() + bytes > limits.bytes_max;
        let exemption = if is_full {
            Exemption::Nobody
        } else if self.is_fuller_than(&session, 75)
            && session.index.ready_count() >= bridge.initial_count
        {
            Exemption::Acknowledging
        } else {
            return None;
        };
        Some(PublishBlock {
            protects_session: true,
            is_slow_bridge: self.monitoring.blocks.blocked_count == 0
                && self.monitoring.quota_block().is_none(),
            ..PublishBlock::new(bridge.reason.clone(), bridge.full_reason.clone(), exemption)
        })
    }

    /// Whether a session holds more than this share of what a limit of sessions allows.
    pub(crate) fn is_fuller_than(&self, session: &Queue, percent: u64) -> bool {
        let limits = &self.settings.sessions;
        session.index.ready_count() * 100 > limits.messages_max.saturating_mul(percent)
            || session.ready_size_for_limit() * 100 > limits.bytes_max.saturating_mul(percent)
    }
}

//! Suspends the limits of an MQTT session whose backlog is not its client's fault (ADR 0022).
//!
//! The acknowledgements of a throttled client are behind its publishes, and a bridge may have lost its
//! connection only briefly. Such a session drops nothing for a *grace period*, and neither does that of a
//! connected or slow bridge. It can be blocked like any other backlog meanwhile, and no publish would trim it then,
//! so the end of a grace period does. Only the oldest messages can be trimmed, so a session that drops
//! the newest gets no grace period.
//!
//! A quota blocks the whole virtual host, so under one a bridge gets only a *margin* unless its excess is
//! both draining and certain to be trimmed.

use menzil_model::QueueId;

use super::backlog::BacklogId;
use crate::mqtt::SessionOwner;
use crate::queue::{Overflow, Queue};
use crate::shard::Shard;
use crate::shard::session::limits::SessionSize;

/// The length of a grace period, which is about a minute.
const GRACE_REVIEWS: u32 = 600;
/// Each review visits all grace periods, and a lowered limit can leave every session above it.
const RENEWED_PERIODS_MAX: usize = 1000;

#[derive(Clone, Copy, Debug)]
pub(super) struct GracePeriod {
    /// A period that has ended is remembered until its client acknowledges something. The client's
    /// next publish would otherwise begin another.
    reviews_left: u32,
    acknowledged_count: u64,
    /// The size to which the limits are raised, or `None` if there are none.
    size_max: Option<SessionSize>,
}

impl Shard {
    /// Suspends the limits of a connected bridge's session, because a burst can fill it before the
    /// bridge makes its publishers wait. Returns the argument for [`Self::restore_bridge_limits`].
    #[doc(hidden)]
    pub fn suspend_bridge_limits(&mut self, client_id: &[u8]) -> Option<QueueId> {
        let id = self.session_id(client_id)?;
        self.monitoring.blocks.connected_bridges.insert(id);
        self.update_limits_of_session(id);
        Some(id)
    }

    /// Records that the bridge of a session is no longer connected.
    #[doc(hidden)]
    pub fn restore_bridge_limits(&mut self, id: QueueId) {
        self.monitoring.blocks.connected_bridges.remove(&id);
        self.update_limits_of_session(id);
    }

    /// Begins a grace period for a session that is more than half full and has none.
    pub(crate) fn begin_grace_period(&mut self, id: QueueId) {
        if let Some(session) = self.queues.by_id.get_or_copy(&id)
            && drops_oldest(&session)
            && self.is_fuller_than(&session, 50)
        {
            let period = GracePeriod {
                reviews_left: GRACE_REVIEWS,
                acknowledged_count: session.counters.acknowledged,
                size_max: None,
            };
            let current = self
                .monitoring
                .blocks
                .grace_periods
                .entry(id)
                .or_insert(period);
            if current.size_max.is_some() {
                *current = period;
            }
        }
        self.update_limits_of_session(id);
    }

    /// Grace periods are not stored. A session above its limits may have had one, so it keeps its
    /// messages while its client returns. The publishers of a bridge wait for its task.
    pub(crate) fn renew_grace_period_after_start(&mut self, id: QueueId) {
        let Some(queue) = self.queues.by_id.get(&id) else {
            return;
        };
        let Some(session) = queue.role.session() else {
            return;
        };
        let has_room = self.monitoring.blocks.grace_periods.len() < RENEWED_PERIODS_MAX;
        if session.user == SessionOwner::bridge().encode() {
            if self.is_fuller_than(queue, 50) {
                self.await_bridge_task(id);
            }
        } else if queue.would_exceed_length_limit(0, 0) && has_room {
            self.begin_grace_period_without_growth(id);
        }
    }

    pub(super) fn begin_grace_period_without_growth(&mut self, id: QueueId) {
        self.begin_limited_grace_period(id, SessionSize::default());
    }

    /// Begins the grace period of a bridge that has lost its connection, or was paused. An earlier one
    /// keeps its end, so that brief connections cannot postpone it for ever.
    pub(super) fn begin_grace_period_of_bridge(&mut self, id: QueueId) {
        let earlier = self.monitoring.blocks.grace_periods.remove(&id);
        match self.margin_under_quota() {
            Some(margin) => self.begin_limited_grace_period(id, margin),
            None => self.begin_grace_period(id),
        }
        if let Some(earlier) = earlier.filter(|earlier| earlier.reviews_left > 0)
            && let Some(period) = self.monitoring.blocks.grace_periods.get_mut(&id)
        {
            period.reviews_left = earlier.reviews_left;
        }
    }

    /// The session keeps its size, and may grow to `size_max`.
    fn begin_limited_grace_period(&mut self, id: QueueId, size_max: SessionSize) {
        if let Some(session) = self.queues.by_id.get_or_copy(&id)
            && drops_oldest(&session)
        {
            let period = GracePeriod {
                reviews_left: GRACE_REVIEWS,
                acknowledged_count: 0,
                size_max: Some(SessionSize {
                    count: session.index.ready_count().max(size_max.count),
                    bytes: session.ready_size_for_limit().max(size_max.bytes),
                }),
            };
            self.monitoring.blocks.grace_periods.insert(id, period);
        }
        self.update_limits_of_session(id);
    }

    /// Returns a quarter more than the limits, or `None` without a quota.
    fn margin_under_quota(&self) -> Option<SessionSize> {
        let limits = &self.settings.sessions;
        self.monitoring.blocks.quota.is_some().then(|| SessionSize {
            count: limits.messages_max.saturating_add(limits.messages_max / 4),
            bytes: limits.bytes_max.saturating_add(limits.bytes_max / 4),
        })
    }

    /// Counts one review, and trims the sessions whose grace period ends.
    pub(super) fn review_grace_periods(&mut self) {
        for (id, period) in std::mem::take(&mut self.monitoring.blocks.grace_periods) {
            let next = self.next_grace_period(id, period);
            if let Some(next) = next {
                self.monitoring.blocks.grace_periods.insert(id, next);
            }
            if period.reviews_left > 0 && next.is_none_or(|next| next.reviews_left == 0) {
                self.update_limits_of_session(id);
                self.trim_later(id);
            }
        }
    }

    fn next_grace_period(&self, id: QueueId, period: GracePeriod) -> Option<GracePeriod> {
        let blocks = &self.monitoring.blocks;
        let session = self.queues.by_id.get_or_copy(&id)?;
        let may_be_throttled =
            blocks.pressure.is_near_limit() && session.has_consumer_or_mqtt_client();
        let acknowledged_count = session.counters.acknowledged;
        let has_acknowledged = acknowledged_count != period.acknowledged_count;
        // The acknowledgements of a client that waits for another backlog are not read.
        let waits_for_other_backlog = blocks
            .waiting_sessions
            .get(&id)
            .and_then(|waiting| waiting.cause)
            .is_some_and(|cause| {
                cause != BacklogId::Queue(id) && self.block_of_backlog(cause).is_some()
            });
        let reviews_left = match period.reviews_left {
            0 if has_acknowledged || !may_be_throttled => return None,
            0 => 0,
            _ if may_be_throttled && (has_acknowledged || waits_for_other_backlog) => GRACE_REVIEWS,
            reviews_left => reviews_left - 1,
        };
        Some(GracePeriod {
            reviews_left,
            acknowledged_count,
            ..period
        })
    }

    /// Suspends or restores the limits of a session. Their return drops nothing by itself.
    pub(super) fn update_limits_of_session(&mut self, id: QueueId) {
        let blocks = &self.monitoring.blocks;
        let drops_newest = || self.queues.by_id.inspect(id, drops_oldest) == Some(false);
        let floor = match blocks.grace_periods.get(&id) {
            _ if blocks.connected_bridges.contains(&id)
                || blocks.slow_bridges.contains_key(&id) =>
            {
                self.margin_under_quota().filter(|_| drops_newest())
            }
            Some(period) if period.reviews_left > 0 => period.size_max,
            Some(_) | None => Some(SessionSize::default()),
        };
        self.set_limits_of_session(id, floor);
    }

    /// Decides again which limits are suspended, after a change of the limits or of the quota.
    pub(crate) fn keep_session_limits_suspended(&mut self) {
        let blocks = &self.monitoring.blocks;
        let bridges = blocks.slow_bridges.keys().chain(&blocks.connected_bridges);
        let ids: Vec<_> = bridges
            .chain(blocks.grace_periods.keys())
            .copied()
            .collect();
        for id in ids {
            self.update_limits_of_session(id);
        }
    }
}

fn drops_oldest(session: &Queue) -> bool {
    session.settings.overflow == Overflow::DropHead
}

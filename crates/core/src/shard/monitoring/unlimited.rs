//! Suspends the limits of an MQTT session whose backlog is not its client's fault (ADR 0022).
//!
//! The acknowledgements of a throttled client are behind its publishes, and the task of a bridge starts
//! after its virtual host. Such a session drops nothing for a *grace period*. It can be blocked like any
//! other backlog meanwhile.

use menzil_model::QueueId;

use super::backlog::Measurement;
use crate::shard::Shard;

/// The length of a grace period, which is about a minute.
const GRACE_REVIEWS: u32 = 600;

impl Shard {
    /// Begins or renews the grace period of a session that is more than half full.
    pub(crate) fn begin_grace_period(&mut self, id: QueueId) {
        let is_half_full = self
            .queues
            .by_id
            .inspect(id, |session| self.is_fuller_than(session, 50));
        if is_half_full == Some(true) {
            self.monitoring
                .blocks
                .grace_periods
                .insert(id, GRACE_REVIEWS);
            self.set_limits_of_session(id, false);
        }
    }

    /// Counts one review, and restores the limits that are due. The time does not run for a connected
    /// client while disk space or memory is short.
    pub(super) fn review_grace_periods(&mut self) {
        let blocks = &mut self.monitoring.blocks;
        let is_short = blocks.pressure.is_near_limit();
        let mut ended = Vec::new();
        blocks.grace_periods.retain(|&id, reviews_left| {
            if !is_short || !Measurement::of(&self.queues.by_id, id).has_consumer {
                *reviews_left -= 1;
            }
            if *reviews_left == 0 && !blocks.slow_bridges.contains_key(&id) {
                ended.push(id);
            }
            *reviews_left > 0
        });
        for id in ended {
            self.set_limits_of_session(id, true);
        }
    }
}

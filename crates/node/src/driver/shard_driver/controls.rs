//! Shard operations that stop and resume deliveries.

use menzil_core::{PauseError, UnackedLimits};

use super::ShardDriver;
use crate::driver::Node;

impl ShardDriver {
    /// Pauses or resumes a queue. The caller must wait for the commit before it reports success.
    pub fn set_queue_paused(
        &self,
        node: &Node,
        name: &[u8],
        is_paused: bool,
    ) -> Result<(), PauseError> {
        self.with_batch(node, |batch, flush_list| {
            let (shard, mut effects, log) = batch.parts(flush_list);
            shard.set_queue_paused(effects.now_ms, name, is_paused, log, &mut effects)
        })
    }

    /// Sets or removes the limits on the unacknowledged deliveries of each client.
    pub(crate) fn limit_unacked(&self, node: &Node, limits: Option<&UnackedLimits>) {
        self.with_batch(node, |batch, flush_list| {
            let (shard, mut effects, log) = batch.parts(flush_list);
            shard.limit_unacked(effects.now_ms, limits, log, &mut effects);
        });
    }

    /// As [`Self::limit_retries`], for a shard that has no clients yet.
    pub(crate) fn limit_retries_at_start(&self, node: &Node, count_max: u64) {
        let now_ms = self.now_ms(node);
        self.state.lock().shard.set_retry_limits(now_ms, count_max);
    }

    /// See [`menzil_core::Shard::limit_retries`].
    pub(crate) fn limit_retries(&self, node: &Node, count_max: u64) {
        self.with_batch(node, |batch, flush_list| {
            let (shard, mut effects, log) = batch.parts(flush_list);
            shard.limit_retries(effects.now_ms, count_max, log, &mut effects);
        });
    }
}

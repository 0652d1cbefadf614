//! Shard operations that stop and resume deliveries.

use menzil_core::PauseError;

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

    /// Suspends the consumers that hold too many deliveries. Without a budget, it resumes all.
    pub(crate) fn suspend_consumers(&self, node: &Node, budget: Option<u64>) {
        self.with_batch(node, |batch, flush_list| {
            let (shard, mut effects, log) = batch.parts(flush_list);
            shard.suspend_consumers(effects.now_ms, budget, log, &mut effects);
        });
    }
}

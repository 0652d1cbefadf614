//! Waits for the queues that move their dead letters before they are deleted.

use std::time::Duration;

use menzil_core::Shard;
use tokio::time::{sleep, timeout};

use super::ShardDriver;
use crate::driver::Node;

const WAIT_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

impl ShardDriver {
    /// Call it before a move or a stop, which would delete those dead letters. Returns whether all have been tried.
    #[doc(hidden)]
    pub async fn await_deferred_deletions(&self, node: &Node) -> bool {
        let are_done = async {
            while self.advance_deferred_deletions(node) {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(WAIT_MAX, are_done).await.is_ok()
    }

    /// Returns whether any deletion still waits. It runs the timed work itself, because the shard's timer task ends
    /// when a stop begins.
    fn advance_deferred_deletions(&self, node: &Node) -> bool {
        self.inspect(Shard::has_deferred_deletions)
            && self.with_batch(node, |batch, flush_list| {
                batch.run_timers(flush_list);
                batch.shard().has_deferred_deletions()
            })
    }
}

//! Lets a move wait for an entry node that is briefly silent.
//!
//! The clients of such a node cannot take part in the move. They would lose the output that is on
//! its way to them, and the next leader could abandon them before their node returns.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use menzil_cluster::NodeId;
use tokio::time::timeout;

use super::closing::run_blocking;
use super::progress::CHECK_INTERVAL;
use crate::cluster::state::Cluster;
use crate::driver::shard_driver::ShardDriver;

/// With the default node timeout, a silent node has lost its trunks and clients before this time.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// A forced move waits only this long after its start, because a stop has limited time.
pub(super) const FORCED_ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until each entry node of the shard's clients has answered or has lost its trunks. Returns
/// a node that has done neither by the time that `should_wait` returns false.
pub(super) async fn find_silent(
    cluster: &Cluster,
    shard: &Arc<ShardDriver>,
    should_wait: impl Fn() -> bool,
) -> Option<NodeId> {
    for entry_node in run_blocking(shard, ShardDriver::entry_nodes).await {
        let mut answer = pin!(cluster.trunks.flush_node(entry_node));
        while timeout(CHECK_INTERVAL, &mut answer).await.is_err() {
            if !should_wait() {
                return Some(entry_node);
            }
        }
    }
    None
}

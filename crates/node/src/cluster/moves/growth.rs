//! Keeps the handoff of a forced move within its limit. Such a move cannot be cancelled, so it would
//! lose all transient messages if the successor refused their size.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use menzil_core::HandoffGrowth;

use super::closing::run_blocking;
use super::obstacles::estimate_handoff_bytes;
use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;

/// Publishers must not be able to add [`super::transport::GROWTH_BYTES_MAX`] in this time.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Pauses the publishers once the handoff exceeds `cluster_move_bytes_max`, and never completes.
/// The caller must end the pause.
pub(super) async fn pause_publishers_at_limit(
    node: &Node,
    shard: Arc<ShardDriver>,
    is_forced: impl Fn() -> bool,
) -> Infallible {
    let bytes_max = node.settings.cluster_move_bytes_max.0;
    let mut growth = HandoffGrowth::default();
    let mut has_exceeded = false;
    loop {
        if !has_exceeded && is_forced() {
            let check = move |shard: &ShardDriver| {
                (
                    shard.inspect(|shard| growth.has_exceeded(shard, bytes_max)),
                    growth,
                )
            };
            (has_exceeded, growth) = run_blocking(&shard, check).await;
        }
        if has_exceeded {
            // This is repeated, because the step that closes connections ends the pause.
            shard.publisher_pause.begin();
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Does the same for the shards of a stopping node that are not moving, because no voter is ready.
pub(super) async fn pause_publishers_between_moves(node: &Node) -> Infallible {
    let bytes_max = node.settings.cluster_move_bytes_max.0;
    let mut fitting = Vec::new();
    for shard in node.shards.all() {
        if estimate_handoff_bytes(node, &shard, 0).is_ok() {
            shard.has_forced_move_fitted.store(true, Ordering::Relaxed);
            fitting.push((shard, HandoffGrowth::default()));
        }
    }
    let is_waiting = |shard: &ShardDriver| shard.running_move_count.load(Ordering::Acquire) == 0;
    let mut exceeding = Vec::new();
    loop {
        exceeding.extend(fitting.extract_if(.., |(shard, growth)| {
            is_waiting(shard) && shard.inspect(|shard| growth.has_exceeded(shard, bytes_max))
        }));
        for (shard, _) in &exceeding {
            // A move controls the pause itself, and ends it if it fails.
            if is_waiting(shard) && !shard.is_deleted() {
                shard.publisher_pause.begin();
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

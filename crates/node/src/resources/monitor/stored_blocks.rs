//! Keeps in the catalog the blocked backlogs that a survey would not find, and blocks them again after
//! a restart or a change of leader (ADR 0022).
//!
//! The entries are only hints. Without them, those backlogs are blocked once they have grown again.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use menzil_core::{IndirectCause, Stage, Weights};
use menzil_model::{Name, QueueId};

use super::replica_pressure::apply_pressure;
use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;
use crate::feature_level;
use crate::metadata::catalog::StoredBlock;
use crate::metadata::changes::change_catalog;

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a shard that has started waits to hear that a replica is short of disk space.
const REPORT_WAIT: Duration = Duration::from_secs(15);
const BLOCK_BYTES: u64 = 128;

/// The blocks that a virtual host's entry should have.
struct Update {
    vhost: Name,
    blocks: Vec<StoredBlock>,
}

/// Blocks a shard's stored backlogs if a disk is near its limit, but only once. Blocks the thread.
pub(super) fn restore(node: &Node, shard: &ShardDriver) {
    if apply_pressure(node, shard).disk == Stage::Normal || !shard.try_begin_restoring_blocks() {
        return;
    }
    let catalog = node.catalog.read().clone();
    let Some(blocks) = catalog.blocked_backlogs.get([&shard.name]) else {
        return;
    };
    for block in blocks {
        shard.restore_block(IndirectCause {
            queue: QueueId(block.queue),
            message_count: block.message_count,
            bytes: block.bytes,
            was_trimmed: block.was_trimmed,
            is_joint: block.is_joint,
        });
    }
    let known = *node.alarms.known_weights.lock();
    shard.review_backlogs(&known, &mut Weights::default());
}

/// Keeps the catalog up to date until the server stops.
pub(crate) async fn watch(node: Arc<Node>) {
    while let Some(timer_guard) = node.wait_for_next_run(CHECK_INTERVAL).await {
        let has_entries = node.catalog.read().blocked_backlogs.iter().len() > 0;
        if !has_entries && !node.alarms.is_throttling.load(Ordering::Relaxed) {
            continue;
        }
        drop(timer_guard);
        let task_node = Arc::clone(&node);
        let round = tokio::task::spawn_blocking(move || store(&task_node));
        // A single node must finish its commit before the journal closes. In a cluster, a commit can
        // wait indefinitely for a majority.
        if node.cluster.is_some() {
            node.until_stopped(round).await;
        } else {
            round.await.ok();
        }
    }
}

/// Blocks the thread. After a failure, the next round tries again.
fn store(node: &Node) {
    let shards = node.shards.all();
    let updates: Vec<_> = shards
        .filter_map(|shard| find_update(node, &shard))
        .collect();
    let count: usize = updates.iter().map(|update| update.blocks.len() + 1).sum();
    if updates.is_empty()
        || !node.has_feature_level(feature_level::RELEASE_0_4)
        || !node.journal.make_room(count as u64 * BLOCK_BYTES)
    {
        return;
    }
    // No user makes this change, so the user name is empty.
    let _ = change_catalog(node, &Name::empty(), |draft| {
        for Update { vhost, blocks } in updates {
            let section = &mut draft.catalog.blocked_backlogs;
            if blocks.is_empty() || !draft.vhosts.contains(&vhost) {
                section.remove([vhost]);
            } else {
                section.set([vhost], blocks);
            }
        }
        Ok(())
    });
}

fn find_update(node: &Node, shard: &ShardDriver) -> Option<Update> {
    let catalog = node.catalog.read().clone();
    let stored = catalog.blocked_backlogs.get([&shard.name]);
    if stored.is_none() || shard.started_at.elapsed() >= REPORT_WAIT {
        shard.try_begin_restoring_blocks();
    } else if !shard.has_restored_blocks() {
        restore(node, shard);
        return None;
    }
    let causes = shard.block_report().indirect_causes;
    let stored_queues = stored.into_iter().flatten().map(|block| block.queue);
    if stored_queues.eq(causes.iter().map(|cause| cause.queue.0)) {
        return None;
    }
    let blocks = causes.iter().map(|cause| StoredBlock {
        queue: cause.queue.0,
        message_count: cause.message_count,
        bytes: cause.bytes,
        was_trimmed: cause.was_trimmed,
        is_joint: cause.is_joint,
    });
    Some(Update {
        vhost: shard.name.clone(),
        blocks: blocks.collect(),
    })
}

//! Keeps in the catalog the blocked backlogs that a survey would not find, and the size at which a
//! quota's block began. Both are restored after a restart or a change of leader (ADR 0022).
//!
//! The entries are only hints. Without them, each start would let the backlogs grow once more.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use menzil_core::{IndirectCause, QuotaBlock, Stage, Weights};
use menzil_model::{Name, QueueId};

use super::replica_pressure::apply_pressure;
use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;
use crate::feature_level;
use crate::metadata::catalog::{StoredBlock, StoredQuotaBlock};
use crate::metadata::changes::change_catalog;

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a shard that has started waits to hear that a replica is short of disk space.
const REPORT_WAIT: Duration = Duration::from_secs(15);
const BLOCK_BYTES: u64 = 128;
/// A quota's block is stored once the virtual host has grown by this much. Most end before that.
const STORED_GROWTH_BYTES_MIN: u64 = 256 << 10;

/// The entry that a virtual host should have.
struct Update<T> {
    vhost: Name,
    entry: Option<T>,
}

/// Blocks the thread.
pub(super) fn restore_quota(node: &Node, shard: &ShardDriver) {
    let stored = node.catalog.read().quota_blocks.get([&shard.name]).copied();
    if let Some(stored) = stored {
        shard.restore_quota_block(QuotaBlock {
            bytes_max: stored.bytes_max,
            start_bytes: stored.start_bytes,
            link_debt_bytes: stored.link_debt_bytes,
        });
    }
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
    let (sources, causes): (Vec<_>, Vec<_>) =
        blocks.iter().partition(|block| block.target.is_some());
    for block in causes.into_iter().chain(sources) {
        shard.restore_block(IndirectCause {
            queue: QueueId(block.queue),
            target: block.target.map(QueueId),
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
    let mut backlogs = Vec::new();
    let mut quotas = Vec::new();
    for shard in node.shards.all() {
        backlogs.extend(find_backlog_update(node, &shard));
        quotas.extend(find_quota_update(node, &shard));
    }
    let block_count = backlogs
        .iter()
        .flat_map(|update| update.entry.iter().flatten())
        .count();
    let count = block_count + backlogs.len() + quotas.len();
    if count == 0
        || !node.has_feature_level(feature_level::RELEASE_0_4)
        || !node.journal.make_room(count as u64 * BLOCK_BYTES)
    {
        return;
    }
    // No user makes this change, so the user name is empty.
    let _ = change_catalog(node, &Name::empty(), |draft| {
        for Update { vhost, entry } in backlogs {
            let section = &mut draft.catalog.blocked_backlogs;
            match entry {
                Some(blocks) if draft.vhosts.contains(&vhost) => section.set([vhost], blocks),
                Some(_) | None => section.remove([vhost]),
            };
        }
        for Update { vhost, entry } in quotas {
            let section = &mut draft.catalog.quota_blocks;
            match entry {
                Some(block) if draft.vhosts.contains(&vhost) => section.set([vhost], block),
                Some(_) | None => section.remove([vhost]),
            };
        }
        Ok(())
    });
}

/// An entry outlasts its block, because a shard that is being moved can seem to have none. That does no
/// harm, as long as the entry's size is not below that of the next block.
fn find_quota_update(node: &Node, shard: &ShardDriver) -> Option<Update<StoredQuotaBlock>> {
    let stored = node.catalog.read().quota_blocks.get([&shard.name]).copied();
    let usage = shard.block_report().quota?;
    let block = usage.block?;
    let entry = StoredQuotaBlock {
        bytes_max: block.bytes_max,
        start_bytes: block.start_bytes,
        link_debt_bytes: block.link_debt_bytes,
    };
    let has_grown = usage.used_bytes >= block.start_bytes + STORED_GROWTH_BYTES_MIN;
    let is_too_low = stored
        .is_some_and(|stored| stored.start_bytes + STORED_GROWTH_BYTES_MIN < block.start_bytes);
    ((has_grown || is_too_low) && stored != Some(entry)).then(|| Update {
        vhost: shard.name.clone(),
        entry: Some(entry),
    })
}

fn find_backlog_update(node: &Node, shard: &ShardDriver) -> Option<Update<Vec<StoredBlock>>> {
    let catalog = node.catalog.read().clone();
    let stored = catalog.blocked_backlogs.get([&shard.name]);
    if stored.is_none() || shard.started_at.elapsed() >= REPORT_WAIT {
        shard.try_begin_restoring_blocks();
    } else if !shard.has_restored_blocks() {
        restore(node, shard);
        return None;
    }
    let causes = shard.block_report().indirect_causes;
    // A shard that is being moved can seem to have no blocks.
    if shard.is_deleted() || shard.commit_progress.has_ended() {
        return None;
    }
    let stored_queues = stored.into_iter().flatten().map(|block| block.queue);
    if stored_queues.eq(causes.iter().map(|cause| cause.queue.0)) {
        return None;
    }
    let blocks = causes.iter().map(|cause| StoredBlock {
        queue: cause.queue.0,
        target: cause.target.map(|target| target.0),
        message_count: cause.message_count,
        bytes: cause.bytes,
        was_trimmed: cause.was_trimmed,
        is_joint: cause.is_joint,
    });
    Some(Update {
        vhost: shard.name.clone(),
        entry: (!causes.is_empty()).then(|| blocks.collect()),
    })
}

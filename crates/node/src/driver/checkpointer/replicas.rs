//! The checkpoints of a cluster member. The catalog and each virtual host have a Raft *group*, and
//! the *engine* runs this node's replicas of all groups. Each replica writes its own checkpoints.
//!
//! A follower's state is behind the engine's lock, which all virtual hosts share. It is therefore
//! read in short slices of work, and the lock is released between them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use menzil_base::log;
use menzil_cluster::{Checkpoint, GroupId};
use menzil_core::{QUEUES_PER_SCAN, Shard};
use menzil_journal::Space;
use parking_lot::MutexGuard;

use super::CHECKPOINT_FAILED;
use super::batch::CheckpointBatch;
use crate::cluster::state::Cluster;
use crate::driver::Node;

/// How long checkpoints are collected for one batch. Reloads and snapshots wait for the batch, and
/// each leader's checkpoint waits for a commit.
const COLLECTION_TIME_MAX: Duration = Duration::from_millis(250);

pub(super) fn checkpoint_all(node: &Node, cluster: &Cluster) {
    let mut groups = VecDeque::from(cluster.engine().groups());
    while !groups.is_empty() {
        let storage = cluster.storage_lock.lock();
        checkpoint_batch(node, cluster, &mut groups);
        MutexGuard::unlock_fair(storage);
    }
    let vacant = cluster.engine().vacant_shards();
    for shard in vacant {
        let _storage = cluster.storage_lock.lock();
        match shard.release(&node.journal) {
            Ok(is_removed) => cluster.engine().record_release(&shard, is_removed),
            Err(error) => log::warn(CHECKPOINT_FAILED, &[("why", &error)]),
        }
    }
    node.catalog.recompute_size();
}

/// Removes at least one group from the front of `groups`, and installs the checkpoints of the
/// removed groups together. The caller holds [`Cluster::storage_lock`].
fn checkpoint_batch(node: &Node, cluster: &Cluster, groups: &mut VecDeque<GroupId>) {
    let deadline = Instant::now() + COLLECTION_TIME_MAX;
    let mut batch = CheckpointBatch::new();
    while let Some(group) = groups.pop_front() {
        if let Some(mut checkpoint) = freeze_replica(node, cluster, group)
            && let Some((freeze, payload)) = checkpoint.take_encoded()
        {
            batch.push((group, checkpoint), freeze, payload);
        }
        // On a full disk, the next leader's commit may need the space that this batch frees.
        if batch.is_full(node) || node.journal.space() == Space::Full || Instant::now() >= deadline
        {
            break;
        }
    }
    for ((group, checkpoint), result) in batch.install(node) {
        match result {
            Ok(()) => cluster.engine().record_checkpoint(&checkpoint),
            Err(error) => log::warn(CHECKPOINT_FAILED, &[("group", &group.0), ("why", &error)]),
        }
    }
}

/// Estimates the total size of the followers' checkpoints, in bytes.
pub(super) fn checkpoint_bytes(cluster: &Cluster) -> u64 {
    let groups = cluster.engine().groups();
    let mut total = 0;
    for group in groups {
        let Some(topology_bytes) =
            with_follower(cluster, group, |shard| shard.checkpoint_bytes_of_topology())
        else {
            continue;
        };
        total += topology_bytes;
        let mut start = 0;
        // The loop ends when the replica is gone (outer `None`) or no queues are left (inner
        // `None`).
        while let Some(Some(bytes)) = with_follower(cluster, group, |shard| {
            shard.checkpoint_bytes_of_queues(start)
        }) {
            total += bytes;
            start += QUEUES_PER_SCAN;
        }
    }
    total
}

/// Makes a checkpoint if the replica has changed and can have one now. The caller holds
/// [`Cluster::storage_lock`].
pub(crate) fn checkpoint_replica(
    node: &Node,
    cluster: &Cluster,
    group: GroupId,
) -> Result<(), String> {
    if let Some(mut checkpoint) = freeze_replica(node, cluster, group) {
        checkpoint
            .install(&node.journal)
            .map_err(|error| error.to_string())?;
        cluster.engine().record_checkpoint(&checkpoint);
    }
    Ok(())
}

/// Copies a replica's state, if it has changed and can have a checkpoint now.
fn freeze_replica(node: &Node, cluster: &Cluster, group: GroupId) -> Option<Checkpoint> {
    if !cluster.engine().needs_checkpoint(group) {
        return None;
    }
    freeze_follower(cluster, group).or_else(|| {
        let (frozen, position) = node.shards.get_by_group(group)?.freeze_leader(node)?;
        Some(Checkpoint::new(position, frozen))
    })
}

/// Copies a follower's state for a checkpoint. Unlike [`menzil_cluster::Engine::freeze`], this
/// first copies most queues into a draft in short steps, so that the engine is never locked for
/// long.
fn freeze_follower(cluster: &Cluster, group: GroupId) -> Option<Checkpoint> {
    let Some(mut draft) = with_follower(cluster, group, Shard::draft) else {
        // There is no follower shard, so this is the catalog, or a group that this node leads or
        // reloads.
        return cluster.engine().freeze(group);
    };
    // `copy_queues` copies some queues into the draft, and returns whether more are left.
    while with_follower(cluster, group, |shard| shard.copy_queues(&mut draft))? {}
    let freeze = |shard: &mut Shard| shard.freeze_draft(std::mem::take(&mut draft));
    let checkpoint = cluster.engine().freeze_with(group, freeze);
    if checkpoint.is_none() {
        with_follower(cluster, group, Shard::abandon_draft);
    }
    checkpoint
}

/// Locks the engine for one slice of work on a follower, then passes the lock to a waiting thread.
/// Returns `None` unless this node follows the group.
fn with_follower<T>(
    cluster: &Cluster,
    group: GroupId,
    work: impl FnOnce(&mut Shard) -> T,
) -> Option<T> {
    let mut engine = cluster.engine();
    let result = engine.follower(group).map(work);
    MutexGuard::unlock_fair(engine);
    result
}

//! The checkpoints of a cluster member. Each replica makes its own.

use menzil_base::log;
use menzil_cluster::{Checkpoint, GroupId};

use super::CHECKPOINT_FAILED;
use crate::cluster::Cluster;
use crate::driver::Node;

pub(super) fn checkpoint_all(node: &Node, cluster: &Cluster) {
    let groups = cluster.engine().groups();
    for group in groups {
        let _storage = cluster.storage.lock();
        if let Err(why) = checkpoint_replica(node, cluster, group) {
            log::warn(CHECKPOINT_FAILED, &[("group", &group.0), ("why", &why)]);
        }
    }
    let vacant = cluster.engine().vacant_shards();
    for shard in vacant {
        let _storage = cluster.storage.lock();
        match shard.release(&node.journal) {
            Ok(is_removed) => cluster.engine().released(&shard, is_removed),
            Err(why) => log::warn(CHECKPOINT_FAILED, &[("why", &why)]),
        }
    }
    node.catalog.measure();
}

/// Estimates the total size of the followers' checkpoints, in bytes.
pub(super) fn checkpoint_bytes(cluster: &Cluster) -> u64 {
    let engine = cluster.engine();
    let groups = engine.groups().into_iter();
    groups.map(|group| engine.checkpoint_bytes(group)).sum()
}

/// Makes a checkpoint if the replica has changed and can have one now. The caller holds
/// [`Cluster::storage`].
pub(crate) fn checkpoint_replica(
    node: &Node,
    cluster: &Cluster,
    group: GroupId,
) -> Result<(), String> {
    if !cluster.engine().wants_checkpoint(group) {
        return Ok(());
    }
    let checkpoint = cluster.engine().freeze(group);
    let checkpoint = checkpoint.or_else(|| {
        let (frozen, cut) = node.shards.of_group(group)?.freeze_leader(node)?;
        Some(Checkpoint::new(cut, frozen))
    });
    if let Some(mut checkpoint) = checkpoint {
        checkpoint
            .install(&node.journal)
            .map_err(|error| error.to_string())?;
        cluster.engine().checkpointed(&checkpoint);
    }
    Ok(())
}

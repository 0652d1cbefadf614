//! Decides whether a follower has the disk space to catch up, and has its replica rebuilt if a
//! rebuild frees enough space.
//!
//! In a *rebuild*, the follower deletes its replica and then receives a snapshot, so it never
//! stores the old and the new replica together.
//!
//! Each virtual host is replicated by a Raft *group*, and so is the *catalog*, which holds the
//! members, users and permissions.

use std::sync::Arc;

use menzil_base::log;
use menzil_cluster::{Engine, GroupId, NodeId};
use menzil_journal::{OsDisk, Space};
use parking_lot::MutexGuard;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use crate::cluster::operations::describe_groups;
use crate::cluster::state::Cluster;
use crate::driver::Node;

const SERVICE: &str = "replica-space";

/// A follower's disk, in bytes.
#[derive(Serialize, Deserialize)]
struct DiskSpace {
    free: u64,
    /// The free space needed for the follower's disk alarms to clear.
    reserved: u64,
    /// The space that the follower's replica of the group uses.
    held: u64,
    /// The size of one journal segment.
    segment: u64,
}

impl DiskSpace {
    /// Returns how many bytes would be lacking to store `needed` bytes after freeing `freed` bytes.
    fn shortage(&self, needed: u64, freed: u64) -> u64 {
        needed
            .saturating_add(self.reserved)
            .saturating_sub(self.free.saturating_add(freed))
    }

    /// Whether a new replica would fit in place of the old one, or is clearly smaller. A smaller
    /// replica helps if several replicas must be rebuilt before any of them fits.
    fn gains_by_rebuild(&self, needed: u64) -> bool {
        let fits_instead = self.shortage(needed, self.held) == 0;
        let is_much_smaller = self.held >= needed.saturating_mul(2).saturating_add(self.segment);
        self.held > 0 && (fits_instead || is_much_smaller)
    }
}

pub(super) fn serve(node: &Arc<Node>, cluster: &Cluster) {
    let node = Arc::clone(node);
    cluster.peers.answer(SERVICE, move |_, group: u64| {
        let node = Arc::clone(&node);
        let measured = spawn_blocking(move || local_disk_space(&node, GroupId(group)));
        async { measured.await.ok().flatten() }
    });
}

/// Spawns a task that runs [`check_space_for_snapshot`] for a follower that the engine reports as
/// behind with a full disk.
pub(super) fn spawn_check(node: &Arc<Node>, cluster: &Cluster, group: GroupId, follower: NodeId) {
    let node = Arc::clone(node);
    cluster.runtime.spawn(async move {
        if let Some(cluster) = &node.cluster {
            check_space_for_snapshot(&node, cluster, group, follower).await;
        }
    });
}

/// Returns whether the follower can take a snapshot now. Otherwise its replica is rebuilt, or the
/// engine notes how much space it needs.
pub(super) async fn check_space_for_snapshot(
    node: &Arc<Node>,
    cluster: &Cluster,
    group: GroupId,
    follower_id: NodeId,
) -> bool {
    let is_catalog = group == GroupId::CATALOG;
    if is_catalog && cluster.engine().has_disk_space(follower_id) {
        cluster.engine().set_space_needed(group, follower_id, None);
        return true;
    }

    let measured = measure(node, cluster, group, follower_id).await;
    let mut engine = cluster.engine();
    let Some((disk, needed)) = measured else {
        return engine.has_disk_space(follower_id);
    };
    // The catalog is sent despite a disk alarm: it is small, and no client is served without it.
    let fits = if is_catalog {
        needed.saturating_add(disk.segment.saturating_mul(2)) <= disk.free
    } else {
        engine.has_disk_space(follower_id) && needed <= disk.free
    };
    if fits {
        engine.set_space_needed(group, follower_id, None);
        return true;
    }

    handle_shortage(node, engine, group, follower_id, &disk, needed);
    false
}

/// Has the follower's replica rebuilt if that helps, and otherwise records the space that it lacks.
fn handle_shortage(
    node: &Node,
    mut engine: MutexGuard<'_, Engine<OsDisk>>,
    group: GroupId,
    follower_id: NodeId,
    disk: &DiskSpace,
    needed: u64,
) {
    // The follower may have caught up or left the group during the measurement.
    let mut followers = engine
        .status(group)
        .into_iter()
        .flat_map(|status| status.followers);
    if !followers.any(|follower| follower.node == follower_id && !follower.has_caught_up) {
        return;
    }
    let rebuild_helps = group != GroupId::CATALOG && disk.gains_by_rebuild(needed);
    let is_rebuilt = rebuild_helps && engine.rebuild_follower(group, follower_id);
    // If a rebuild would help but could not start, the old replica still occupies its space.
    let shortage = disk.shortage(needed, if rebuild_helps { 0 } else { disk.held });
    let space_needed = if is_rebuilt {
        None
    } else {
        Some(shortage.max(1))
    };
    let is_new_shortage = engine.set_space_needed(group, follower_id, space_needed);
    drop(engine);

    let (group_name, node_name) = group_and_node_names(node, group, follower_id);
    if is_rebuilt {
        log::warn(
            "a node lacks the disk space to catch up; it drops its replica and gets a new one",
            &[
                ("of", &group_name),
                ("node", &node_name),
                ("bytes", &disk.held),
            ],
        );
    } else if is_new_shortage {
        log::warn(
            "a node lacks the disk space to catch up; if this lasts, add space or reduce the backlog",
            &[
                ("of", &group_name),
                ("node", &node_name),
                ("bytes_needed", &shortage),
            ],
        );
    }
}

/// The names of a group and a member, for the log.
pub(super) fn group_and_node_names(
    node: &Node,
    group: GroupId,
    member: NodeId,
) -> (String, String) {
    let catalog = node.catalog.read();
    let group_name = describe_groups(&catalog, |other| other == group).unwrap_or_default();
    let node_name = catalog
        .member(member)
        .map(|member| member.peer.name.clone());
    (group_name, node_name.unwrap_or_default())
}

/// Returns the follower's disk space and the size of a new replica. Returns `None` if the follower
/// does not answer; release 0.2 lacks this service.
async fn measure(
    node: &Arc<Node>,
    cluster: &Cluster,
    group: GroupId,
    follower_id: NodeId,
) -> Option<(DiskSpace, u64)> {
    let disk = cluster
        .peers
        .call::<_, Option<DiskSpace>>(follower_id, SERVICE, &group.0)
        .await
        .ok()??;
    let node = Arc::clone(node);
    let needed = spawn_blocking(move || replica_bytes(&node, group));
    Some((disk, needed.await.ok()??))
}

fn replica_bytes(node: &Node, group: GroupId) -> Option<u64> {
    let cluster = node.cluster.as_ref()?;
    // Locating fact 0 yields the journal shard that stores the group.
    let shard = cluster.engine().locate_fact(group, 0)?.shard;
    let checkpoint = match node.shards.get_by_group(group) {
        Some(driver) => driver.checkpoint_bytes(),
        None => cluster.engine().checkpoint_bytes(group),
    };
    // A checkpoint is stored twice.
    Some(node.journal.shard_bytes(shard).live + 2 * checkpoint)
}

fn local_disk_space(node: &Node, group: GroupId) -> Option<DiskSpace> {
    let replica = node.cluster.as_ref()?.engine().locate_fact(group, 0);
    let segment = node.settings.segment_bytes.0;
    // A full journal first prepares a segment for messages and one as its reserve.
    let unprepared_bytes = if node.journal.space() == Space::Full {
        2 * segment
    } else {
        0
    };
    let limit = node.alarms.usage().disk_free_limit;
    Some(DiskSpace {
        free: node.journal.free_bytes()?,
        // The free space must exceed the limit by a margin of 2%.
        reserved: limit
            .saturating_add(limit / 50)
            .saturating_add(unprepared_bytes),
        held: replica.map_or(0, |position| {
            node.journal.shard_bytes(position.shard).stored
        }),
        segment,
    })
}

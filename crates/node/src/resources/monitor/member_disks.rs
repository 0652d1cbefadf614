//! Keeps each member's disk space in the catalog, and estimates it while the member is down or behind.
//!
//! Such a member must later store what the others store meanwhile. Without the estimate, a backlog
//! could grow until the member with the smallest disk cannot catch up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_cluster::{GroupId, NodeId};
use menzil_core::Stage;
use menzil_model::Name;

use super::stages::Margins;
use super::watermarks::disk_throttling_margin;
use crate::cluster::state::View;
use crate::driver::Node;
use crate::feature_level;
use crate::metadata::catalog::MemberDisk;
use crate::metadata::catalog::cluster::node_key;
use crate::metadata::changes::change_catalog;

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// A member that stays away for longer no longer limits the others.
pub(super) const ABSENCE_MAX: Duration = Duration::from_mins(15);
const ENTRY_BYTES: u64 = 256;
/// A smaller change of the free space is not stored.
const IGNORED_CHANGE_BYTES: u64 = 1 << 20;

/// The estimates for the members that are down or behind.
#[derive(Default)]
pub(super) struct Absences(BTreeMap<NodeId, Absence>);

struct Absence {
    began_at: Instant,
    /// The size of this node's data at that time.
    data_bytes: u64,
    stage: Stage,
}

impl Absences {
    /// Estimates how close each such member will be to its disk alarm once it has caught up. Blocks the
    /// thread.
    pub(super) fn review(&mut self, node: &Node) {
        let Some(cluster) = &node.cluster else {
            return;
        };
        let view = cluster.view();
        let catalog = node.catalog.read().clone();
        let mut previous = std::mem::take(&mut self.0);
        let mut own_bytes = None;
        for (key, member) in catalog.members.iter() {
            let id = member.peer.id;
            let Some(disk) = catalog.member_disks.get(key.each_ref()) else {
                continue;
            };
            if id == cluster.local_id() || !is_down_or_behind(&view, id) {
                continue;
            }
            let own_bytes = *own_bytes.get_or_insert_with(|| data_bytes(node));
            let mut absence = previous.remove(&id).unwrap_or_else(|| Absence {
                began_at: Instant::now(),
                data_bytes: own_bytes,
                // Blocks from before this node's start end only at the usual margin.
                stage: Stage::Throttling,
            });
            let headroom_bytes = if have_same_replicas(&view, cluster.local_id(), id) {
                (disk.headroom_bytes + disk.data_bytes).saturating_sub(own_bytes)
            } else if view.live_nodes.contains(&id) {
                disk.headroom_bytes
            } else {
                (disk.headroom_bytes + absence.data_bytes).saturating_sub(own_bytes)
            };
            let margins = Margins::from_disk_margin(disk.margin_bytes);
            absence.stage = margins.stage(headroom_bytes, absence.stage);
            self.0.insert(id, absence);
        }
        *node.alarms.estimated_disks.lock() = self
            .0
            .iter()
            .filter(|(_, absence)| absence.began_at.elapsed() < ABSENCE_MAX)
            .map(|(id, absence)| (*id, absence.stage))
            .collect();
    }
}

fn is_down_or_behind(view: &View, id: NodeId) -> bool {
    !view.live_nodes.contains(&id)
        || view
            .claims
            .values()
            .any(|claim| claim.lagging_members.contains(&id))
}

fn have_same_replicas(view: &View, first: NodeId, second: NodeId) -> bool {
    view.claims
        .values()
        .filter(|claim| claim.group != GroupId::CATALOG)
        .all(|claim| claim.members.contains(first) == claim.members.contains(second))
}

/// Returns the size of this node's live records and collections. Blocks the thread.
fn data_bytes(node: &Node) -> u64 {
    let segments = node.journal.segments();
    let record_bytes: u64 = segments.iter().map(|file| file.live_bytes).sum();
    // The directory exists only if the node has stored collections in SQLite.
    let files = std::fs::read_dir(node.settings.data_dir.join("collections"));
    let collection_bytes: u64 = files
        .into_iter()
        .flatten()
        .filter_map(|file| file.and_then(|file| file.metadata()).ok())
        .map(|metadata| metadata.len())
        .sum();
    record_bytes + collection_bytes
}

/// Keeps this node's entry up to date until the server stops.
pub(crate) async fn watch(node: Arc<Node>) {
    while node.cluster.is_some() && node.wait_for_next_run(CHECK_INTERVAL).await.is_some() {
        update_entry(&node).await;
    }
}

pub(super) async fn update_entry(node: &Arc<Node>) {
    let Some(cluster) = &node.cluster else {
        return;
    };
    let key = node_key(cluster.local_id());
    if is_entry_outdated(node, &key) && node.has_feature_level(feature_level::RELEASE_0_4) {
        let task_node = Arc::clone(node);
        let change = move || store(&task_node, key);
        node.until_stopped(tokio::task::spawn_blocking(change))
            .await;
    }
}

/// Returns the space before the alarm. A node with a disk alarm or without a limit stops no backlog.
fn counted_headroom_bytes(node: &Node) -> Option<u64> {
    let usage = node.alarms.usage();
    if usage.disk_free_limit == 0 || node.alarms.has_disk_alarm() {
        return None;
    }
    usage.disk_free.checked_sub(usage.disk_free_limit)
}

/// The entry may be somewhat lower than the headroom, so that it is not rewritten for every segment.
fn is_entry_outdated(node: &Node, key: &[Name; 1]) -> bool {
    let entry = node
        .catalog
        .read()
        .member_disks
        .get(key.each_ref())
        .copied();
    match (entry, counted_headroom_bytes(node)) {
        (Some(entry), Some(bytes)) => {
            let acceptable = bytes / 4 * 3..=bytes + bytes / 16;
            !acceptable.contains(&entry.headroom_bytes)
                && entry.headroom_bytes.abs_diff(bytes) > IGNORED_CHANGE_BYTES
        }
        (entry, bytes) => entry.is_some() != bytes.is_some(),
    }
}

/// Blocks the thread. After a failure, the next check tries again.
fn store(node: &Node, key: [Name; 1]) {
    if !node.journal.make_room(ENTRY_BYTES) {
        return;
    }
    let entry = counted_headroom_bytes(node).map(|headroom_bytes| MemberDisk {
        headroom_bytes,
        data_bytes: data_bytes(node),
        margin_bytes: disk_throttling_margin(node),
    });
    // No user makes this change, so the user name is empty.
    let _ = change_catalog(node, &Name::empty(), |draft| {
        let section = &mut draft.catalog.member_disks;
        Ok(match entry {
            Some(entry) => section.set(key, entry),
            None => section.remove(key),
        })
    });
}

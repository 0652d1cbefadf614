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
use crate::metadata::catalog::cluster::{Group, node_key};
use crate::metadata::catalog::{Catalog, MemberDisk};
use crate::metadata::changes::change_catalog;

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// A member that stays away for longer no longer limits the others.
const ABSENCE_MAX: Duration = Duration::from_mins(15);
const ENTRY_BYTES: u64 = 1024;
/// A smaller change of the free space is not stored.
const IGNORED_CHANGE_BYTES: u64 = 1 << 20;

/// The estimates for the members that are down or behind.
#[derive(Default)]
pub(super) struct Absences(BTreeMap<NodeId, Absence>);

struct Absence {
    has_returned: bool,
    /// When the member went away, or when it returned.
    changed_at: Instant,
    stage: Stage,
}

impl Absence {
    /// Returns `None` once the member needs no estimate. It copies SQLite collections only after it
    /// has caught up with the log, so with those its estimate continues.
    fn update(
        previous: Option<Self>,
        is_away: bool,
        has_collections: impl FnOnce() -> bool,
    ) -> Option<Self> {
        let stage = match previous {
            Some(absence) if is_away && !absence.has_returned => return Some(absence),
            Some(absence) if !is_away && absence.has_returned => {
                return (absence.changed_at.elapsed() < ABSENCE_MAX).then_some(absence);
            }
            Some(absence) if is_away || has_collections() => absence.stage,
            // Blocks from before this node's start end only at the usual margin.
            None if is_away => Stage::Throttling,
            Some(_) | None => return None,
        };
        Some(Self {
            has_returned: !is_away,
            changed_at: Instant::now(),
            stage,
        })
    }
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
        let has_collections = || collection_bytes(node) > 0;
        for (key, member) in catalog.members.iter() {
            let id = member.peer.id;
            if let Some(disk) = catalog.member_disks.get(key.each_ref())
                && let Some(earlier_bytes) = disk.shared_bytes.get(&cluster.local_id())
                && let Some(mut absence) = Absence::update(
                    previous.remove(&id),
                    is_down_or_behind(&view, id),
                    has_collections,
                )
            {
                absence.stage = if absence.changed_at.elapsed() < ABSENCE_MAX {
                    let headroom_bytes = (disk.headroom_bytes + earlier_bytes)
                        .saturating_sub(shared_bytes(node, &catalog, id));
                    Margins::from_disk_margin(disk.margin_bytes)
                        .stage(headroom_bytes, absence.stage)
                } else {
                    Stage::Normal
                };
                self.0.insert(id, absence);
            }
        }
        let stages = self.0.iter().map(|(id, absence)| (*id, absence.stage));
        *node.alarms.estimated_disks.lock() = stages.collect();
    }
}

fn is_down_or_behind(view: &View, id: NodeId) -> bool {
    !view.live_nodes.contains(&id)
        || view
            .claims
            .values()
            .any(|claim| claim.lagging_members.contains(&id))
}

/// Returns the size of this node's data that the other member stores too. Blocks the thread.
fn shared_bytes(node: &Node, catalog: &Catalog, other: NodeId) -> u64 {
    let Some(cluster) = &node.cluster else {
        return 0;
    };
    let groups = || catalog.groups.iter();
    let is_local = |group: &Group| group.voters.contains(&cluster.local_id());
    if groups().all(|(_, group)| is_local(group) == group.voters.contains(&other)) {
        return data_bytes(node);
    }
    let measure_collections = node.alarms.measure_collections.get();
    groups()
        .filter(|(_, group)| is_local(group) && group.voters.contains(&other))
        .map(|([vhost], group)| {
            // Locating fact 0 yields the journal shard that stores the group.
            let location = cluster.engine().locate_fact(GroupId(group.id), 0);
            location.map_or(0, |location| node.journal.shard_bytes(location.shard).live)
                + measure_collections.map_or(0, |measure| measure(&node.settings.data_dir, vhost))
        })
        .sum()
}

/// Returns the size of this node's live records and collections. Blocks the thread.
fn data_bytes(node: &Node) -> u64 {
    let segments = node.journal.segments();
    let record_bytes: u64 = segments.iter().map(|file| file.live_bytes).sum();
    record_bytes + collection_bytes(node)
}

/// Returns the size of this node's SQLite files. Blocks the thread.
fn collection_bytes(node: &Node) -> u64 {
    // The directory exists only if the node has stored collections in SQLite.
    let files = std::fs::read_dir(node.settings.data_dir.join("collections"));
    files
        .into_iter()
        .flatten()
        .filter_map(|file| file.and_then(|file| file.metadata()).ok())
        .map(|metadata| metadata.len())
        .sum()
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
    let headroom_bytes = counted_headroom_bytes(node);
    let catalog = node.catalog.read();
    match (catalog.member_disks.get(key.each_ref()), headroom_bytes) {
        (Some(entry), Some(bytes)) => {
            let acceptable = bytes / 4 * 3..=bytes + bytes / 16;
            let has_changed = !acceptable.contains(&entry.headroom_bytes)
                && entry.headroom_bytes.abs_diff(bytes) > IGNORED_CHANGE_BYTES;
            has_changed
                || entry.placement_digest != placement_digest(&catalog, key)
                || other_members(&catalog, key).any(|id| !entry.shared_bytes.contains_key(&id))
        }
        (entry, bytes) => entry.is_some() != bytes.is_some(),
    }
}

/// Returns a number that changes with the members that lack a replica of this node's virtual hosts.
fn placement_digest(catalog: &Catalog, own_key: &[Name; 1]) -> u64 {
    let Some(own) = catalog.members.get(own_key.each_ref()) else {
        return 0;
    };
    catalog
        .groups
        .iter()
        .filter(|(_, group)| group.voters.contains(&own.peer.id))
        .flat_map(|(_, group)| {
            other_members(catalog, own_key).filter(|id| !group.voters.contains(id))
        })
        .fold(0, u64::wrapping_add)
}

fn other_members(catalog: &Catalog, own_key: &[Name; 1]) -> impl Iterator<Item = NodeId> {
    catalog
        .members
        .iter()
        .filter(move |(key, _)| *key != own_key)
        .map(|(_, member)| member.peer.id)
}

/// Blocks the thread. After a failure, the next check tries again.
fn store(node: &Node, key: [Name; 1]) {
    if !node.journal.make_room(ENTRY_BYTES) {
        return;
    }
    let catalog = node.catalog.read().clone();
    let entry = counted_headroom_bytes(node).map(|headroom_bytes| MemberDisk {
        headroom_bytes,
        margin_bytes: disk_throttling_margin(node),
        placement_digest: placement_digest(&catalog, &key),
        shared_bytes: other_members(&catalog, &key)
            .map(|id| (id, shared_bytes(node, &catalog, id)))
            .collect(),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_estimate_outlasts_an_absence_only_with_collections() {
        for has_collections in [false, true] {
            let update = |previous, is_away| Absence::update(previous, is_away, || has_collections);
            assert!(update(None, false).is_none());
            let away = update(update(None, true), true);
            assert!(away.is_some());
            let returned = update(update(away, false), false);
            assert_eq!(returned.is_some(), has_collections);
        }
    }
}

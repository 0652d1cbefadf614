//! Keeps in the catalog which members are short of disk space.
//!
//! A node that starts while such a member is down gets no report from it. A backlog could then grow
//! until that member cannot catch up.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_cluster::NodeId;
use menzil_core::{Pressure, Stage};
use menzil_model::Name;

use crate::driver::Node;
use crate::feature_level;
use crate::metadata::catalog::cluster::node_key;
use crate::metadata::changes::change_catalog;
use crate::resources::alarms::ReplicaPressure;

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
const ENTRY_BYTES: u64 = 256;

/// Treats each other member's entry as its report, but only once and only if it has sent none.
/// `recalled` has the members for which that is done.
pub(super) fn recall(node: &Node, local_id: NodeId, recalled: &mut BTreeSet<NodeId>) {
    let catalog = node.catalog.read().clone();
    for (key, member) in catalog.members.iter() {
        let id = member.peer.id;
        if let Some(&headroom_bytes) = catalog.short_disks.get(key.each_ref())
            && id != local_id
            && recalled.insert(id)
        {
            let report = ReplicaPressure {
                pressure: Pressure {
                    disk: Stage::Blocking { headroom_bytes },
                    memory: Stage::Normal,
                },
                write_charge_factor: 0,
                received_at: Instant::now(),
                renewed_at: Instant::now(),
            };
            node.alarms
                .replica_pressure
                .lock()
                .entry(id)
                .or_insert(report);
        }
    }
}

/// Keeps this node's entry up to date until the server stops.
pub(crate) async fn watch(node: Arc<Node>) {
    let Some(cluster) = &node.cluster else {
        return;
    };
    while node.wait_for_next_run(CHECK_INTERVAL).await.is_some() {
        let key = node_key(cluster.local_id());
        let stored = node.catalog.read().short_disks.get(key.each_ref()).copied();
        let headroom_bytes = entry_for_disk(&node, stored);
        if headroom_bytes != stored && node.has_feature_level(feature_level::RELEASE_0_4) {
            let task_node = Arc::clone(&node);
            let change = move || store(&task_node, key, headroom_bytes);
            node.until_stopped(tokio::task::spawn_blocking(change))
                .await;
        }
    }
}

/// An entry lasts as long as the blocks do. A node with a disk alarm has none, as it sends no reports.
fn entry_for_disk(node: &Node, stored: Option<u64>) -> Option<u64> {
    if node.alarms.has_disk_alarm() {
        return None;
    }
    match node.alarms.pressure.lock().disk {
        Stage::Blocking { headroom_bytes } => {
            // The entry may be lower than the headroom, so that it is not rewritten for every segment.
            let acceptable = headroom_bytes / 2..=headroom_bytes + headroom_bytes / 16;
            stored
                .filter(|bytes| acceptable.contains(bytes))
                .or(Some(headroom_bytes))
        }
        Stage::Throttling => stored,
        Stage::Normal => None,
    }
}

/// Blocks the thread. After a failure, the next check tries again.
fn store(node: &Node, key: [Name; 1], headroom_bytes: Option<u64>) {
    if !node.journal.make_room(ENTRY_BYTES) {
        return;
    }
    // No user makes this change, so the user name is empty.
    let _ = change_catalog(node, &Name::empty(), |draft| {
        let section = &mut draft.catalog.short_disks;
        Ok(match headroom_bytes {
            Some(bytes) => section.set(key, bytes),
            None => section.remove(key),
        })
    });
}

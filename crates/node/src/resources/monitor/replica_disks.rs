//! Tells the other nodes of a cluster that this node's disk is near its limit, because the backlog
//! that fills it may be in a virtual host that another node leads.
//!
//! A node with a disk alarm reports nothing: it no longer stores messages, and the others continue
//! as long as they are a majority.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use menzil_cluster::NodeId;
use menzil_core::Stage;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::snapshot_throttle::SnapshotThrottle;
use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;
use crate::feature_level;
use crate::resources::alarms::ReplicaDisk;

const SERVICE: &str = "disk-pressure";
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// A report applies for this time, so the pressure ends when the reports do.
const REPORT_LIFETIME: Duration = Duration::from_secs(5);
/// The last report of a node that is down applies for this time. Otherwise the backlog could grow
/// during its restart until it cannot catch up.
const ABSENCE_MAX: Duration = Duration::from_mins(15);

#[derive(Serialize, Deserialize)]
struct Report {
    /// The space that is left before the alarm, if backlogs are to be blocked.
    headroom_bytes: Option<u64>,
    /// See [`SnapshotThrottle::update`].
    #[serde(default)]
    write_charge_factor: u64,
}

/// Returns the stage of the fullest disk among the shard's other replicas.
pub(super) fn stage(node: &Node, shard: &ShardDriver) -> Stage {
    let (Some(cluster), Some(leadership)) = (&node.cluster, shard.commit_progress.leadership())
    else {
        return Stage::Normal;
    };
    let reports = node.alarms.replica_disks.lock();
    let has_replica = |id| {
        let view = cluster.view();
        view.claims
            .get(&leadership.group)
            .is_none_or(|claim| claim.members.contains(id))
    };
    reports
        .iter()
        .filter(|(id, _)| has_replica(**id))
        .map(|(_, disk)| disk.stage)
        .min()
        .unwrap_or_default()
}

/// Sends and receives reports until the server stops.
pub(crate) async fn watch(node: Arc<Node>) {
    let Some(cluster) = &node.cluster else {
        return;
    };
    let reports = Arc::clone(&node.alarms.replica_disks);
    cluster.peers.answer(SERVICE, move |from, report: Report| {
        let stage = report
            .headroom_bytes
            .map_or(Stage::Throttling, |headroom_bytes| Stage::Blocking {
                headroom_bytes,
            });
        let disk = ReplicaDisk {
            stage,
            write_charge_factor: report.write_charge_factor,
            received_at: Instant::now(),
            renewed_at: Instant::now(),
        };
        reports.lock().insert(from, disk);
        std::future::ready(())
    });

    // Each report is a task that ends within its lifetime, so that a slow node delays no other.
    let mut sending = JoinSet::new();
    let mut throttle = SnapshotThrottle::default();
    while let Some(_timer_guard) = node.wait_for_next_run(REPORT_INTERVAL).await {
        while sending.try_join_next().is_some() {}
        let stage = node.alarms.pressure.lock().disk;
        let is_sending = node.alarms.snapshot_count.load(Ordering::Relaxed) > 0;
        let write_charge_factor = throttle.update(
            Instant::now(),
            is_sending,
            stage,
            node.journal.counters().bytes,
        );
        let live_nodes = cluster.view().live_nodes.clone();
        review_reports(&node, &live_nodes, write_charge_factor);
        let headroom_bytes = match stage {
            Stage::Blocking { headroom_bytes } => Some(headroom_bytes),
            Stage::Throttling => None,
            Stage::Normal => continue,
        };
        if !node.alarms.has_disk_alarm() && node.has_feature_level(feature_level::RELEASE_0_4) {
            let report = Report {
                headroom_bytes,
                write_charge_factor,
            };
            sending.spawn(send(Arc::clone(&node), report));
        }
    }
    sending.shutdown().await;
}

/// Forgets old reports, and applies the strictest throttle that any node needs for its snapshots.
fn review_reports(node: &Node, live_nodes: &[NodeId], own_factor: u64) {
    let mut reports = node.alarms.replica_disks.lock();
    reports.retain(|id, disk| {
        if !live_nodes.contains(id) && disk.received_at.elapsed() < ABSENCE_MAX {
            disk.renewed_at = Instant::now();
        }
        disk.renewed_at.elapsed() < REPORT_LIFETIME
    });
    let factor = reports
        .values()
        .filter(|disk| disk.received_at.elapsed() < REPORT_LIFETIME)
        .map(|disk| disk.write_charge_factor)
        .fold(own_factor, u64::max);
    node.alarms
        .write_charge_factor
        .store(factor, Ordering::Relaxed);
}

async fn send(node: Arc<Node>, report: Report) {
    if let Some(cluster) = &node.cluster {
        let nodes = cluster.view().live_nodes.clone();
        cluster
            .query_nodes::<()>(&nodes, SERVICE, &report, REPORT_LIFETIME)
            .await;
    }
}

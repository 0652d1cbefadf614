//! Tells the other nodes of a cluster that this node's disk or memory is near its limit, because the
//! backlog that fills it may be in a virtual host that another node leads.
//!
//! A node with a disk alarm reports nothing: it no longer stores messages, and the others continue
//! as long as they are a majority. Memory is reported only once backlogs can be blocked for it,
//! because most of it is usually taken by the node's own clients. The budget for waiting retries is reported
//! earlier, because a follower holds those in memory too.

use std::mem::discriminant;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use menzil_cluster::NodeId;
use menzil_core::{Pressure, Resource, Stage};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::member_disks;
use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;
use crate::feature_level;
use crate::resources::alarms::ReplicaPressure;

const SERVICE: &str = "replica-pressure";
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// A report applies for this time, so the pressure ends when the reports do.
const REPORT_LIFETIME: Duration = Duration::from_secs(5);
/// How long a change of the watermarks waits for the other nodes.
const CHANGE_WAIT_MAX: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
struct Report {
    disk: ReportedStage,
    memory: ReportedStage,
    /// The sender's `Alarms::own_charge_factor`.
    #[serde(default)]
    write_charge_factor: u64,
    /// The sender's `Alarms::retry_budget`, if it has one.
    #[serde(default)]
    retry_budget: Option<u64>,
}

/// The form of a [`Stage`] between nodes.
#[derive(Clone, Copy, Serialize, Deserialize)]
enum ReportedStage {
    Blocking(u64),
    Throttling,
    Normal,
}

impl From<Stage> for ReportedStage {
    fn from(stage: Stage) -> Self {
        match stage {
            Stage::Blocking { headroom_bytes } => Self::Blocking(headroom_bytes),
            Stage::Throttling => Self::Throttling,
            Stage::Normal => Self::Normal,
        }
    }
}

impl From<ReportedStage> for Stage {
    fn from(stage: ReportedStage) -> Self {
        match stage {
            ReportedStage::Blocking(headroom_bytes) => Self::Blocking { headroom_bytes },
            ReportedStage::Throttling => Self::Throttling,
            ReportedStage::Normal => Self::Normal,
        }
    }
}

/// Passes the reported and the estimated pressure of each of the shard's other replicas to `visit`.
fn visit_replicas(node: &Node, shard: &ShardDriver, mut visit: impl FnMut(NodeId, Pressure)) {
    let (Some(cluster), Some(leadership)) = (&node.cluster, shard.commit_progress.leadership())
    else {
        return;
    };
    let reports = node.alarms.replica_pressure.lock();
    let has_replica = |id| {
        let view = cluster.view();
        view.claims
            .get(&leadership.group)
            .is_none_or(|claim| claim.members.contains(id))
    };
    for (id, replica) in reports.iter().filter(|(id, _)| has_replica(**id)) {
        visit(*id, replica.pressure);
    }
    let estimates = node.alarms.estimated_disks.lock();
    for (&id, &disk) in estimates.iter().filter(|(id, _)| has_replica(**id)) {
        let memory = Stage::Normal;
        visit(id, Pressure { disk, memory });
    }
}

/// Returns the highest pressure on each resource among the shard's other replicas.
pub(super) fn of_shard(node: &Node, shard: &ShardDriver) -> Pressure {
    let mut highest = Pressure::default();
    visit_replicas(node, shard, |_, pressure| {
        highest.disk = highest.disk.min(pressure.disk);
        highest.memory = highest.memory.min(pressure.memory);
    });
    highest
}

/// Returns the name of the shard's follower that is closest to its limit for a resource, unless this
/// node is as close.
#[doc(hidden)]
pub fn fullest_follower(node: &Node, shard: &ShardDriver, resource: Resource) -> Option<String> {
    let stage_of = |pressure: Pressure| match resource {
        Resource::Disk => pressure.disk,
        Resource::Memory => pressure.memory,
    };
    let mut closest = stage_of(*node.alarms.pressure.lock());
    let mut fullest = None;
    visit_replicas(node, shard, |id, pressure| {
        if stage_of(pressure) < closest {
            closest = stage_of(pressure);
            fullest = Some(id);
        }
    });
    Some(node.cluster.as_ref()?.node_name(fullest?))
}

/// Tells a shard the pressure on this node and on its other replicas, and returns it.
pub(super) fn apply_pressure(node: &Node, shard: &ShardDriver) -> Pressure {
    let own = *node.alarms.pressure.lock();
    let others = of_shard(node, shard);
    let pressure = Pressure {
        disk: own.disk.min(others.disk),
        memory: own.memory.min(others.memory),
    };
    if pressure.is_near_limit() || shard.needs_backlog_review() {
        shard.set_pressure(pressure);
    }
    pressure
}

/// Blocks the thread.
pub(super) fn apply_to_all_shards(node: &Node) {
    for shard in node.shards.all() {
        apply_pressure(node, &shard);
    }
}

/// Sends and receives reports until the server stops.
pub(crate) async fn watch(node: Arc<Node>) {
    let Some(cluster) = &node.cluster else {
        return;
    };
    let weak_node = Arc::downgrade(&node);
    cluster.peers.answer(SERVICE, move |from, report| {
        let changed = weak_node
            .upgrade()
            .filter(|node| record_report(node, from, &report));
        async move {
            // A flood can use much space before the next check.
            if let Some(node) = changed {
                let task = tokio::task::spawn_blocking(move || apply_to_all_shards(&node));
                // A panic has been logged, and the next check applies the report too.
                task.await.ok();
            }
        }
    });

    // Each report is a task that ends within its lifetime, so that a slow node delays no other.
    let mut sending = JoinSet::new();
    let mut reports_memory = false;
    while let Some(_timer_guard) = node.wait_for_next_run(REPORT_INTERVAL).await {
        while sending.try_join_next().is_some() {}
        let waiters = std::mem::take(&mut *node.alarms.report_waiters.lock());
        let mut pressure = *node.alarms.pressure.lock();
        review_reports(&node);
        reports_memory = match pressure.memory {
            Stage::Blocking { .. } => true,
            Stage::Throttling => reports_memory,
            Stage::Normal => false,
        };
        if !reports_memory {
            pressure.memory = Stage::Normal;
        }
        let budget = node.alarms.retry_budget.load(Ordering::Relaxed);
        let retry_budget = (budget < u64::MAX).then_some(budget);
        if (pressure.is_near_limit() || retry_budget.is_some())
            && !node.alarms.has_disk_alarm()
            && node.has_feature_level(feature_level::RELEASE_0_4)
        {
            let report = Report {
                disk: pressure.disk.into(),
                memory: pressure.memory.into(),
                write_charge_factor: node.alarms.own_charge_factor.load(Ordering::Relaxed),
                retry_budget,
            };
            sending.spawn(send(Arc::clone(&node), report, waiters));
        }
    }
    sending.shutdown().await;
}

/// Waits until the other nodes have applied this node's latest reading, or have had time for that.
pub async fn wait_until_reported(node: &Arc<Node>) {
    if node.cluster.is_none() {
        return;
    }
    let (waiter, reported) = oneshot::channel();
    node.alarms.report_waiters.lock().push(waiter);
    // A node that is slow gets a later report.
    let both = async { tokio::join!(reported, member_disks::update_entry(node)) };
    tokio::time::timeout(CHANGE_WAIT_MAX, both).await.ok();
}

/// Returns whether the sender has entered another stage.
fn record_report(node: &Node, from: NodeId, report: &Report) -> bool {
    let pressure = Pressure {
        disk: report.disk.into(),
        memory: report.memory.into(),
    };
    let replica = ReplicaPressure {
        pressure,
        write_charge_factor: report.write_charge_factor,
        retry_budget: report.retry_budget,
        received_at: Instant::now(),
    };
    let stages = |pressure: Pressure| [pressure.disk, pressure.memory].map(|it| discriminant(&it));
    let previous = node.alarms.replica_pressure.lock().insert(from, replica);
    previous.is_none_or(|previous| stages(previous.pressure) != stages(pressure))
}

/// Forgets old reports, and applies the strictest throttle that another node needs for its snapshots.
fn review_reports(node: &Node) {
    let mut reports = node.alarms.replica_pressure.lock();
    reports.retain(|_, replica| replica.received_at.elapsed() < REPORT_LIFETIME);
    let factor = reports
        .values()
        .map(|replica| replica.write_charge_factor)
        .fold(0, u64::max);
    node.alarms
        .reported_charge_factor
        .store(factor, Ordering::Relaxed);
}

async fn send(node: Arc<Node>, report: Report, _waiters: Vec<oneshot::Sender<()>>) {
    if let Some(cluster) = &node.cluster {
        let nodes = cluster.view().live_nodes.clone();
        cluster
            .query_nodes::<()>(&nodes, SERVICE, &report, REPORT_LIFETIME)
            .await;
    }
}

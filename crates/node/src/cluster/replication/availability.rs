//! Tracks which virtual hosts cannot be served through this node, for logins and for readiness.
//!
//! Time is counted in samples, so a pause of the whole process is not taken for an outage.
//!
//! Each virtual host is replicated by a Raft *group*, and so is the *catalog*, which holds the
//! members, users and permissions. A *claim* is a leader's announcement of itself and its group's
//! members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use menzil_cluster::{GroupId, Leadership};
use menzil_model::Name;
use tokio::time::timeout;

use crate::cluster::state::{Cluster, Outage, View};
use crate::driver::Node;

const SAMPLE_EVERY: Duration = Duration::from_millis(250);
/// An outage is reported once it has lasted as long as a client waits for a leader.
const OUTAGE_SAMPLES: u32 = 20;
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// What is wrong with a group in one sample.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Symptom {
    NoLeader,
    /// This node leads, and waits for a commit after that fact index.
    Waiting(u64),
}

/// Updates [`Cluster::outages`] until the server stops.
pub(super) async fn watch(node: Arc<Node>) {
    let Some(cluster) = &node.cluster else { return };

    // Each group's symptom, and the number of consecutive samples that have shown it.
    let mut symptoms: BTreeMap<GroupId, (Symptom, u32)> = BTreeMap::new();
    while let Some(_round) = node.wait_for_next_run(SAMPLE_EVERY).await {
        let catalog = node.catalog.read();
        let view = cluster.view();
        let groups = catalog.groups.iter().map(|(_, group)| GroupId(group.id));
        let previous = std::mem::take(&mut symptoms);
        let mut outages = BTreeMap::new();
        for group in groups.chain([GroupId::CATALOG]) {
            let Some(symptom) = current_symptom(cluster, &view, group) else {
                continue;
            };
            let samples = match previous.get(&group) {
                Some((previous_symptom, samples)) if *previous_symptom == symptom => {
                    samples.saturating_add(1)
                }
                _ => 1,
            };
            symptoms.insert(group, (symptom, samples));
            if samples >= OUTAGE_SAMPLES {
                let outage = match symptom {
                    Symptom::NoLeader => Outage::NoLeader,
                    Symptom::Waiting(_) => Outage::Stalled,
                };
                outages.insert(group, outage);
            }
        }
        *cluster.outages.lock() = outages;
    }
}

/// Returns what is wrong with a group now. A group that another live node leads counts as healthy.
fn current_symptom(cluster: &Cluster, view: &View, group: GroupId) -> Option<Symptom> {
    let claim = view.claims.get(&group);
    if claim.is_some_and(|claim| claim.leader != cluster.local_id()) {
        return None;
    }
    let leadership = cluster
        .leadership(group)
        .filter(|leadership| !leadership.is_log_closed());
    let (Some(claim), Some(leadership)) = (claim, leadership) else {
        return Some(Symptom::NoLeader);
    };
    let committed = leadership.committed();
    let is_quorum_current = || {
        claim
            .members
            .has_quorum(|id| !claim.lagging_members.contains(&id))
    };
    let is_waiting = leadership.appended() > committed || !is_quorum_current();
    is_waiting.then_some(Symptom::Waiting(committed))
}

/// Fails, with the reason for the client, if this node leads the virtual host and cannot commit.
/// Every reply waits for a commit, so such a client would get no answer.
pub async fn check_can_commit(node: &Node, cluster: &Cluster, vhost: &Name) -> Result<(), String> {
    let Some(shard) = node.shards.get(vhost.as_bytes()) else {
        return Ok(());
    };
    let Some(leadership) = shard.commit_progress.leadership() else {
        return Ok(());
    };
    let is_stalled = cluster.outages.lock().get(&leadership.group) == Some(&Outage::Stalled);
    if !is_stalled && !is_degraded(cluster, leadership) {
        return Ok(());
    }
    // A voter is degraded, so test whether a commit succeeds in time. If the leadership ends
    // meanwhile, the client learns that when it opens the virtual host.
    if !is_stalled
        && timeout(COMMIT_TIMEOUT, node.log.sync(&shard.commit_progress))
            .await
            .is_ok()
    {
        return Ok(());
    }
    Err(format!(
        "the leader of vhost '{vhost}' cannot commit: most of its replicas are down, behind or out \
         of disk space"
    ))
}

/// Whether a voter is unreachable, behind or short of disk space.
fn is_degraded(cluster: &Cluster, leadership: &Leadership) -> bool {
    let view = cluster.view();
    view.claims.get(&leadership.group).is_none_or(|claim| {
        let engine = cluster.engine();
        claim
            .members
            .voters
            .iter()
            .any(|id| claim.lagging_members.contains(id) || !engine.has_disk_space(*id))
    })
}

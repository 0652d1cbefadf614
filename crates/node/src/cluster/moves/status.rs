//! Collects the progress and the outcome of moves from all nodes, for the commands that wait for
//! them. Answering locks no shard, so a command can ask often.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use menzil_cluster::{GroupId, Leadership, NodeId};
use serde::{Deserialize, Serialize};

use super::obstacles;
use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::driver::move_state::CountedLoss;
use crate::feature_level;
use crate::metadata::catalog::Catalog;

const SERVICE: &str = "move-status";
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// The answers of the running nodes. Until all nodes run 0.4.0, it has only this node's answer.
pub struct MoveStatus(BTreeMap<NodeId, NodeStatus>);

#[derive(Serialize, Deserialize)]
struct NodeStatus {
    progress: u64,
    /// The groups whose shards the node has started.
    serving: BTreeSet<u64>,
    loss_terms: BTreeMap<u64, u64>,
    counted_losses: BTreeMap<String, CountedLoss>,
    /// Why recent moves were cancelled, by the name of the virtual host.
    failures: BTreeMap<String, String>,
}

impl MoveStatus {
    pub async fn query(node: &Node, cluster: &Cluster) -> Self {
        let mut answers = if node.has_feature_level(feature_level::RELEASE_0_4) {
            let nodes = cluster.view().live_nodes.clone();
            cluster
                .query_nodes(&nodes, SERVICE, &(), ANSWER_TIMEOUT)
                .await
        } else {
            BTreeMap::new()
        };
        answers.insert(cluster.local_id(), local_status(node));
        Self(answers)
    }

    /// Returns a number that changes while any node copies a handoff.
    pub fn progress(&self) -> u64 {
        self.0
            .values()
            .map(|status| status.progress)
            .fold(0, u64::wrapping_add)
    }

    /// Whether `leader` is known not to have started the group's shard yet.
    pub fn is_starting(&self, leader: NodeId, group: GroupId) -> bool {
        self.0
            .get(&leader)
            .is_some_and(|status| !status.serving.contains(&group.0))
    }

    /// Whether `leader` is known to have started the group's shard.
    pub(super) fn has_started(&self, leader: NodeId, group: GroupId) -> bool {
        self.0.contains_key(&leader) && !self.is_starting(leader, group)
    }

    /// Returns the last term that began without the previous leader's transient messages.
    pub(super) fn loss_term(&self, group: GroupId) -> Option<u64> {
        self.0
            .values()
            .filter_map(|status| status.loss_terms.get(&group.0))
            .max()
            .copied()
    }

    /// Returns, by virtual host, the last term that began without the previous leader's transient
    /// messages.
    pub fn loss_terms(&self, catalog: &Catalog) -> BTreeMap<String, u64> {
        catalog
            .groups
            .iter()
            .filter_map(|([name], group)| {
                Some((name.to_string(), self.loss_term(GroupId(group.id))?))
            })
            .collect()
    }

    /// Returns, by virtual host, the last loss that an old leader has counted.
    pub fn counted_losses(&self) -> BTreeMap<&String, &CountedLoss> {
        let mut losses: Vec<_> = self
            .0
            .values()
            .flat_map(|status| &status.counted_losses)
            .collect();
        losses.sort_by_key(|(_, loss)| loss.term);
        let mut latest = BTreeMap::new();
        latest.extend(losses);
        latest
    }

    /// Returns the virtual hosts that have just failed to move away from `leader`, with the reasons.
    pub fn failures(&self, leader: NodeId) -> Option<&BTreeMap<String, String>> {
        self.0.get(&leader).map(|status| &status.failures)
    }
}

/// Registers the service that answers [`MoveStatus::query`].
pub(super) fn serve(node: &Arc<Node>, cluster: &Cluster) {
    let node = Arc::clone(node);
    cluster.peers.answer(SERVICE, move |_, (): ()| {
        std::future::ready(local_status(&node))
    });
}

/// Records that this leadership has begun without the previous leader's transient messages.
pub(crate) fn record_loss(node: &Node, catalog: &Catalog, leadership: &Leadership) {
    let groups: BTreeSet<u64> = catalog.groups.iter().map(|(_, group)| group.id).collect();
    let mut terms = node.moves.loss_terms.lock();
    terms.retain(|group, _| groups.contains(&group.0));
    terms.insert(leadership.group, leadership.term);
}

fn local_status(node: &Node) -> NodeStatus {
    let mut serving = BTreeSet::new();
    let mut failures = BTreeMap::new();
    for shard in node.shards.all() {
        let Some(leadership) = shard.commit_progress.leadership() else {
            continue;
        };
        serving.insert(leadership.group.0);
        if let Some(reason) = obstacles::final_failure(node, leadership.group) {
            failures.insert(shard.name.to_string(), reason);
        }
    }
    // A loss is recorded before its shard starts, so it is read after the shards.
    let counted_losses = node.moves.counted_losses.lock().clone();
    let loss_terms = node.moves.loss_terms.lock();
    NodeStatus {
        progress: node.moves.progress.load(Ordering::Relaxed),
        serving,
        loss_terms: loss_terms
            .iter()
            .map(|(group, term)| (group.0, *term))
            .collect(),
        counted_losses: counted_losses
            .into_iter()
            .map(|(name, loss)| (name.to_string(), loss))
            .collect(),
        failures,
    }
}

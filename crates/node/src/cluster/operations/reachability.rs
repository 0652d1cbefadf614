//! Finds out which nodes reach each other and which are drained, for a quorum check.
//!
//! Invariant: from feature level 3, a link counts only if a request has crossed it in each
//! direction since the query began. Pings would show a broken link only after some seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use menzil_cluster::{Members, NodeId};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::feature_level;

/// A request lists the nodes that the receiver must try to reach before it answers.
const SERVICE: &str = "reachability";
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for a report, which includes the probes of the reporting node.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The reports of this node and of the nodes that it reaches.
pub struct Reachability(BTreeMap<NodeId, Report>);

#[derive(Serialize, Deserialize)]
struct Report {
    reached: BTreeSet<NodeId>,
    /// Whether the node is drained, or has announced a drain.
    is_draining: bool,
    is_stopping: bool,
}

impl Reachability {
    /// Makes the running nodes test their links. Until all nodes run 0.4.0, it uses their pings.
    pub async fn query(node: &Node, cluster: &Cluster) -> Self {
        if !node.has_feature_level(feature_level::RELEASE_0_4) {
            return Self::from_pings(cluster);
        }
        let nodes = cluster.view().live_nodes.clone();
        let mut reports = request_reports(cluster, &nodes, &nodes, REPORT_TIMEOUT).await;
        reports.insert(cluster.local_id(), local_report(node, cluster, &reports));
        Self(reports)
    }

    /// Uses the last pings, without waiting. A ping does not name the other end of a broken link,
    /// so all nodes that have one are assumed not to reach each other.
    pub fn from_pings(cluster: &Cluster) -> Self {
        let view = cluster.view();
        let engine = cluster.engine();
        let nodes = || view.live_nodes.iter().copied();
        let report = |id| Report {
            reached: nodes()
                .filter(|other| !(engine.has_broken_link(id) && engine.has_broken_link(*other)))
                .collect(),
            is_draining: engine.is_draining(id),
            is_stopping: false,
        };
        Self(nodes().map(|id| (id, report(id))).collect())
    }

    /// Whether one of the available voters reaches enough of the others to lead them. A node that
    /// is stopping is not available.
    pub(super) fn has_quorum(
        &self,
        members: &Members,
        is_available: impl Fn(NodeId) -> bool,
    ) -> bool {
        let is_available = |id| is_available(id) && !self.is_stopping(id);
        members.voters.iter().any(|&leader| {
            is_available(leader)
                && members.has_quorum(|id| {
                    is_available(id) && self.reaches(leader, id) && self.reaches(id, leader)
                })
        })
    }

    /// Whether a link is broken between two nodes that have both reported.
    pub(super) fn has_broken_link(&self) -> bool {
        let nodes = || self.0.keys().copied();
        nodes().any(|from| nodes().any(|to| !self.reaches(from, to)))
    }

    pub(super) fn is_draining(&self, id: NodeId) -> bool {
        self.0.get(&id).is_some_and(|report| report.is_draining)
    }

    pub(super) fn is_stopping(&self, id: NodeId) -> bool {
        self.0.get(&id).is_some_and(|report| report.is_stopping)
    }

    fn reaches(&self, from: NodeId, to: NodeId) -> bool {
        self.0
            .get(&from)
            .is_some_and(|report| from == to || report.reached.contains(&to))
    }
}

/// While this value exists, the quorum checks of other nodes count this node as drained or stopped.
/// A node creates it before its own check, so one of two simultaneous commands sees the other.
pub struct Announcement<'a>(&'a AtomicU64);

impl<'a> Announcement<'a> {
    pub fn of_drain(cluster: &'a Cluster) -> Self {
        Self::new(&cluster.drain.announcements)
    }

    pub fn of_stop(cluster: &'a Cluster) -> Self {
        Self::new(&cluster.drain.stop_announcements)
    }

    fn new(count: &'a AtomicU64) -> Self {
        count.fetch_add(1, Ordering::SeqCst);
        Self(count)
    }
}

impl Drop for Announcement<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Registers the service that answers [`Reachability::query`].
pub(super) fn serve(node: &Arc<Node>, cluster: &Cluster) {
    let node = Arc::clone(node);
    cluster
        .peers
        .answer(SERVICE, move |_, targets: Vec<NodeId>| {
            let node = Arc::clone(&node);
            async move {
                let cluster = node.cluster.as_ref()?;
                let answers = request_reports(cluster, &targets, &[], PROBE_TIMEOUT).await;
                Some(local_report(&node, cluster, &answers))
            }
        });
}

fn local_report(node: &Node, cluster: &Cluster, answers: &BTreeMap<NodeId, Report>) -> Report {
    // An announcement ends after its drain has begun, so it is read first.
    let is_announced = cluster.drain.announcements.load(Ordering::SeqCst) > 0;
    let is_stopping = cluster.drain.stop_announcements.load(Ordering::SeqCst) > 0
        || node.moves.forced.lock().is_leaving;
    Report {
        reached: answers.keys().copied().collect(),
        is_stopping,
        is_draining: is_announced || cluster.engine().is_draining(cluster.local_id()),
    }
}

/// Asks the other members among `nodes` which of the `targets` they reach. Unlike
/// [`Cluster::query_nodes`], it also tries a node whose first ping has not arrived yet.
async fn request_reports(
    cluster: &Cluster,
    nodes: &[NodeId],
    targets: &[NodeId],
    time_limit: Duration,
) -> BTreeMap<NodeId, Report> {
    let mut calls = JoinSet::new();
    for id in cluster.peers.members().iter().map(|peer| peer.id) {
        if id == cluster.local_id() || !nodes.contains(&id) {
            continue;
        }
        let peers = Arc::clone(&cluster.peers);
        let targets = targets.to_vec();
        calls.spawn(cluster.while_alive(id, async move {
            let call = peers.call::<_, Report>(id, SERVICE, &targets);
            Some((id, timeout(time_limit, call).await.ok()?.ok()?))
        }));
    }
    let mut reports = BTreeMap::new();
    while let Some(answer) = calls.join_next().await {
        reports.extend(answer.ok().flatten());
    }
    reports
}

//! Decides how this node reaches the receiver: by its own `alert_url`, or through a member that has one.
//!
//! The setting changes only at a start, so two members compare it once after either has started.
//!
//! Invariant: the receiver counts as absent only when every member is known to lack the setting.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use menzil_cluster::NodeId;
use menzil_node::cluster::state::Cluster;
use menzil_node::driver::Node;
use menzil_node::feature_level;
use menzil_peers::Peer;
use parking_lot::Mutex;
use serde_json::Value;

use super::webhook::{self, Failure};
use crate::doctor::Doctor;

const SETTING_SERVICE: &str = "alerts-has-url";
const POST_SERVICE: &str = "alerts-post";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Route {
    /// Whether each other member has `alert_url`.
    answers: Arc<Mutex<BTreeMap<NodeId, bool>>>,
    /// The number of relayed requests that have failed. Each failure selects the next member.
    relay_failures: AtomicUsize,
}

impl Route {
    /// Whether this node or another member has `alert_url`.
    pub(crate) fn has_receiver(&self, node: &Node) -> bool {
        has_url(node) || !self.members_with(node, Some(true)).is_empty()
    }

    /// Whether alerts must be kept for a receiver.
    pub(super) fn may_have_receiver(&self, node: &Node) -> bool {
        // In the other order, an answer that arrives between the two checks would be missed.
        !self.members_with(node, None).is_empty() || self.has_receiver(node)
    }

    /// Returns false if the server stops, or can never have a receiver.
    pub(super) async fn wait_for_receiver(&self, node: &Node) -> bool {
        while !self.has_receiver(node) {
            if node.cluster.is_none() || !node.sleep(POLL_INTERVAL).await {
                return false;
            }
        }
        true
    }

    /// Posts a body. Succeeds if the receiver answers with a 2xx status.
    pub(crate) async fn post(&self, node: &Arc<Node>, body: &Value) -> Result<(), Failure> {
        match &node.cluster {
            Some(cluster) if !has_url(node) => self.relay(node, cluster, body).await,
            _ => webhook::post(node, body).await,
        }
    }

    async fn relay(&self, node: &Node, cluster: &Cluster, body: &Value) -> Result<(), Failure> {
        let mut members = self.members_with(node, Some(true));
        members.retain(|member| cluster.view().live_nodes.contains(&member.id));
        members.sort_by_key(|member| member.id);
        let index = self.relay_failures.load(Ordering::Relaxed) % members.len().max(1);
        let member = members.get(index).ok_or_else(|| {
            Failure::Unreachable("no node that has this setting is reachable".to_owned())
        })?;
        let unreachable = |reason: String| {
            Failure::Unreachable(format!(
                "cannot send through node {}: {reason}",
                member.name
            ))
        };
        let result = match cluster.peers.call(member.id, POST_SERVICE, body).await {
            Ok(Err(Failure::Unreachable(reason))) => Err(unreachable(reason)),
            Ok(result) => result,
            Err(error) => Err(unreachable(error.to_string())),
        };
        if result.is_err() {
            self.relay_failures.fetch_add(1, Ordering::Relaxed);
        }
        result
    }

    /// Learns which members have `alert_url`, until the server stops.
    pub(super) async fn compare_loop(&self, node: &Arc<Node>, doctor: &Doctor) {
        let Some(cluster) = &node.cluster else {
            return;
        };
        self.register_services(node, cluster);
        let has_url = has_url(node);
        loop {
            let mut unknown = cluster.view().live_nodes.clone();
            let members = self.members_with(node, None);
            unknown.retain(|id| members.iter().any(|member| member.id == *id));
            let request = cluster.query_nodes(&unknown, SETTING_SERVICE, &has_url, ANSWER_TIMEOUT);
            for (id, answer) in node.until_stopped(request).await.unwrap_or_default() {
                // A member that has restarted meanwhile has already sent a newer value.
                self.answers.lock().entry(id).or_insert(answer);
            }
            if has_url {
                let members = self.members_with(node, Some(false)).into_iter();
                doctor.set_nodes_without_alert_url(members.map(|member| member.name).collect());
            }
            if !node.sleep(POLL_INTERVAL).await {
                return;
            }
        }
    }

    fn register_services(&self, node: &Arc<Node>, cluster: &Cluster) {
        let has_url = has_url(node);
        if has_url {
            let node = Arc::clone(node);
            cluster.peers.answer(POST_SERVICE, move |_, body: Value| {
                let node = Arc::clone(&node);
                async move { webhook::post(&node, &body).await }
            });
        }
        let answers = Arc::clone(&self.answers);
        cluster
            .peers
            .answer(SETTING_SERVICE, move |id, other: bool| {
                answers.lock().insert(id, other);
                std::future::ready(has_url)
            });
    }

    /// Returns the other members that have given this answer. Earlier releases cannot be asked.
    fn members_with(&self, node: &Node, answer: Option<bool>) -> Vec<Peer> {
        match &node.cluster {
            Some(cluster) if node.has_feature_level(feature_level::RELEASE_0_4) => {
                let mut members = cluster.peers.members();
                let answers = self.answers.lock();
                members.retain(|member| {
                    member.id != cluster.local_id() && answers.get(&member.id).copied() == answer
                });
                members
            }
            _ => Vec::new(),
        }
    }
}

fn has_url(node: &Node) -> bool {
    !node.settings.alert_url.is_empty()
}

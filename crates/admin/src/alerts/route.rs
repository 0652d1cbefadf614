//! Decides how this node reaches the receiver: by its own `alert_url`, or through a member that has one.
//!
//! The setting changes only at a start, so two members compare it once after either has started.
//!
//! Invariant: the receiver counts as absent only when every member is known to lack the setting.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use menzil_base::log;
use menzil_cluster::NodeId;
use menzil_node::cluster::state::Cluster;
use menzil_node::driver::Node;
use menzil_node::feature_level;
use menzil_peers::Peer;
use parking_lot::Mutex;
use serde_json::Value;

use super::key::digest;
use super::webhook::{self, Failure};
use crate::doctor::{Doctor, RouteProblems};

const SETTING_SERVICE: &str = "alerts-url-digest";
const POST_SERVICE: &str = "alerts-post";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Route {
    answers: Arc<Mutex<BTreeMap<NodeId, Setting>>>,
    own_failure: Mutex<Option<OwnFailure>>,
}

/// The failure of this node's last request, which then succeeded through another member.
struct OwnFailure {
    reason: String,
    /// A single failure is more likely the receiver's, so the doctor reports only a repeated one.
    is_repeated: bool,
}

/// The digest of a node's `alert_url`, if it has one.
type Setting = Option<String>;

impl Route {
    /// Whether this node or another member has `alert_url`.
    pub(crate) fn has_receiver(&self, node: &Node) -> bool {
        has_url(node) || self.relays(node).next().is_some()
    }

    /// Whether alerts must be kept for a receiver.
    pub(super) fn may_have_receiver(&self, node: &Node) -> bool {
        // In the other order, an answer that arrives between the two checks would be missed.
        !self.unknown_members(node).is_empty() || self.has_receiver(node)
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
        let own = setting(node);
        let mut failure = None;
        if own.is_some() {
            match webhook::post(node, body).await {
                Err(unreachable @ Failure::Unreachable(_)) => failure = Some(unreachable),
                result => {
                    *self.own_failure.lock() = None;
                    return result;
                }
            }
        }
        // A member may have joined since the last comparison.
        self.ask_unknown_members(node).await;
        // A receiver that has answered is not asked again through another member.
        let mut refusing = Vec::new();
        for (member, url) in self.relays(node) {
            if let Some(cluster) = &node.cluster
                && cluster.view().live_nodes.contains(&member.id)
                && own.as_ref().is_none_or(|own| *own == url)
                && !refusing.contains(&url)
            {
                match relay(cluster, &member, body).await {
                    Ok(()) => {
                        if let (Some(_), Some(failure)) = (&own, &failure) {
                            self.record_own_failure(failure.to_string());
                        }
                        return Ok(());
                    }
                    Err(refusal @ Failure::Refused { .. }) => {
                        refusing.push(url);
                        failure = Some(refusal);
                    }
                    Err(unreachable) => failure = failure.or(Some(unreachable)),
                }
            }
        }
        Err(failure.unwrap_or_else(|| {
            Failure::Unreachable("no node that has this setting is reachable".to_owned())
        }))
    }

    /// Returns why the last request needed another member, although this node has `alert_url`.
    pub(crate) fn own_failure(&self) -> Option<String> {
        Some(self.own_failure.lock().as_ref()?.reason.clone())
    }

    fn record_own_failure(&self, reason: String) {
        let mut failure = self.own_failure.lock();
        let is_repeated = failure.is_some();
        if !is_repeated {
            log::warn(
                "cannot reach alert_url; another node has sent the request",
                &[("error", &reason)],
            );
        }
        *failure = Some(OwnFailure {
            reason,
            is_repeated,
        });
    }

    /// Returns the other members that have `alert_url`, with its digest.
    fn relays(&self, node: &Node) -> impl Iterator<Item = (Peer, String)> {
        self.members(node)
            .into_iter()
            .filter_map(|(member, answer)| Some((member, answer??)))
    }

    fn unknown_members(&self, node: &Node) -> Vec<NodeId> {
        self.members(node)
            .into_iter()
            .filter(|(_, answer)| answer.is_none())
            .map(|(member, _)| member.id)
            .collect()
    }

    async fn ask_unknown_members(&self, node: &Node) {
        let Some(cluster) = &node.cluster else {
            return;
        };
        let mut unknown = self.unknown_members(node);
        unknown.retain(|id| cluster.view().live_nodes.contains(id));
        let own = setting(node);
        let request = cluster.query_nodes(&unknown, SETTING_SERVICE, &own, ANSWER_TIMEOUT);
        for (id, answer) in node.until_stopped(request).await.unwrap_or_default() {
            // A member that has restarted meanwhile has already sent a newer value.
            self.answers.lock().entry(id).or_insert(answer);
        }
    }

    /// Learns which members have `alert_url`, until the server stops.
    pub(super) async fn compare_loop(&self, node: &Arc<Node>, doctor: &Doctor) {
        let Some(cluster) = &node.cluster else {
            return;
        };
        self.register_services(node, cluster);
        let own = setting(node);
        loop {
            self.ask_unknown_members(node).await;
            if own.is_some() {
                let mut members = self.members(node);
                members.retain(|(_, answer)| answer.as_ref().is_some_and(|other| *other != own));
                doctor.set_route_problems(RouteProblems {
                    nodes_with_other_url: members
                        .into_iter()
                        .map(|(member, _)| member.name)
                        .collect(),
                    own_failure: self
                        .own_failure
                        .lock()
                        .as_ref()
                        .filter(|failure| failure.is_repeated)
                        .map(|failure| failure.reason.clone()),
                });
            }
            if !node.sleep(POLL_INTERVAL).await {
                return;
            }
        }
    }

    fn register_services(&self, node: &Arc<Node>, cluster: &Cluster) {
        let own = setting(node);
        if own.is_some() {
            let node = Arc::clone(node);
            cluster.peers.answer(POST_SERVICE, move |_, body: Value| {
                let node = Arc::clone(&node);
                async move { webhook::post(&node, &body).await }
            });
        }
        let answers = Arc::clone(&self.answers);
        cluster
            .peers
            .answer(SETTING_SERVICE, move |id, other: Setting| {
                answers.lock().insert(id, other);
                std::future::ready(own.clone())
            });
    }

    /// Returns the other members, with the answers so far. Earlier releases cannot be asked.
    fn members(&self, node: &Node) -> Vec<(Peer, Option<Setting>)> {
        let mut members = Vec::new();
        if let Some(cluster) = &node.cluster
            && node.has_feature_level(feature_level::RELEASE_0_4)
        {
            for member in cluster.peers.members() {
                if member.id != cluster.local_id() {
                    let answer = self.answers.lock().get(&member.id).cloned();
                    members.push((member, answer));
                }
            }
        }
        members.sort_by_key(|(member, _)| member.id);
        members
    }
}

async fn relay(cluster: &Cluster, member: &Peer, body: &Value) -> Result<(), Failure> {
    let reason = match cluster.peers.call(member.id, POST_SERVICE, body).await {
        Ok(Err(Failure::Unreachable(reason))) => reason,
        Ok(result) => return result,
        Err(error) => error.to_string(),
    };
    Err(Failure::Unreachable(format!(
        "cannot send through node {}: {reason}",
        member.name
    )))
}

fn has_url(node: &Node) -> bool {
    !node.settings.alert_url.is_empty()
}

fn setting(node: &Node) -> Setting {
    has_url(node).then(|| digest(&node.settings.alert_url))
}

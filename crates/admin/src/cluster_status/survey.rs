//! Collects status reports from the other nodes of the cluster.
//!
//! A *group* is the Raft group of a virtual host or of the catalog, and a *claim* is a node's
//! announcement that it leads a group.
//!
//! Invariant: no request waits for a node for longer than [`QUERY_TIMEOUT`], or after that node is
//! lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_backup::Monitor;
use menzil_base::config::Protocol;
use menzil_base::host;
use menzil_cluster::NodeId;
use menzil_node::cluster::state::{Cluster, Outage};
use menzil_node::driver::Node;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::check_availability;

const SERVICE: &str = "status-report";
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// The age up to which [`PeerReports::recent`] reuses stored reports.
const RECENT_AGE_MAX: Duration = Duration::from_secs(1);
/// How long [`PeerReports::recent`] waits for new reports.
const RECENT_TIMEOUT: Duration = Duration::from_millis(250);

/// What a node says about itself.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    pub(crate) name: String,
    pub(crate) is_drained: bool,
    /// The resources for which the node has an alarm, under RabbitMQ's names.
    pub(crate) alarms: Vec<String>,
    /// The node's use of memory and disk, which nodes of release 0.2.0 do not report.
    pub(super) usage: Option<Usage>,
    /// The node's listeners, in the format of `/api/overview`.
    pub(crate) listeners: Vec<Value>,
    /// The node's HTTP endpoints, in the format of `/api/overview`.
    pub(crate) contexts: Vec<Value>,
    /// Whether the node is not drained, and has a quorum and the current catalog.
    pub(super) is_available: bool,
    /// The groups that clients cannot use through the node.
    pub(super) unserved: BTreeSet<u64>,
    /// The unserved groups that the node leads, and in which it cannot commit.
    pub(super) stalled: BTreeSet<u64>,
    /// The followers that lack entries, for each group that the node leads.
    pub(super) lags: BTreeMap<u64, Vec<Lag>>,
    /// The bytes of disk space that its followers need to catch up.
    pub(super) space_needed: BTreeMap<NodeId, u64>,
    /// The location of the node's continuous backup, or an empty string if it has none. It is
    /// filled in only when the report is sent to another node.
    pub(crate) backup_url: String,
}

/// A node's memory and disk space in bytes, named as in `/api/nodes`.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = NodeUsage))]
pub(crate) struct Usage {
    mem_used: u64,
    mem_limit: u64,
    disk_free: u64,
    disk_free_limit: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Lag {
    pub(super) node: NodeId,
    pub(super) entries: u64,
    pub(super) is_receiving_snapshot: bool,
}

pub(crate) type Reports = BTreeMap<NodeId, Arc<Report>>;

impl Report {
    /// Builds this node's report, without the lags and the usage.
    pub(crate) fn from_node(node: &Node) -> Self {
        let name = host::node_name();
        let alarms = node.alarms.raised();
        let mut report = Self {
            name: name.to_owned(),
            is_drained: node.maintenance.is_draining(),
            alarms: alarms.map(|alarm| alarm.resource().to_owned()).collect(),
            ..Self::default()
        };
        report.alarms.dedup();
        if let Some(cluster) = &node.cluster {
            report.space_needed = cluster.engine().space_needed();
            report.is_available = !report.is_drained && check_availability(node, cluster).is_ok();
            let outages = cluster.outages.lock();
            let stalled = outages
                .iter()
                .filter(|(_, outage)| **outage == Outage::Stalled);
            report.stalled = stalled.map(|(group, _)| group.0).collect();
            report.unserved = outages.keys().map(|group| group.0).collect();
        }
        report.add_endpoints(node, name);
        report
    }

    fn add_endpoints(&mut self, node: &Node, name: &str) {
        for endpoint in node.endpoints.lock().iter() {
            let ip = endpoint.address.ip();
            let port = endpoint.address.port();
            let protocol = endpoint.protocol.api_name(endpoint.is_tls);
            let tls = endpoint.is_tls;
            self.listeners.push(json!({
                "node": name, "protocol": protocol, "ip_address": ip, "port": port, "tls": tls,
            }));
            if endpoint.protocol == Protocol::Http {
                let path = format!("/{}", node.settings.http_path_prefix.trim_matches('/'));
                self.contexts.push(json!({
                    "node": name, "description": "HTTP API", "path": path, "port": port.to_string(),
                }));
            }
        }
    }

    /// Builds this node's report with the lags and the usage. Locks the engine once for each group
    /// that this node leads.
    pub(crate) fn with_lags(node: &Node, cluster: &Cluster) -> Self {
        let mut report = Self::from_node(node);
        let view = cluster.view();
        let usage = node.alarms.usage();
        report.usage = Some(Usage {
            mem_used: usage.memory_used,
            mem_limit: usage.memory_limit,
            disk_free: usage.disk_free,
            disk_free_limit: usage.disk_free_limit,
        });
        let claims = view.claims.values();
        for claim in claims.filter(|claim| claim.leader == cluster.local_id()) {
            let status = cluster.engine().status(claim.group);
            let followers = status.into_iter().flat_map(|status| status.followers);
            for follower in followers.filter(|follower| follower.lag_entries > 0) {
                report.lags.entry(claim.group.0).or_default().push(Lag {
                    node: follower.node,
                    entries: follower.lag_entries,
                    is_receiving_snapshot: follower.is_receiving_snapshot,
                });
            }
        }
        report
    }
}

/// The latest reports of the other nodes.
#[derive(Default)]
pub(crate) struct PeerReports {
    reports: Mutex<Reports>,
    /// When the other nodes were last asked for their reports. The lock is held until they have
    /// answered, so that only one round of requests runs at a time.
    round_started_at: Arc<tokio::sync::Mutex<Option<Instant>>>,
}

impl PeerReports {
    /// Registers the services that answer the other nodes' requests for reports and links.
    pub(crate) fn register_service(node: &Arc<Node>, cluster: &Cluster, monitor: &Arc<Monitor>) {
        super::links::register_service(node, cluster);
        let node = Arc::clone(node);
        let monitor = Arc::clone(monitor);
        cluster.peers.answer(SERVICE, move |_, _: Value| {
            let node = Arc::clone(&node);
            let backup_url = monitor.status().map_or_default(|status| status.url);
            let report = move || {
                let report = Report::with_lags(&node, node.cluster.as_ref()?);
                Some(Report {
                    backup_url,
                    ..report
                })
            };
            async { tokio::task::spawn_blocking(report).await.ok().flatten() }
        });
    }

    /// Requests new reports from the other reachable nodes, and returns them. For a node that does
    /// not answer in time, its previous report is returned.
    pub(crate) async fn current(self: &Arc<Self>, node: &Arc<Node>) -> Reports {
        // A round that is already running may have to finish before the new one starts.
        self.refresh(node, Duration::ZERO, 2 * QUERY_TIMEOUT).await
    }

    /// Returns reports like [`PeerReports::current`], but accepts older ones to avoid a long wait.
    pub(crate) async fn recent(self: &Arc<Self>, node: &Arc<Node>) -> Reports {
        self.refresh(node, RECENT_AGE_MAX, RECENT_TIMEOUT).await
    }

    /// Requests new reports unless the stored ones are younger than `age_max`, and waits up to
    /// `timeout` for them. Returns the latest report of each reachable node.
    async fn refresh(
        self: &Arc<Self>,
        node: &Arc<Node>,
        age_max: Duration,
        timeout: Duration,
    ) -> Reports {
        let Some(cluster) = &node.cluster else {
            return Reports::new();
        };
        let requested_at = Instant::now();
        let round = async {
            let mut round_started_at = Arc::clone(&self.round_started_at).lock_owned().await;
            if round_started_at.is_some_and(|start| start + age_max >= requested_at) {
                return;
            }
            let peer_reports = Arc::clone(self);
            let node = Arc::clone(node);
            // The round runs in its own task, so that it completes even if this caller times out.
            let _ = tokio::spawn(async move {
                *round_started_at = Some(Instant::now());
                let nodes = node
                    .cluster
                    .as_ref()
                    .map(|cluster| cluster.view().live_nodes.clone());
                let answers =
                    query_nodes(&node, &nodes.unwrap_or_default(), SERVICE, &Value::Null).await;
                peer_reports.store(answers);
                drop(round_started_at);
            })
            .await;
        };
        let _ = tokio::time::timeout(timeout, round).await;
        let view = cluster.view();
        let mut reports = self.reports.lock();
        reports.retain(|id, _| view.live_nodes.contains(id));
        reports.clone()
    }

    fn store(&self, answers: BTreeMap<NodeId, Value>) {
        for (id, answer) in answers {
            if let Ok(report) = serde_json::from_value(answer) {
                self.reports.lock().insert(id, Arc::new(report));
            }
        }
    }
}

/// Sends `request` concurrently to each reachable node in `nodes`, except this node. Returns the
/// answers that arrive in time.
pub(crate) async fn query_nodes(
    node: &Arc<Node>,
    nodes: &[NodeId],
    service: &'static str,
    request: &Value,
) -> BTreeMap<NodeId, Value> {
    let Some(cluster) = &node.cluster else {
        return BTreeMap::new();
    };
    let mut answers = cluster
        .query_nodes::<Value>(nodes, service, request, QUERY_TIMEOUT)
        .await;
    answers.retain(|_, answer| !answer.is_null());
    answers
}

//! The state of a cluster as this node sees it, for the API, health checks, metrics and the doctor.
//!
//! Invariant: it is built from local knowledge, so a node without a quorum can show it. The other
//! nodes' [`Reports`] only add details.
//!
//! The *catalog* holds the broker-wide metadata, such as users and the list of virtual hosts. The
//! catalog and each virtual host have their own Raft *group*. The *doctor* is the node's periodic
//! check for problems.

mod group;
mod links;
mod readiness;
mod survey;

use menzil_base::host;
use menzil_cluster::{GroupId, NodeId};
use menzil_model::text_of;
use menzil_node::cluster::state::{Cluster, UnavailableReason};
use menzil_node::driver::Node;
use menzil_node::metadata::catalog::cluster::Member;
use serde::Serialize;

use crate::finding::Finding;
use group::GroupStatusBuilder;
pub(crate) use group::{GroupState, GroupStatus};
pub(crate) use links::{PartlyConfiguredLink, partly_configured_links};
pub(crate) use readiness::check_vhosts_served;
pub(crate) use survey::{PeerReports, Report, Reports, query_nodes};

/// The status of the cluster. For a server that is not in a cluster, only `enabled` is present.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ClusterStatus {
    /// Whether this node is a member of a cluster.
    enabled: bool,
    #[serde(default)]
    cluster_id: String,
    #[serde(default)]
    cluster_name: String,
    /// The newest version of the cluster protocol that all members support.
    #[serde(default)]
    feature_level: u32,
    /// The node that answers.
    #[serde(default)]
    pub(crate) node: String,
    /// Why this node cannot serve clients. Null if it has a quorum and the current catalog.
    pub(crate) unavailable: Option<String>,
    /// The nodes, in the order in which they joined.
    #[serde(default)]
    pub(crate) nodes: Vec<NodeStatus>,
    /// The group that replicates users, permissions and the lists of nodes and virtual hosts.
    #[serde(default)]
    pub(crate) catalog: GroupStatus,
    #[serde(default)]
    pub(crate) vhosts: Vec<GroupStatus>,
    /// The cluster's problems at this instant. `/api/doctor` has those that last.
    #[serde(default)]
    pub(crate) findings: Vec<Finding>,
}

#[derive(Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = ClusterNode))]
pub(crate) struct NodeStatus {
    pub(crate) name: String,
    pub(crate) id: u64,
    /// The address to which the other nodes connect.
    pub(crate) address: String,
    /// The node's `cluster_zone`. It is null without one, and until every node runs 0.4.0 or later.
    pub(crate) zone: Option<String>,
    /// Whether the answering node has heard from it within `cluster_node_timeout_ms`.
    pub(crate) running: bool,
    /// `member`, or `leaving` while it is being removed.
    pub(crate) state: &'static str,
    pub(crate) being_drained: bool,
    /// The node's release. It is null if the node has not connected since the answering node
    /// started.
    pub(crate) version: Option<String>,
    /// Its clock minus that of the answering node.
    pub(crate) clock_offset_ms: Option<i64>,
    /// The resources for which the node has an alarm: `memory`, `disk` or both.
    pub(crate) alarms: Vec<String>,
    /// The node's use of memory and disk. It is null if the node is down, has not answered yet, or
    /// runs release 0.2.0.
    pub(crate) usage: Option<survey::Usage>,
    /// The node's listeners, as in `/api/overview`. The list is empty if the node is down.
    #[cfg_attr(test, schema(value_type = Vec<Object>))]
    pub(crate) listeners: Vec<serde_json::Value>,
    /// The number of virtual hosts that it leads.
    pub(crate) leaders: usize,
    /// The number of virtual hosts of which it has a replica.
    pub(crate) replicas: usize,
    /// The most committed entries that one of its replicas lacks.
    pub(crate) lag_entries: u64,
    /// The least disk space that must be added before its replicas can catch up.
    pub(crate) disk_bytes_needed: u64,
}

impl ClusterStatus {
    /// Builds the status, in time proportional to the number of virtual hosts.
    pub(crate) fn build(node: &Node, cluster: &Cluster, reports: &Reports) -> Self {
        let groups = GroupStatusBuilder::new(node, cluster, reports);
        let vhosts = groups
            .catalog
            .groups
            .iter()
            .map(|([name], group)| groups.vhost_status(text_of(name.as_bytes()), group));
        let mut status = Self {
            enabled: true,
            cluster_id: cluster.peers.credentials().cluster_id().to_owned(),
            cluster_name: groups.catalog.cluster_name().to_owned(),
            feature_level: groups.catalog.cluster_entry().feature_level,
            node: host::node_name().to_owned(),
            unavailable: check_availability(node, cluster)
                .err()
                .map(|error| error.to_string()),
            nodes: Vec::new(),
            catalog: groups.catalog_status(),
            vhosts: vhosts.collect(),
            findings: Vec::new(),
        };

        for member in groups.catalog.members_in_join_order() {
            let node_status = status.node_status(cluster, &groups, reports, member);
            status.nodes.push(node_status);
        }
        status
    }

    fn node_status(
        &self,
        cluster: &Cluster,
        groups: &GroupStatusBuilder<'_>,
        reports: &Reports,
        member: &Member,
    ) -> NodeStatus {
        let id = member.peer.id;
        let name = &member.peer.name;
        let running = groups.view.live_nodes.contains(&id);
        let report = reports.get(&id);
        let version = cluster.peers.version_of(id).map(|version| version.release);
        let (is_draining, clock_offset_ms) = last_ping(cluster, id);
        let lags = self
            .groups()
            .filter_map(|group| group.lag_entries.get(name));
        let space_needed = reports
            .values()
            .filter_map(|report| report.space_needed.get(&id));
        let vhosts = self.vhosts.iter();

        NodeStatus {
            name: name.clone(),
            id,
            address: member.peer.address.clone(),
            zone: member.zone.clone(),
            running,
            state: if member.is_leaving {
                "leaving"
            } else {
                "member"
            },
            being_drained: (running && is_draining)
                || report.is_some_and(|report| report.is_drained),
            version,
            clock_offset_ms: if running { clock_offset_ms } else { None },
            alarms: report.map_or_else(
                || alarms_at_last_ping(cluster, id),
                |report| report.alarms.clone(),
            ),
            usage: report.and_then(|report| report.usage),
            listeners: report.map_or_default(|report| report.listeners.clone()),
            leaders: vhosts.clone().filter(|vhost| vhost.is_led_by(name)).count(),
            replicas: vhosts.filter(|vhost| vhost.has_replica_on(name)).count(),
            lag_entries: lags.max().copied().unwrap_or(0),
            disk_bytes_needed: space_needed.max().copied().unwrap_or(0),
        }
    }

    /// Returns the catalog's Raft group, followed by the groups of the virtual hosts.
    pub(crate) fn groups(&self) -> impl Iterator<Item = &GroupStatus> + Clone {
        std::iter::once(&self.catalog).chain(&self.vhosts)
    }

    /// Whether the answering node reaches more than half of the nodes.
    pub(crate) fn has_majority(&self) -> bool {
        2 * self.nodes.iter().filter(|node| node.running).count() > self.nodes.len()
    }
}

/// Checks that this node can serve clients. Its catalog must be current. It must also either reach
/// a majority, which is possible during an election, or know the catalog's leader.
pub(crate) fn check_availability(node: &Node, cluster: &Cluster) -> Result<(), UnavailableReason> {
    let reaches_majority = 2 * cluster.view().live_nodes.len() > cluster.peers.members().len();
    if !reaches_majority {
        cluster.catalog_leader()?;
    }
    cluster.check_catalog_current(node.clock.uptime_ms())
}

/// Returns the Raft group of a virtual host, or `None` if the virtual host is unknown or this
/// server is not in a cluster.
pub(crate) fn vhost_status(node: &Node, vhost: &[u8]) -> Option<(GroupId, GroupStatus)> {
    let reports = Reports::new();
    let groups = GroupStatusBuilder::new(node, node.cluster.as_ref()?, &reports);
    let group = groups.catalog.groups.get([vhost])?;
    Some((
        GroupId(group.id),
        groups.vhost_status(text_of(vhost), group),
    ))
}

/// Returns the alarms that a node announced in its last ping. They are used if the node has sent no
/// report.
fn alarms_at_last_ping(cluster: &Cluster, id: NodeId) -> Vec<String> {
    let engine = cluster.engine();
    let alarms = [
        ("memory", engine.has_memory_alarm(id)),
        ("disk", !engine.has_disk_space(id)),
    ];
    alarms
        .into_iter()
        .filter(|(_, is_raised)| *is_raised)
        .map(|(resource, _)| resource.to_owned())
        .collect()
}

/// Returns whether a node was draining at its last ping, and its clock offset in milliseconds.
fn last_ping(cluster: &Cluster, id: NodeId) -> (bool, Option<i64>) {
    let engine = cluster.engine();
    (engine.is_draining(id), engine.clock_offset_ms(id))
}

//! The leader and the replicas of a virtual host or of the catalog.
//!
//! Each of them is a Raft *group*. A *claim* is a leader's announcement that it leads a group, and
//! lists the group's current members.
//!
//! The *catalog* holds the broker-wide metadata, such as users and the list of virtual hosts. The
//! *view* is this node's current knowledge of the claims and of the reachable nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_cluster::{GroupId, Members, NodeId};
use menzil_node::cluster::state::{Cluster, View};
use menzil_node::driver::Node;
use menzil_node::metadata::catalog::Catalog;
use menzil_node::metadata::catalog::cluster::Group;
use serde::Serialize;

use super::Reports;

#[derive(Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = ClusterGroup))]
pub(crate) struct GroupStatus {
    /// The virtual host. Absent for the catalog.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) name: Option<String>,
    pub(crate) state: GroupState,
    /// The leader's name, or null if the answering node reaches no leader.
    pub(crate) leader: Option<String>,
    pub(crate) term: Option<u64>,
    /// The nodes that vote.
    pub(crate) members: Vec<String>,
    /// The members that the leader reaches and that have caught up. Without a leader, those that
    /// the answering node reaches.
    pub(crate) online: Vec<String>,
    /// The nodes that receive the log and do not vote.
    pub(crate) learners: Vec<String>,
    /// Whether it has a leader, and no change of members is pending.
    pub(crate) settled: bool,
    /// For each replica that lacks committed entries, their number. An entry is a batch of changes.
    pub(crate) lag_entries: BTreeMap<String, u64>,
    /// The replicas that are catching up by snapshot.
    pub(crate) receiving_snapshot: Vec<String>,
    /// Whether the leader cannot commit. The API reports this as a finding of the doctor.
    #[serde(skip)]
    pub(crate) is_stalled: bool,
}

/// `under_replicated` means that a replica is offline or still to be added, and `quorum_critical`
/// that the loss of one more would also stop the group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(test, schema(as = ClusterGroupState))]
pub(crate) enum GroupState {
    #[default]
    Healthy,
    UnderReplicated,
    QuorumCritical,
    NoLeader,
}

impl GroupStatus {
    pub(crate) fn is_led_by(&self, node: &str) -> bool {
        self.leader.as_deref() == Some(node)
    }

    pub(crate) fn has_replica_on(&self, node: &String) -> bool {
        self.members.contains(node) || self.learners.contains(node)
    }

    /// Returns whether the group would have no majority of online voters without `node`.
    /// Only one of the nodes in `cut_off` counts, because they may not reach each other.
    pub(crate) fn loses_quorum_without(&self, node: &String, cut_off: &[String]) -> bool {
        let other_ends = self
            .online
            .iter()
            .filter(|member| cut_off.contains(member))
            .skip(1)
            .count();
        let others = self.online.iter().filter(|member| *member != node).count() - other_ends;
        self.members.contains(node) && 2 * others <= self.members.len()
    }

    /// Whether `node` is a voter that the leader does not count as online. It is false without a
    /// leader.
    pub(crate) fn is_behind_on(&self, node: &String) -> bool {
        self.leader.is_some() && self.members.contains(node) && !self.online.contains(node)
    }

    /// Classifies the group's health, given the number of voters that the catalog assigns to it.
    fn classify(&self, intended_voters: usize) -> GroupState {
        let online = self.online.len();
        let voters = self.members.len();
        let majority = voters / 2 + 1;
        if self.leader.is_none() {
            GroupState::NoLeader
        } else if online < voters && online <= majority {
            GroupState::QuorumCritical
        } else if online < voters.max(intended_voters) {
            GroupState::UnderReplicated
        } else {
            GroupState::Healthy
        }
    }
}

/// Describes groups from one view and one version of the catalog.
pub(super) struct GroupStatusBuilder<'a> {
    pub(super) catalog: Arc<Catalog>,
    pub(super) view: Arc<View>,
    reports: &'a Reports,
}

impl<'a> GroupStatusBuilder<'a> {
    pub(super) fn new(node: &Node, cluster: &Cluster, reports: &'a Reports) -> Self {
        Self {
            catalog: node.catalog.read(),
            view: cluster.view(),
            reports,
        }
    }

    pub(super) fn catalog_status(&self) -> GroupStatus {
        let placement = self.catalog.placements().remove(&GroupId::CATALOG);
        self.status(GroupId::CATALOG, &placement.unwrap_or_default().members)
    }

    pub(super) fn vhost_status(&self, name: String, group: &Group) -> GroupStatus {
        GroupStatus {
            name: Some(name),
            ..self.status(
                GroupId(group.id),
                &Members::from_voters(group.voters.clone()),
            )
        }
    }

    /// Describes a group. `intended` are the members that the catalog assigns to it, which are
    /// shown if no leader has announced the current ones.
    fn status(&self, id: GroupId, intended: &Members) -> GroupStatus {
        let name = |node: &NodeId| Some(self.catalog.member(*node)?.peer.name.clone());
        let claim = self.view.claims.get(&id);
        let members = claim.map_or(intended, |claim| &claim.members);
        let online = members.voters.iter().filter(|node| match claim {
            Some(claim) => !claim.lagging_members.contains(node),
            None => self.view.live_nodes.contains(node),
        });
        let report = claim.and_then(|claim| self.reports.get(&claim.leader));
        let lags = report
            .and_then(|report| report.lags.get(&id.0))
            .into_iter()
            .flatten();
        let receiving = lags.clone().filter(|lag| lag.is_receiving_snapshot);
        let mut status = GroupStatus {
            name: None,
            state: GroupState::Healthy,
            leader: claim.and_then(|claim| name(&claim.leader)),
            term: claim.map(|claim| claim.term),
            members: members.voters.iter().filter_map(name).collect(),
            online: online.filter_map(name).collect(),
            learners: members.learners.iter().filter_map(name).collect(),
            settled: claim.is_some() && members.has_same_nodes(intended),
            receiving_snapshot: receiving.filter_map(|lag| name(&lag.node)).collect(),
            is_stalled: report.is_some_and(|report| report.stalled.contains(&id.0)),
            lag_entries: lags
                .filter_map(|lag| Some((name(&lag.node)?, lag.entries)))
                .collect(),
        };
        status.state = status.classify(intended.voters.len());
        status
    }
}

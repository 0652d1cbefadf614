//! The catalog's entries about a cluster: its members, and where its groups are meant to be.
//!
//! The catalog and each virtual host are replicated by a Raft *group*. These entries state the
//! intended members of each group, and the group's leader changes the actual membership to match.
//! Invariant: node and group numbers are never reused.

use std::collections::BTreeMap;

use menzil_cluster::{GroupId, Members, NodeId, Placement};
use menzil_core::feature_level;
use menzil_model::Name;
use menzil_peers::{Peer, Peers};
use serde::{Deserialize, Serialize};

use super::Catalog;
use super::zones::Zones;

/// The most voters in the Raft group of a virtual host.
pub const VHOST_VOTERS_MAX: usize = 3;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Member {
    pub peer: Peer,
    /// Members that joined earlier have lower ranks, and are preferred as the catalog's voters.
    pub rank: u64,
    /// The member's replicas are moving to other nodes, so that it can be removed.
    pub is_leaving: bool,
    /// The member's setting `cluster_zone`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
}

/// The group of a virtual host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Group {
    pub id: u64,
    /// The voters that create the group; see [`Placement::initial_voters`]. The list is empty if
    /// the virtual host existed before its node became a cluster member.
    pub founders: Vec<NodeId>,
    pub voters: Vec<NodeId>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterEntry {
    pub next_group: u64,
    /// The newest version of the cluster protocol that all members speak.
    pub feature_level: u32,
}

/// A token with which a new node joins the cluster. Its key in the catalog is the token's digest.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JoinToken {
    pub expires_at_ms: u64,
    pub used_by: Option<NodeId>,
}

/// The key of a node in the sections `members` and `removed_members`.
pub fn node_key(node: NodeId) -> [Name; 1] {
    [Name::truncated_from(node.to_string().as_bytes())]
}

impl Catalog {
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.get(node_key(node))
    }

    /// The members in the order in which they joined.
    pub fn members_in_join_order(&self) -> Vec<&Member> {
        let mut members: Vec<&Member> = self.members.iter().map(|(_, member)| member).collect();
        members.sort_by_key(|member| member.rank);
        members
    }

    /// The members that may be given replicas.
    pub fn eligible_nodes(&self) -> Vec<NodeId> {
        self.members_in_join_order()
            .into_iter()
            .filter(|member| !member.is_leaving)
            .map(|member| member.peer.id)
            .collect()
    }

    pub(crate) fn zones(&self) -> Zones {
        self.members
            .iter()
            .filter_map(|(_, member)| Some((member.peer.id, member.zone.clone()?)))
            .collect()
    }

    pub fn add_member(&mut self, peer: Peer) {
        let last = self
            .members_in_join_order()
            .last()
            .map(|member| member.rank);
        let member = Member {
            rank: last.map_or(0, |last| last + 1),
            is_leaving: false,
            zone: None,
            peer,
        };
        self.members.set(node_key(member.peer.id), member);
    }

    pub fn removed_nodes(&self) -> Vec<NodeId> {
        let keys = self
            .removed_members
            .iter()
            .map(|([key], _)| key.to_string());
        keys.filter_map(|key| key.parse().ok()).collect()
    }

    pub fn cluster_entry(&self) -> ClusterEntry {
        // This section has a single entry, whose key has no names.
        self.cluster.get([""; 0]).cloned().unwrap_or_default()
    }

    /// Returns the feature level that limits keys and arguments. A single node has no members, and
    /// no such limit.
    pub fn feature_level(&self) -> u32 {
        if self.members.iter().len() == 0 {
            return feature_level::UNRESTRICTED;
        }
        self.cluster_entry()
            .feature_level
            .max(feature_level::RELEASE_0_2)
    }

    /// Makes `peers` refuse nodes below the cluster's feature level. Fails if this node is below
    /// it.
    pub(crate) fn enforce_feature_level(&self, peers: &Peers) -> Result<(), String> {
        let level = self.cluster_entry().feature_level;
        peers.require_protocol(level).map_err(|version| {
            format!(
                "the cluster has feature level {level}, which version {version} does not support: \
                 install the release that the other members run"
            )
        })
    }

    /// Returns the intended membership of every group. Every member has a replica of the catalog,
    /// as a voter or as a learner.
    pub fn placements(&self) -> BTreeMap<GroupId, Placement> {
        let voters = self.zones().choose_catalog_voters(&self.eligible_nodes());
        let nodes = self.members.iter().map(|(_, member)| member.peer.id);
        let learners = nodes.filter(|id| !voters.contains(id)).collect();
        let catalog = Placement {
            initial_voters: Vec::new(),
            members: Members { voters, learners },
        };

        let vhosts = self.groups.iter().map(|(_, group)| {
            let placement = Placement {
                initial_voters: group.founders.clone(),
                members: Members::from_voters(group.voters.clone()),
            };
            (GroupId(group.id), placement)
        });
        vhosts.chain([(GroupId::CATALOG, catalog)]).collect()
    }
}

//! The cluster as one node sees it.

use std::collections::BTreeMap;
use std::fmt;

use menzil_cluster::{Claim, GroupId, NodeId};
use menzil_model::Name;

#[derive(Debug, Default)]
pub struct View {
    /// The members that were heard within the node timeout, and this node.
    pub live_nodes: Vec<NodeId>,
    /// The live members that have a disk or memory alarm.
    pub nodes_with_alarm: Vec<NodeId>,
    /// The groups that a live member leads.
    pub claims: BTreeMap<GroupId, Claim>,
}

impl View {
    /// Whether `node` is down, and another node leads a virtual host that it led in `earlier`.
    pub fn has_replaced(&self, node: NodeId, earlier: &Self) -> bool {
        !self.live_nodes.contains(&node)
            && earlier.claims.values().any(|claim| {
                claim.leader == node
                    && claim.group != GroupId::CATALOG
                    && self.claims.contains_key(&claim.group)
            })
    }

    /// Whether both views have the same leader and term for each group.
    pub(crate) fn has_same_leaders(&self, other: &Self) -> bool {
        let leadership = |claim: &Claim| (claim.group, claim.leader, claim.term);
        std::ptr::eq(self, other)
            || self
                .claims
                .values()
                .map(leadership)
                .eq(other.claims.values().map(leadership))
    }
}

/// Why a group has been out of service through this node for longer than an election takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// This node cannot reach a leader of the group.
    NoLeader,
    /// This node leads the group, but cannot commit.
    Stalled,
}

/// Why a virtual host or the catalog cannot be used through this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UnavailableReason {
    NoVirtualHost,
    NoLeader {
        /// `None` for the catalog.
        vhost: Option<Name>,
        /// The number of reachable nodes, including this one.
        reachable: usize,
        nodes: usize,
    },
    /// This node does not have the current catalog yet.
    CatchingUp,
}

impl fmt::Display for UnavailableReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (vhost, reachable, nodes) = match self {
            Self::NoVirtualHost => return f.write_str("the virtual host does not exist"),
            Self::CatchingUp => return f.write_str("this node is catching up with the cluster"),
            Self::NoLeader {
                vhost,
                reachable,
                nodes,
            } => (vhost, reachable, nodes),
        };
        // Released clients depend on the wording: `menzil ctl` and the console match the prefix
        // "no quorum", and the console also matches "no quorum: this node ".
        if 2 * reachable <= *nodes {
            f.write_str("no quorum")?;
        } else {
            f.write_str("no leader")?;
        }
        if let Some(vhost) = vhost {
            write!(f, " for vhost '{vhost}'")?;
        }
        write!(
            f,
            ": this node reaches {reachable} of {nodes} cluster nodes"
        )
    }
}

#[cfg(test)]
mod tests {
    use menzil_cluster::Members;

    use super::*;

    fn view(live_nodes: &[NodeId], leaders: &[(GroupId, NodeId)]) -> View {
        let claim = |group, leader| Claim {
            group,
            leader,
            term: 1,
            members: Members::from_voters(vec![1, 2, 3]),
            lagging_members: Vec::new(),
        };
        View {
            live_nodes: live_nodes.to_vec(),
            claims: leaders
                .iter()
                .map(|&(group, leader)| (group, claim(group, leader)))
                .collect(),
            ..View::default()
        }
    }

    #[test]
    fn a_node_that_is_down_is_replaced_only_by_a_new_leader_of_its_virtual_host() {
        let earlier = view(
            &[1, 2, 3],
            &[(GroupId::CATALOG, 2), (GroupId(1), 2), (GroupId(2), 1)],
        );
        assert!(
            !view(&[1, 3], &[(GroupId::CATALOG, 3), (GroupId(2), 1)]).has_replaced(2, &earlier)
        );
        assert!(!view(&[1, 2, 3], &[(GroupId(1), 3)]).has_replaced(2, &earlier));
        assert!(view(&[1, 3], &[(GroupId(1), 3)]).has_replaced(2, &earlier));
    }
}

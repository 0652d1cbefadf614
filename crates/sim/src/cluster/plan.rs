//! A simulated operator that changes nodes, groups and placements through the catalog. A plan is
//! the desired layout of the cluster; the catalog stores only its version number.
//!
//! The *catalog* is the cluster's replicated metadata. The catalog and each virtual host have their
//! own Raft *group*. A *placement* lists the nodes that should have a replica of a group. A
//! *machine* is a node's disk and clock, and a *host* is its running process.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use menzil_cluster::{GroupId, Leadership, Members, NodeId, Placement};
use menzil_core::Log;
use menzil_model::{Fact, Name};

use super::fault::Crash;
use super::world::World;
use crate::prng::Prng;

const GROUPS_MAX: usize = 3;
/// Node IDs are limited because the simulation's checks store sets of nodes as 64-bit masks.
const NODE_ID_MAX: NodeId = 63;

#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) nodes: Vec<NodeId>,
    pub(super) placements: BTreeMap<GroupId, Placement>,
    pub(super) next_group: GroupId,
}

#[derive(Default)]
pub(super) struct Operator {
    /// The version of the last plan that was committed.
    pub(super) committed_version: usize,
    proposed: Option<ProposedPlan>,
}

/// A plan that was proposed to the leader of the catalog.
struct ProposedPlan {
    version: usize,
    leader: NodeId,
    leadership: Arc<Leadership>,
    fact_index: u64,
}

impl Plan {
    /// Returns the first plan. Node 1 starts as a single server with the catalog and one virtual
    /// host, and this plan adds replicas of both on the other nodes.
    pub(super) fn initial(nodes: u64) -> Self {
        let placement = |voters: u64| Placement {
            initial_voters: Vec::new(),
            members: Members::from_voters((1..=voters).collect()),
        };
        Self {
            nodes: (1..=nodes).collect(),
            placements: [
                (GroupId::CATALOG, placement(nodes)),
                (GroupId(1), placement(3)),
            ]
            .into(),
            next_group: GroupId(2),
        }
    }

    /// Returns the groups of the virtual hosts. The first group is skipped because it is the
    /// catalog.
    pub(super) fn virtual_hosts(&self) -> Vec<GroupId> {
        self.placements.keys().copied().skip(1).collect()
    }

    /// Picks a random set of at least `voters_min` voters, most often three.
    fn random_voters(&self, voters_min: usize, prng: &mut Prng) -> Members {
        let mut nodes = self.nodes.clone();
        let count = prng
            .pick(&[voters_min, 2, 3, 3, 3, 3, 4, 5])
            .min(nodes.len());
        Members::from_voters(
            (0..count)
                .map(|_| nodes.swap_remove(prng.index(nodes.len())))
                .collect(),
        )
    }

    fn replace_node(&mut self, old: NodeId, new: NodeId) {
        let members = self
            .placements
            .values_mut()
            .map(|placement| &mut placement.members)
            .flat_map(|members| members.voters.iter_mut().chain(&mut members.learners));
        for node in members.chain(&mut self.nodes).filter(|node| **node == old) {
            *node = new;
        }
    }
}

/// Builds the catalog record that stores a plan's version.
pub(super) fn version_fact(version: usize) -> Fact {
    Fact::Catalogued {
        section: Name::from("plan"),
        key: Vec::new(),
        value: Some(Bytes::from(version.to_string())),
    }
}

pub(super) fn decode_version(fact: &Fact) -> Option<usize> {
    match fact {
        Fact::Catalogued { value, .. } => std::str::from_utf8(value.as_ref()?).ok()?.parse().ok(),
        _ => None,
    }
}

impl World {
    pub(super) fn plan(&self) -> &Plan {
        self.env.plans.last().expect("a first plan")
    }

    /// Makes a random change to the plan. Returns the kind of change, for the report.
    pub(super) fn change_plan(&mut self) -> &'static str {
        let mut plan = self.plan().clone();
        let kind = self.edit_at_random(&mut plan);
        let version = self.env.plans.len();
        self.env
            .trace_event(format_args!("plan {version}: {plan:?}"));
        self.env.plans.push(plan);
        self.apply_plan();
        kind
    }

    fn edit_at_random(&mut self, plan: &mut Plan) -> &'static str {
        let groups = plan.virtual_hosts();
        let prng = &mut self.env.prng;
        // A damaged record can be repaired only if there is a second replica.
        let voters_min = if self.env.scenario.has_read_corruption {
            2
        } else {
            1
        };
        let mut members = plan.random_voters(voters_min, prng);
        let new_node = plan.nodes.iter().max().expect("a node") + 1;
        let is_replacing_node = self.machines.len() != plan.nodes.len();

        // A choice whose condition does not hold changes a placement instead.
        match prng.below(12) {
            0..3 if groups.len() < GROUPS_MAX => {
                let group = plan.next_group;
                let initial_voters = members.voters.clone();
                self.env
                    .history
                    .record_voters(group, initial_voters.clone());
                plan.placements.insert(
                    group,
                    Placement {
                        initial_voters,
                        members,
                    },
                );
                plan.next_group.0 += 1;
                "groups created"
            }
            3 if groups.len() == GROUPS_MAX => {
                plan.placements.remove(&prng.pick(&groups));
                "groups deleted"
            }
            4 if new_node <= NODE_ID_MAX && !is_replacing_node => {
                plan.replace_node(prng.pick(&plan.nodes), new_node);
                "nodes replaced"
            }
            choice => {
                let group = if choice == 5 {
                    GroupId::CATALOG
                } else {
                    prng.pick(&groups)
                };
                if group == GroupId::CATALOG {
                    // Every node has a replica of the catalog.
                    let others = plan.nodes.iter().filter(|id| !members.contains(**id));
                    members.learners = others.copied().collect();
                }
                plan.placements.get_mut(&group).expect("a group").members = members;
                "placements changed"
            }
        }
    }

    /// Proposes the last plan until it is committed.
    pub(super) fn run_operator(&mut self) {
        // An earlier proposal must be committed or lost before the next one is made.
        if let Some(proposed) = &self.operator.proposed {
            let current = self
                .hosts
                .get(&proposed.leader)
                .and_then(|host| host.catalog_leadership.as_ref());
            // Wait while the same leader can still commit the proposal. Otherwise propose the plan
            // again.
            if proposed.leadership.committed() >= proposed.fact_index {
                self.operator.committed_version = proposed.version;
            } else if current.is_some_and(|current| Arc::ptr_eq(current, &proposed.leadership)) {
                return;
            }
            self.operator.proposed = None;
        }
        let version = self.env.plans.len() - 1;
        let leader = self
            .hosts
            .values()
            .find_map(|host| Some((host.id, host.catalog_leadership.clone()?)));
        if self.operator.committed_version < version
            && let Some((leader, leadership)) = leader
        {
            let fact_index = leadership
                .begin_proposal()
                .append(&version_fact(version), 0);
            self.operator.proposed = Some(ProposedPlan {
                version,
                leader,
                leadership,
                fact_index,
            });
        }
    }

    /// Shuts a replaced node down permanently once every group's leader has removed it.
    pub(super) fn shut_down_replaced_node(&mut self) {
        let plan = self.plan();
        let Some(old) = self
            .machines
            .keys()
            .copied()
            .find(|id| !plan.nodes.contains(id))
        else {
            return;
        };
        // A claim is the membership that a group's leader has announced to the other nodes.
        let has_left = |group: &GroupId| {
            self.hosts
                .values()
                .filter(|host| host.id != old)
                .all(|host| {
                    host.engine
                        .claims()
                        .get(group)
                        .is_some_and(|claim| !claim.members.contains(old))
                })
        };
        let is_plan_committed = self.operator.committed_version + 1 == self.env.plans.len();
        if !is_plan_committed || self.hosts.len() <= 1 {
            return;
        }
        if plan.placements.keys().all(has_left) {
            self.crash_node(old, Crash::Kill);
            self.machines.remove(&old);
            self.env.trace_event(format_args!("node {old} is removed"));
        }
    }
}

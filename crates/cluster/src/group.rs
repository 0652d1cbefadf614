//! Groups and their members.

use menzil_model::wire::{Reader, Truncated, Writer};

/// A node's number in its cluster. It is not 0, and is never reused.
pub type NodeId = u64;

/// The identifier of a Raft group, which replicates one shard. It is the same on every node, and is
/// never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(pub u64);

impl GroupId {
    pub const CATALOG: Self = Self(0);
}

/// The nodes that have a replica. Learners receive the log and do not vote.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
}

/// The membership that the catalog specifies for a group. The group's leader changes the actual
/// membership to match, one node at a time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placement {
    /// The first voters, which start with an empty log. The first of them stands for election.
    pub initial_voters: Vec<NodeId>,
    pub members: Members,
}

/// A node's statement that it leads a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    pub group: GroupId,
    pub leader: NodeId,
    /// The term in which the leadership began.
    pub term: u64,
    /// The membership as of a committed entry.
    pub members: Members,
    /// Members that are unreachable or still catching up.
    pub lagging_members: Vec<NodeId>,
}

impl Members {
    pub fn from_voters(voters: Vec<NodeId>) -> Self {
        Self {
            voters,
            learners: Vec::new(),
        }
    }

    pub fn all(&self) -> impl Iterator<Item = NodeId> {
        self.voters.iter().chain(&self.learners).copied()
    }

    pub fn contains(&self, node: NodeId) -> bool {
        self.all().any(|member| member == node)
    }

    /// The size of a majority of the voters.
    pub fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// Whether a majority of the voters satisfies the condition.
    pub fn has_quorum(&self, condition: impl Fn(NodeId) -> bool) -> bool {
        let voters = self.voters.iter();
        voters.filter(|voter| condition(**voter)).count() >= self.quorum()
    }

    /// Whether both have the same voters and the same learners, in any order.
    pub fn has_same_nodes(&self, other: &Self) -> bool {
        let is_same = |left: &[NodeId], right: &[NodeId]| {
            left.len() == right.len() && left.iter().all(|node| right.contains(node))
        };
        is_same(&self.voters, &other.voters) && is_same(&self.learners, &other.learners)
    }

    pub(crate) fn without(&self, node: NodeId) -> Self {
        let mut others = self.clone();
        others.voters.retain(|voter| *voter != node);
        others.learners.retain(|learner| *learner != node);
        others
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        encode_nodes(&self.voters, out);
        encode_nodes(&self.learners, out);
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, Truncated> {
        Ok(Self {
            voters: decode_nodes(reader)?,
            learners: decode_nodes(reader)?,
        })
    }
}

pub(crate) fn encode_nodes(nodes: &[NodeId], out: &mut Vec<u8>) {
    out.put_varint(nodes.len() as u64);
    for node in nodes {
        out.put_u64(*node);
    }
}

pub(crate) fn decode_nodes(reader: &mut Reader<'_>) -> Result<Vec<NodeId>, Truncated> {
    (0..reader.varint()?).map(|_| reader.u64()).collect()
}

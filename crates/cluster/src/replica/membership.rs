//! Changes of membership, one node at a time.
//!
//! A node joins as a learner and votes once it has caught up. A voter leaves only after its
//! replacement votes, and never if the rest would lack a live majority.
//!
//! The *intended* membership is the one that the catalog specifies. A *claim* is the leader's
//! periodic announcement of the group's members to all nodes.

use menzil_journal::Disk;
use raft::eraftpb::{ConfChange, ConfChangeType};

use super::{Replica, ReplicaContext};
use crate::error::ReplicaError;
use crate::group::{GroupId, Members, NodeId};

impl<D: Disk> Replica<D> {
    /// Takes the next step towards the intended membership. Returns whether one is under way.
    pub(super) fn change_membership(
        &mut self,
        intended: &Members,
        shared: &mut ReplicaContext<D>,
    ) -> bool {
        if self.leader_state.is_none()
            || intended.voters.is_empty()
            || self.members.has_same_nodes(intended)
        {
            return false;
        }
        // Wait for the previous change, and for a follower that is dropping its replica for a
        // rebuild.
        if self.node.raft.has_pending_conf() || self.rebuilds.pending_removal.is_some() {
            return true;
        }
        if let Some(next) = self.next_members(intended, shared) {
            if next.voters == self.members.voters || self.is_approved(intended, shared) {
                // The closure makes any buffered facts precede the change.
                self.propose_with(Some(next), shared, |_| true);
            }
            return true;
        }

        // A leader does not remove itself. It transfers the leadership, and its successor removes
        // it.
        !intended.voters.contains(&shared.nodes.local_id)
            && self.transfer_to_best(|id| intended.voters.contains(&id), shared)
    }

    /// Makes the commit of the last membership change durable, by requesting an empty entry. Each
    /// entry is stored with the current commit index. Returns true until that is on disk.
    pub(super) fn save_members(&self) -> bool {
        let is_unsaved = self.members != self.saved_members
            || self.before_removal.is_some() && self.last_index() <= self.changed_at;
        if is_unsaved
            && !self.is_syncing()
            && let Some(lead) = &self.leader_state
        {
            lead.leadership.request_entry();
        }
        is_unsaved
    }

    /// Returns the membership to announce in a claim.
    ///
    /// A node drops its replica when a claim omits it. A removed node therefore stays listed until
    /// a majority without it has the whole log, and this node would not need its vote after a
    /// restart.
    pub(super) fn claimed_members(&self) -> &Members {
        let applied = &self.applied.point.members;
        if let Some(before) = &self.before_removal {
            before
        } else if self.saved_members.all().all(|node| applied.contains(node)) {
            applied
        } else {
            &self.saved_members
        }
    }

    /// Whether the voters may change to the intended ones; see [`crate::Engine::require_voter_approval`].
    fn is_approved(&self, intended: &Members, shared: &ReplicaContext<D>) -> bool {
        let approved = self
            .leader_state
            .as_ref()
            .and_then(|lead| lead.leadership.approved_voters());
        !shared.requires_voter_approval
            || self.group == GroupId::CATALOG
            || approved.as_ref() == Some(&intended.voters)
    }

    /// Returns the membership after the next change, or `None` if no change is possible now.
    fn next_members(&self, intended: &Members, shared: &ReplicaContext<D>) -> Option<Members> {
        let current = &self.members;
        let as_learner = |node: NodeId| {
            let mut next = current.without(node);
            next.learners.push(node);
            next
        };

        // First add the missing nodes as learners, and remove the unwanted learners.
        if let Some(node) = intended.all().find(|node| !current.contains(*node)) {
            return Some(as_learner(node));
        }
        if let Some(node) = current.learners.iter().find(|id| !intended.contains(**id)) {
            return Some(current.without(*node));
        }

        // Then promote the learners that are to vote, each once it has caught up.
        let voters = intended.voters.iter().copied();
        let mut waiting = voters
            .filter(|node| !current.voters.contains(node))
            .peekable();
        if waiting.peek().is_some() {
            // Once a node has the entry that added it, no older claim can make it drop its replica.
            let has_change = |id| {
                self.node
                    .raft
                    .prs()
                    .get(id)
                    .is_some_and(|progress| progress.matched >= self.changed_at)
            };
            let node =
                waiting.find(|node| self.has_caught_up(*node, shared) && has_change(*node))?;
            let mut next = current.without(node);
            next.voters.push(node);
            return Some(next);
        }

        // Finally remove or demote the unwanted voters, as long as a live majority remains.
        let voters = current.voters.iter().copied();
        let mut candidates = voters
            .filter(|id| *id != shared.nodes.local_id && !intended.voters.contains(id))
            .map(|node| {
                if intended.contains(node) {
                    as_learner(node)
                } else {
                    current.without(node)
                }
            });
        candidates.find(|next| next.has_quorum(|id| shared.nodes.is_alive(id)))
    }

    /// Records that Raft has committed the entries up to `last`. Their changes of membership take
    /// effect now, even if the state applies them later.
    pub(super) fn commit(
        &mut self,
        last: u64,
        shared: &mut ReplicaContext<D>,
    ) -> Result<(), ReplicaError> {
        let changes: Vec<_> = (self.committed..last)
            .zip(self.log_entries().iter_from(self.committed + 1))
            .filter_map(|(_, slot)| slot.metadata.members.as_deref().cloned())
            .collect();

        // This commit did not need a node that was removed earlier, so claims may now omit it.
        if self.before_removal.is_some() {
            self.before_removal = None;
            shared.has_new_claims |= self.leader_state.is_some();
        }
        for next in changes {
            if self.members.all().any(|node| !next.contains(node)) {
                self.before_removal
                    .get_or_insert_with(|| self.members.clone());
            }
            self.changed_at = last;
            let change = difference(&self.members, &next);
            self.node
                .apply_conf_change(&change)
                .map_err(ReplicaError::Raft)?;
            self.members = next;
            shared.has_new_claims |= self.leader_state.is_some();
        }

        self.commits.record(shared.ticks, self.committed);
        self.committed = last;
        self.node.advance_apply_to(last);
        Ok(())
    }
}

/// Returns the single change that turns `current` into `next`.
fn difference(current: &Members, next: &Members) -> ConfChange {
    let added =
        |after: &[NodeId], before: &[NodeId]| after.iter().copied().find(|id| !before.contains(id));
    let (change_type, node_id) = if let Some(node) = added(&next.voters, &current.voters) {
        (ConfChangeType::AddNode, node)
    } else if let Some(node) = added(&next.learners, &current.learners) {
        (ConfChangeType::AddLearnerNode, node)
    } else {
        let gone = current.all().find(|node| !next.contains(*node));
        (ConfChangeType::RemoveNode, gone.unwrap_or(raft::INVALID_ID))
    };
    ConfChange {
        change_type,
        node_id,
        ..ConfChange::default()
    }
}

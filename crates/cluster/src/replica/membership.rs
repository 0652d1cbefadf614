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
use crate::proposal::Urgency;

impl<D: Disk> Replica<D> {
    /// Takes the next step towards the intended membership. Returns whether a change is under way.
    pub(super) fn change_membership(
        &mut self,
        intended: &Members,
        context: &mut ReplicaContext<D>,
    ) -> bool {
        if !self.is_promoted()
            || intended.voters.is_empty()
            || self.members.has_same_nodes(intended)
        {
            return false;
        }
        // Wait for the previous change, and for a follower that is dropping its replica for a
        // rebuild.
        if self.raw_node.raft.has_pending_conf() || self.rebuilds.pending_removal.is_some() {
            return true;
        }
        if let Some(next) = self.next_members(intended, context) {
            if next.voters == self.members.voters || self.is_approved(intended, context) {
                self.propose_members(next, context);
            }
            return true;
        }

        // A leader does not remove itself. It transfers the leadership, and its successor removes
        // it.
        !intended.voters.contains(&context.nodes.local_id)
            && self.transfer_to_best(|id| intended.voters.contains(&id), context)
    }

    /// Makes the commit of the last membership change durable, by requesting an empty entry. Each
    /// entry is stored with the current commit index. Returns true until that is on disk.
    pub(super) fn save_members(&mut self, context: &mut ReplicaContext<D>) -> bool {
        let removal_needs_entry = self.members_before_removal.is_some()
            && self.last_index() <= self.members_changed_index;
        let is_unsaved = self.members != self.saved_members || removal_needs_entry;
        if is_unsaved && !self.is_syncing() {
            self.propose(Urgency::Never, context);
        }
        is_unsaved
    }

    /// Returns the membership to announce in a claim.
    ///
    /// A node drops its replica when a claim omits it. A removed node therefore stays listed until
    /// two conditions hold: a majority of the other members has the whole log, and the removal is
    /// on this node's disk. Before that, an election could still need the removed node's vote.
    pub(super) fn claimed_members(&self) -> &Members {
        let applied = &self.applied.point.members;
        if let Some(before) = &self.members_before_removal {
            before
        } else if self.saved_members.all().all(|node| applied.contains(node)) {
            applied
        } else {
            &self.saved_members
        }
    }

    /// Whether the voters may change to the intended ones; see
    /// [`crate::Engine::require_voter_approval`].
    fn is_approved(&self, intended: &Members, context: &ReplicaContext<D>) -> bool {
        let approved = self
            .leader_state
            .as_ref()
            .and_then(|leader| leader.leadership.approved_voters());
        !context.requires_voter_approval
            || self.group == GroupId::CATALOG
            || approved.as_ref() == Some(&intended.voters)
    }

    /// Returns the membership after the next change, or `None` if no change is possible now.
    fn next_members(&self, intended: &Members, context: &ReplicaContext<D>) -> Option<Members> {
        let current = &self.members;

        // First add the missing nodes as learners, and remove the unwanted learners.
        if let Some(node) = intended.all().find(|node| !current.contains(*node)) {
            return Some(with_learner(current, node));
        }
        if let Some(node) = current.learners.iter().find(|id| !intended.contains(**id)) {
            return Some(current.without(*node));
        }

        // Then promote the learners that are to vote, each once it has caught up.
        let voters = intended.voters.iter().copied();
        let mut future_voters = voters
            .filter(|node| !current.voters.contains(node))
            .peekable();
        if future_voters.peek().is_some() {
            // Once a node has the entry that added it, no older claim can make it drop its replica.
            let has_last_change = |id| {
                self.progress_of(id)
                    .is_some_and(|progress| progress.matched >= self.members_changed_index)
            };
            let node = future_voters
                .find(|node| self.has_caught_up(*node, context) && has_last_change(*node))?;
            let mut next = current.without(node);
            next.voters.push(node);
            return Some(next);
        }

        self.without_unwanted_voter(intended, context)
    }

    /// Returns the membership in which one unwanted voter is removed or made a learner, provided
    /// that a live majority remains.
    fn without_unwanted_voter(
        &self,
        intended: &Members,
        context: &ReplicaContext<D>,
    ) -> Option<Members> {
        let current = &self.members;
        let voters = current.voters.iter().copied();
        let mut candidates = voters
            .filter(|id| *id != context.nodes.local_id && !intended.voters.contains(id))
            .map(|node| {
                if intended.contains(node) {
                    with_learner(current, node)
                } else {
                    current.without(node)
                }
            });
        candidates.find(|next| next.has_quorum(|id| context.nodes.is_alive(id)))
    }

    /// Records that Raft has committed the entries up to `last`. Their changes of membership take
    /// effect now, even if the state applies them later.
    pub(super) fn commit(
        &mut self,
        last: u64,
        context: &mut ReplicaContext<D>,
    ) -> Result<(), ReplicaError> {
        let changes: Vec<_> = (self.committed..last)
            .zip(self.log_entries().iter_from(self.committed + 1))
            .filter_map(|(_, entry)| entry.metadata.members.as_deref().cloned())
            .collect();

        // This commit did not need a node that was removed earlier, so claims may now omit it.
        if self.members_before_removal.is_some() {
            self.members_before_removal = None;
            context.has_new_claims |= self.is_promoted();
        }
        for next in changes {
            if self.members.all().any(|node| !next.contains(node)) {
                self.members_before_removal
                    .get_or_insert_with(|| self.members.clone());
            }
            self.members_changed_index = last;
            let change = conf_change_between(&self.members, &next);
            self.raw_node
                .apply_conf_change(&change)
                .map_err(ReplicaError::Raft)?;
            self.members = next;
            context.has_new_claims |= self.is_promoted();
        }

        self.commits.record(context.ticks, self.committed);
        self.committed = last;
        self.raw_node.advance_apply_to(last);
        Ok(())
    }
}

fn with_learner(members: &Members, node: NodeId) -> Members {
    let mut next = members.without(node);
    next.learners.push(node);
    next
}

/// Returns the single change that turns `current` into `next`.
fn conf_change_between(current: &Members, next: &Members) -> ConfChange {
    let added =
        |after: &[NodeId], before: &[NodeId]| after.iter().copied().find(|id| !before.contains(id));
    let (change_type, node_id) = if let Some(node) = added(&next.voters, &current.voters) {
        (ConfChangeType::AddNode, node)
    } else if let Some(node) = added(&next.learners, &current.learners) {
        (ConfChangeType::AddLearnerNode, node)
    } else {
        let removed = current.all().find(|node| !next.contains(*node));
        (
            ConfChangeType::RemoveNode,
            removed.unwrap_or(raft::INVALID_ID),
        )
    };
    ConfChange {
        change_type,
        node_id,
        ..ConfChange::default()
    }
}

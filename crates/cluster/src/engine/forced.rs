//! Forces a group that has lost its majority for good to continue from one replica.
//!
//! The replica appends entries that remove the other voters, as if a leader of a new term had
//! committed them. This also commits the rest of the replica's log. That is necessary, because the
//! lost leader may have committed those entries without telling this replica. The entries are
//! ordinary ones, so a restart needs nothing more.
//!
//! Invariant: the caller forces only the most recent replica, and only after the cluster has begun
//! to refuse connections from the lost nodes. Otherwise the group could have two leaders with
//! different logs.

use bytes::Bytes;
use menzil_journal::Disk;
use raft::eraftpb::{Entry, Message, MessageType};

use super::Engine;
use crate::entry::{EntryMetadata, LogPoint};
use crate::group::{GroupId, Members, NodeId};
use crate::log::raft_entry;
use crate::replica::Replica;

/// The end of a replica's log. Of two replicas, the one with the higher term and index is more
/// recent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogEnd {
    pub term: u64,
    pub index: u64,
    /// The group's time at that entry.
    pub time_ms: u64,
}

impl<D: Disk> Engine<D> {
    /// Returns the end of the group's log, or `None` if this node has no replica of the group.
    pub fn log_end(&self, group: GroupId) -> Option<LogEnd> {
        let end = last_log_point(self.replicas.get(&group)?);
        Some(LogEnd {
            term: end.term,
            index: end.index,
            time_ms: end.time_ms,
        })
    }

    /// Makes this node the only voter of the group. Returns false, and changes nothing, if the
    /// group has a leader or the log no longer ends at `expected`.
    pub fn force_single_voter(&mut self, group: GroupId, expected: LogEnd) -> bool {
        if self.log_end(group) != Some(expected) || self.claims().contains_key(&group) {
            return false;
        }
        let Some(replica) = self.replicas.get_mut(&group) else {
            return false;
        };
        if replica.is_raft_leader() || replica.last_index() != expected.index {
            return false;
        }

        let mut end = last_log_point(replica);
        let term = replica.raw_node.raft.term + 1;
        let entries = make_membership_entries(self.context.nodes.local_id, term, &mut end);

        // Raft receives the entries as an append from a leader that does not exist.
        let earlier_message_count = replica.raw_node.raft.msgs.len();
        let result = replica.raw_node.step(Message {
            msg_type: MessageType::MsgAppend,
            from: NodeId::MAX,
            term,
            index: expected.index,
            log_term: expected.term,
            commit: end.index,
            entries: entries.into(),
            ..Message::default()
        });
        // There is no leader to answer or to follow.
        replica.raw_node.raft.msgs.truncate(earlier_message_count);
        replica.raw_node.raft.leader_id = raft::INVALID_ID;
        self.schedule_turn(group);
        result.is_ok()
    }
}

/// Creates the entries that make `local_id` the only voter, and advances `end` past them.
fn make_membership_entries(local_id: NodeId, term: u64, end: &mut LogPoint) -> Vec<Entry> {
    let mut entries = Vec::new();
    while let Some(members) = next_members_towards_single_voter(local_id, &end.members) {
        let metadata = EntryMetadata {
            first_fact: end.fact + 1,
            fact_count: 0,
            time_ms: end.time_ms,
            ends_batch: true,
            members: Some(Box::new(members)),
        };
        end.advance(term, &metadata);
        entries.push(Entry {
            index: end.index,
            term,
            ..raft_entry(&metadata, Bytes::new())
        });
    }
    entries
}

/// Returns the end of the replica's log, with the membership that the whole log results in.
fn last_log_point<D: Disk>(replica: &Replica<D>) -> LogPoint {
    let mut point = replica.applied.point.clone();
    for entry in replica.log_entries().iter_from(point.index + 1) {
        point.advance(entry.term, &entry.metadata);
    }
    point
}

/// Returns the next membership on the way to `local_id` as the only voter, or `None` if no change
/// is left.
fn next_members_towards_single_voter(local_id: NodeId, members: &Members) -> Option<Members> {
    if !members.voters.contains(&local_id) {
        let mut next = members.without(local_id);
        next.voters.push(local_id);
        return Some(next);
    }
    let other = members.voters.iter().find(|id| **id != local_id)?;
    Some(members.without(*other))
}

//! Forces a group that has lost its majority for good to continue from one replica.
//!
//! The replica takes entries that remove the other voters, as if a leader of a new term had
//! committed them. That commits its whole log too, because a follower learns of a commit only later.
//! The entries are ordinary ones, so a restart needs nothing more.
//!
//! Invariant: the host does this only to the most recent replica, and only once the lost nodes are
//! refused. Otherwise the group could have two leaders with different logs.

use bytes::Bytes;
use menzil_journal::Disk;
use raft::eraftpb::{Entry, Message, MessageType};

use super::Engine;
use crate::entry::{EntryMetadata, LogPoint};
use crate::group::{GroupId, Members, NodeId};
use crate::log::raft_entry;
use crate::replica::Replica;

/// The end of a replica's log. Of two replicas, the one with the higher term and index is more recent.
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
        let end = end_of(self.replicas.get(&group)?);
        Some(LogEnd {
            term: end.term,
            index: end.index,
            time_ms: end.time_ms,
        })
    }

    /// Makes this node the only voter of the group. Returns false, and changes nothing, if the group
    /// has a leader or the log no longer has that end.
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

        let mut end = end_of(replica);
        let term = replica.node.raft.term + 1;
        let mut entries = Vec::new();
        while let Some(members) = step_towards(self.shared.nodes.local_id, &end.members) {
            let summary = EntryMetadata {
                first_fact: end.fact + 1,
                fact_count: 0,
                time_ms: end.time_ms,
                ends_batch: true,
                members: Some(Box::new(members)),
            };
            end.advance(term, &summary);
            entries.push(Entry {
                index: end.index,
                term,
                ..raft_entry(&summary, Bytes::new())
            });
        }

        // Raft receives the entries as an append from a leader that does not exist.
        let queued = replica.node.raft.msgs.len();
        let stepped = replica.node.step(Message {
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
        replica.node.raft.msgs.truncate(queued);
        replica.node.raft.leader_id = raft::INVALID_ID;
        self.schedule_turn(group);
        stepped.is_ok()
    }
}

/// Returns the end of the replica's log, with the membership that the whole log results in.
fn end_of<D: Disk>(replica: &Replica<D>) -> LogPoint {
    let mut point = replica.applied.point.clone();
    for slot in replica.log_entries().iter_from(point.index + 1) {
        point.advance(slot.term, &slot.metadata);
    }
    point
}

/// Returns the next membership on the way to `me` as the only voter, or `None` if no change is
/// left.
fn step_towards(me: NodeId, members: &Members) -> Option<Members> {
    if !members.voters.contains(&me) {
        let mut next = members.without(me);
        next.voters.push(me);
        return Some(next);
    }
    let other = members.voters.iter().find(|id| **id != me)?;
    Some(members.without(*other))
}

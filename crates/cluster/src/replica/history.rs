//! Detects a history that was rolled back, as when a member starts from an older copy of its disk.
//!
//! Raft assumes that no node loses synced data, so a follower acknowledges its commit index without
//! comparing any entry. Menzil adds two comparisons:
//!
//! - An acknowledgement carries the term of the acknowledged entry.
//! - After a rollback, a term can have a second leader, so terms are not enough. An acknowledgement
//!   also carries a *fingerprint*, which is a hash of the entry's last fact index and time. An
//!   append carries the fingerprint of the entry that precedes it.
//!
//! Release 0.2 ignores both values and sends 0.
//!
//! The term travels in the Raft message's `log_term` field, and the fingerprint in `reject_hint`,
//! which Raft itself uses only in rejections.
//!
//! Invariant: a leader counts no acknowledgement of an entry that differs from its own, and a node
//! stops rather than give up an entry that it has committed.

use menzil_journal::Disk;
use menzil_model::wire::Reader;
use raft::eraftpb::{self, Entry, MessageType};

use super::{HASH_MULTIPLIER, Replica, ReplicaContext};
use crate::engine::{Event, Warning};
use crate::entry::EntryMetadata;
use crate::error::ReplicaError;

impl<D: Disk> Replica<D> {
    /// Compares a message with this node's log, and returns whether to pass it to Raft. After an
    /// error the node must stop.
    pub(super) fn check_history(
        &mut self,
        message: &eraftpb::Message,
        context: &mut ReplicaContext<D>,
    ) -> Result<bool, ReplicaError> {
        let kind = message.msg_type;
        let term = self.raw_node.raft.term;
        if message.term < term {
            // A message from an earlier term proves nothing, and Raft handles it as stale.
            return Ok(true);
        }
        // A heartbeat's commit index never exceeds what this node has acknowledged.
        if kind == MessageType::MsgHeartbeat && message.commit > self.last_index() {
            return Err(ReplicaError::OlderCopy);
        }
        if kind == MessageType::MsgAppend {
            return self.check_append(message);
        }
        let is_response =
            kind == MessageType::MsgAppendResponse || kind == MessageType::MsgHeartbeatResponse;
        if is_response && message.term == term && self.is_raft_leader() {
            return Ok(self.check_response(message, context));
        }
        Ok(true)
    }

    /// Fails if an entry that another node has committed differs from this node's.
    pub(crate) fn check_committed(&self, index: u64, term: u64) -> Result<(), ReplicaError> {
        if self.conflicts_with_committed(index, term) {
            return Err(ReplicaError::RolledBack);
        }
        Ok(())
    }

    /// Whether that follower has acknowledged entries that this leader does not have.
    pub(super) fn has_diverged(&self, follower: u64) -> bool {
        self.diverged.get(&follower) == Some(&self.raw_node.raft.term)
    }

    /// Steps Raft, and adds the entry's term to the acknowledgements that result.
    ///
    /// A vote carries, in `reject_hint`, whether the voter has had a leader since its start. If so,
    /// the group was not restarted as a whole, and the winner keeps the transient state even if it
    /// was restarted itself.
    pub(super) fn step(&mut self, message: eraftpb::Message) {
        let is_vote = |message: &eraftpb::Message| {
            message.msg_type == MessageType::MsgRequestVoteResponse && !message.reject
        };
        self.has_had_leader |= is_vote(&message) && message.reject_hint != 0;

        let earlier_message_count = self.raw_node.raft.msgs.len();
        // The only errors are for a response from a node that is no member.
        let _ = self.raw_node.step(message);

        let mut messages = std::mem::take(&mut self.raw_node.raft.msgs);
        for response in messages.iter_mut().skip(earlier_message_count) {
            if is_acknowledgement(response) {
                response.log_term = self.term_at(response.index).unwrap_or(0);
            } else if is_vote(response) {
                // If a leader is already known, this is a repeated vote. That leader resulted from
                // this election, so it does not show that the group had a leader before.
                let is_first_vote = self.raw_node.raft.leader_id == raft::INVALID_ID;
                response.reject_hint = (self.has_had_leader && is_first_vote).into();
            }
        }
        self.raw_node.raft.msgs = messages;
    }

    /// Adds the fingerprint to a message that is about to be sent.
    pub(super) fn add_fingerprint(&self, message: &mut eraftpb::Message) {
        if message.msg_type == MessageType::MsgAppend || is_acknowledgement(message) {
            message.reject_hint = self.fingerprint(message).unwrap_or(0);
        }
    }

    /// Returns the fingerprint of the entry at the message's index, if the entry has the term that
    /// the message names. A fingerprint is never 0, which stands for none.
    fn fingerprint(&self, message: &eraftpb::Message) -> Option<u64> {
        let entry = self
            .log_entries()
            .id_at(message.index)
            .filter(|entry| entry.term == message.log_term)?;
        let hash = (entry.fact.rotate_left(32) ^ entry.time_ms).wrapping_mul(HASH_MULTIPLIER);
        let high_bits = hash >> u32::BITS;
        Some(high_bits | 1)
    }

    fn has_conflicting_fingerprint(&self, message: &eraftpb::Message) -> bool {
        let remote = message.reject_hint;
        remote != 0
            && self
                .fingerprint(message)
                .is_some_and(|local| local != remote)
    }

    /// Returns whether an append agrees with this node's committed entries. Fails if it proves a
    /// rollback.
    fn check_append(&self, append: &eraftpb::Message) -> Result<bool, ReplicaError> {
        let committed = self.raw_node.raft.raft_log.committed;
        // A leader of release 0.2 does not detect that it lacks an acknowledged entry. It sends the
        // following entries with 0 as the previous term.
        let leader_lacks_entry = append.log_term == 0 && (1..=committed).contains(&append.index);
        if leader_lacks_entry
            || self.has_conflicting_fingerprint(append)
            || append
                .entries
                .iter()
                .any(|entry| self.has_conflicting_metadata(entry))
        {
            return Err(ReplicaError::RolledBack);
        }

        let conflict = if self.conflicts_with_committed(append.index, append.log_term) {
            Some(append.index)
        } else {
            append
                .entries
                .iter()
                .take_while(|entry| entry.index <= committed)
                .find(|entry| self.conflicts_with_committed(entry.index, entry.term))
                .map(|entry| entry.index)
        };
        match conflict {
            Some(index) if index <= append.commit => Err(ReplicaError::RolledBack),
            // An uncommitted entry proves nothing, because its leader may have been deposed.
            Some(_) => Ok(false),
            None => Ok(true),
        }
    }

    /// Returns whether a follower's response counts. The first sign of divergence in a term raises
    /// a warning.
    fn check_response(
        &mut self,
        response: &eraftpb::Message,
        context: &mut ReplicaContext<D>,
    ) -> bool {
        let node = response.from;
        if is_acknowledgement(response)
            && self.acknowledges_unknown_entry(response)
            && !self.has_diverged(node)
        {
            self.diverged.insert(node, self.raw_node.raft.term);
            context.events.push(Event::Warning {
                group: self.group,
                node,
                what: Warning::Diverged,
            });
        }

        if !self.has_diverged(node) {
            return true;
        }
        if response.msg_type == MessageType::MsgHeartbeatResponse {
            self.send_common_commit(node, response.commit);
        }
        false
    }

    fn acknowledges_unknown_entry(&self, response: &eraftpb::Message) -> bool {
        let is_other_term = |term: u64| response.log_term != 0 && response.log_term != term;
        response.index > self.last_index()
            || self.term_at(response.index).is_some_and(is_other_term)
            || self.has_conflicting_fingerprint(response)
    }

    /// Sends an empty append that names the last entry that both nodes have committed. The follower
    /// compares that entry with its own, and stops if they differ.
    fn send_common_commit(&mut self, to: u64, follower_commit: u64) {
        let commit = self.raw_node.raft.raft_log.committed;
        let index = commit.min(follower_commit);
        if let Some(log_term) = self.term_at(index) {
            let term = self.raw_node.raft.term;
            self.raw_node.raft.msgs.push(eraftpb::Message {
                msg_type: MessageType::MsgAppend,
                to,
                term,
                index,
                log_term,
                commit,
                ..eraftpb::Message::default()
            });
        }
    }

    /// Whether this node has a different entry with the same index and term.
    fn has_conflicting_metadata(&self, entry: &Entry) -> bool {
        let Some(local) = self.log_entries().get(entry.index) else {
            return false;
        };
        local.term == entry.term
            && EntryMetadata::decode(&mut Reader::new(&entry.context))
                .is_ok_and(|metadata| metadata != local.metadata)
    }

    /// Whether this node has committed an entry of another term at that index.
    fn conflicts_with_committed(&self, index: u64, term: u64) -> bool {
        if index > self.raw_node.raft.raft_log.committed {
            return false;
        }
        if let Some(local) = self.term_at(index) {
            return local != term;
        }
        // The entry is no longer kept. Terms never decrease, so its term was at most the oldest
        // one that is known.
        self.term_at(self.log_entries().first_index() - 1)
            .is_some_and(|oldest| term > oldest)
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        let term = self.raw_node.raft.raft_log.term(index).ok();
        term.filter(|term| *term != 0)
    }
}

fn is_acknowledgement(message: &eraftpb::Message) -> bool {
    message.msg_type == MessageType::MsgAppendResponse && !message.reject
}

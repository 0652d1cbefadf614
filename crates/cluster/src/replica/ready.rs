//! Passes messages to Raft, and carries out what it asks for.
//!
//! Raft returns its output in numbered batches of the type `Ready`. A group is *quiescent* while it
//! is idle and sends no heartbeats.
//!
//! Invariant: a vote or a response leaves only after everything that the replica had appended by
//! then is on disk. A leader's entries leave at once, unless its term is not on disk.

use menzil_journal::{Disk, Space};
use menzil_model::Class;
use raft::eraftpb::{self, MessageType};

use super::{Replica, ReplicaContext};
use crate::engine::Event;
use crate::error::ReplicaError;
use crate::group::{Claim, Members, NodeId};
use crate::message::{Body, Envelope, Message};
use crate::record::Record;

/// A follower drops incoming entries while this many bytes wait to be written to its disk.
const PENDING_BYTES_MAX: u64 = 256 << 20;
/// The maximum number of bytes that the journal adds to each fact.
const FACT_OVERHEAD_BYTES: u64 = 40;
/// The maximum number of bytes that the journal adds to each entry.
const ENTRY_OVERHEAD_BYTES: u64 = 512;

/// One of Raft's `Ready`s that waits for the disk.
pub(super) struct UnsyncedReady {
    /// The number of the last `Ready` that this sync completes.
    number: u64,
    /// The journal index that it waits for.
    record: u64,
    has_vote: bool,
    /// A new membership whose commit is recorded by these writes.
    members: Option<Members>,
    pub(super) since_tick: u64,
    /// The messages to send after the sync.
    messages: Vec<eraftpb::Message>,
}

impl<D: Disk> Replica<D> {
    pub(crate) fn is_syncing(&self) -> bool {
        !self.unsynced.is_empty()
    }

    /// Whether something that waited for the disk can go on.
    pub(crate) fn has_synced(&self) -> bool {
        self.unsynced
            .front()
            .is_some_and(|first| first.record <= self.journal_indexes.committed())
    }

    pub(crate) fn receive(
        &mut self,
        envelope: Envelope,
        context: &mut ReplicaContext<D>,
    ) -> Result<(), ReplicaError> {
        let mut message = envelope.raft;
        message.to = context.nodes.local_id;
        let from = message.from;
        let term = message.term;
        let kind = message.msg_type;
        let is_heartbeat = kind == MessageType::MsgHeartbeat && term >= self.raw_node.raft.term;
        if !self.check_history(&message, context)? || !self.has_space_for(&message, context) {
            return Ok(());
        }

        if kind == MessageType::MsgRequestPreVote && self.prefers_other_candidate(&message, context)
        {
            return Ok(());
        }
        // A node that asks for votes no longer leads.
        if kind == MessageType::MsgRequestPreVote && from == self.raw_node.raft.leader_id {
            self.raw_node.raft.leader_id = raft::INVALID_ID;
        }
        let is_leader_behind =
            is_heartbeat && message.commit < self.raw_node.raft.raft_log.committed;
        self.step(message);
        if is_leader_behind {
            // The leader learns from this report that a snapshot was installed.
            self.report_commit(from, term);
        }

        let is_from_leader =
            from == self.raw_node.raft.leader_id && term == self.raw_node.raft.term;
        if is_from_leader {
            self.reported_replicated_index = envelope.min_replicated_index;
        } else if self.follows_idle_leader(context) {
            // The sender may be the only node that cannot reach the leader. If its message woke
            // this replica, the replica would get no heartbeats, time out and depose the leader.
            return Ok(());
        }
        // The responses to a leader's last heartbeat must not wake the quiescent group again.
        if kind != MessageType::MsgHeartbeatResponse || !self.is_raft_leader() {
            self.wake();
        }
        if envelope.is_quiescing && is_from_leader {
            self.timers.is_quiescent = self.raw_node.raft.raft_log.committed == self.last_index();
        }
        Ok(())
    }

    /// Answers a leader's announcement that it has applied `index`, if this node is a learner that
    /// is behind and knows no leader, as after a quick restart. The answer wakes a quiescent
    /// leader. A voter wakes the leader by standing for election, but a learner cannot do that.
    /// Returns whether an answer was queued.
    pub(crate) fn answer_claim(&mut self, claim: &Claim, index: u64) -> bool {
        let raft = &self.raw_node.raft;
        let should_answer = raft.leader_id == raft::INVALID_ID
            && !raft.promotable()
            && raft.raft_log.committed < index
            && claim.members.contains(raft.id);
        if should_answer {
            self.report_commit(claim.leader, claim.term);
        }
        should_answer
    }

    /// Reports this node's commit index to the leader, by making Raft answer an append at index 0.
    pub(super) fn report_commit(&mut self, leader: NodeId, term: u64) {
        self.step(eraftpb::Message {
            msg_type: MessageType::MsgAppend,
            from: leader,
            term,
            ..eraftpb::Message::default()
        });
    }

    /// Whether the journal can take the message's entries. A follower drops entries rather than
    /// block the journal's writer, and the leader sends them again. It may use the journal's
    /// reserved disk space, because the leader refuses publishes unless a majority has free space.
    fn has_space_for(&self, message: &eraftpb::Message, context: &ReplicaContext<D>) -> bool {
        let journal = &context.journal;
        let sizes = message.entries.iter().map(|entry| {
            let facts = crate::entry::facts(&entry.data).count() as u64;
            entry.data.len() as u64 + facts * FACT_OVERHEAD_BYTES + ENTRY_OVERHEAD_BYTES
        });
        let bytes: u64 = sizes.sum();
        if bytes == 0 {
            return true;
        }
        // Add the entries that Raft has accepted but the journal has not received yet.
        let log = &self.raw_node.raft.raft_log;
        let accepted = log.unstable_entries().iter().map(|entry| entry.data.len());
        let bytes = bytes + accepted.sum::<usize>() as u64;
        if journal.is_reserve_exhausted() || journal.pending_bytes() >= PENDING_BYTES_MAX {
            return false;
        }

        // The entries must fit in the journal's reserved space with a margin of 25%, unless the
        // disk has enough space to allocate more.
        journal.has_reserve(bytes + bytes / 4)
            || (journal.space() == Space::Ample && journal.make_room(bytes))
    }

    /// Stores and sends what Raft has produced, and records its commits.
    pub(super) fn handle_ready(
        &mut self,
        context: &mut ReplicaContext<D>,
    ) -> Result<(), ReplicaError> {
        while self.raw_node.has_ready() {
            let mut ready = self.raw_node.ready();
            self.store_and_send(&mut ready, context)?;

            let number = ready.number();
            let committed = ready.committed_entries().last().map(|entry| entry.index);
            self.raw_node.advance_append_async(ready);
            if self.unsynced.is_empty() {
                self.raw_node.on_persist_ready(number);
            }
            if let Some(committed) = committed {
                self.commit(committed, context)?;
            }
            self.finish_synced(context);
        }
        Ok(())
    }

    /// Appends the vote and the entries of `ready` to the journal. Its messages are sent at once,
    /// or deferred until the sync.
    fn store_and_send(
        &mut self,
        ready: &mut raft::Ready,
        context: &mut ReplicaContext<D>,
    ) -> Result<(), ReplicaError> {
        // While a vote is not on disk, all messages are deferred, even a leader's appends.
        let has_vote = self.vote != self.current_vote();
        let mut deferred_messages = ready.take_persisted_messages();
        if has_vote || self.unsynced.iter().any(|earlier| earlier.has_vote) {
            deferred_messages.append(&mut ready.take_messages());
        }
        self.send(ready.take_messages(), context);
        if has_vote {
            self.append_vote(context);
        }

        let commit = self.raw_node.raft.raft_log.committed;
        let saves_members = !ready.entries().is_empty() && self.members != self.saved_members;
        for entry in ready.take_entries() {
            self.raw_node
                .mut_store()
                .append(entry, commit, context.journal_bytes_written)?;
        }

        // `finish_synced` sends the deferred messages once the journal has synced these records.
        if ready.must_sync() || !deferred_messages.is_empty() {
            self.unsynced.push_back(UnsyncedReady {
                number: ready.number(),
                record: self.journal_indexes.appended(),
                has_vote,
                members: saves_members.then(|| self.members.clone()),
                since_tick: context.ticks,
                messages: deferred_messages,
            });
        } else if let Some(last) = self.unsynced.back_mut() {
            // This `Ready` needs no sync, but must not be reported before the earlier ones.
            last.number = ready.number();
        }

        Ok(())
    }

    fn append_vote(&mut self, context: &mut ReplicaContext<D>) {
        self.vote = self.current_vote();
        if self.vote.node == context.nodes.local_id {
            context.counters.elections += 1;
        }
        let record = Record::Vote(self.vote);
        context
            .journal
            .append(self.shard(), Class::Topology, 0, |out| record.encode(out));
    }

    /// Tells Raft what the journal has synced, and sends the messages that waited for it.
    pub(super) fn finish_synced(&mut self, context: &mut ReplicaContext<D>) {
        let synced = self.journal_indexes.committed();
        while let Some(ready) = self.unsynced.pop_front_if(|first| first.record <= synced) {
            self.raw_node.on_persist_ready(ready.number);
            if let Some(members) = ready.members {
                self.saved_members = members;
                context.has_new_claims |= self.is_promoted();
            }
            self.send(ready.messages, context);
        }
    }

    fn send(&mut self, messages: Vec<eraftpb::Message>, context: &mut ReplicaContext<D>) {
        for mut raft in messages {
            if !Envelope::is_allowed_type(raft.msg_type) {
                continue;
            }
            self.add_fingerprint(&mut raft);
            let to = raft.to;
            let is_bulk = if raft.msg_type == MessageType::MsgAppend {
                let matched = self.progress_of(to).map_or(0, |progress| progress.matched);
                self.bulk.classify(&raft, matched, context.ticks)
            } else {
                false
            };
            let envelope = Envelope {
                group: self.group,
                min_replicated_index: self.min_replicated_index(),
                is_quiescing: self.timers.is_quiescent
                    && raft.msg_type == MessageType::MsgHeartbeat,
                is_bulk,
                raft,
            };
            let message = Message(Body::Raft(Box::new(envelope)));
            context.events.push(Event::Send { to, message });
        }
    }
}

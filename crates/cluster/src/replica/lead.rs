//! Promotion, proposals and demotion.
//!
//! *Promotion* hands the state of an elected replica to the host, which is the server that drives
//! the engine, and *demotion* ends that leadership. In between, the shard appends facts to an
//! *open* entry in a buffer. *Sealing* turns the open entry into a draft that is ready to be
//! proposed to Raft.
//!
//! Invariant: facts are proposed only in the term in which they were decided, and without gaps. If
//! Raft would not take one, the leadership ends.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use menzil_journal::Disk;
use parking_lot::Mutex;
use raft::Progress;
use raft::eraftpb::{self, MessageType};

use super::{Replica, ReplicaContext};
use crate::counts::ReferenceChanges;
use crate::engine::Event;
use crate::entry::EntryMetadata;
use crate::group::{Claim, Members, NodeId};
use crate::leadership::{Leadership, LogPosition};
use crate::log::raft_entry;
use crate::proposal::{PendingEntry, ProposalBuffer, Urgency};
use crate::state::State;

/// While this many entries are uncommitted, the open entry collects more facts instead of being
/// proposed.
const UNCOMMITTED_ENTRIES: usize = 3;

/// The state that a replica has only between its promotion and its demotion.
pub(crate) struct LeaderState {
    pub(crate) leadership: Arc<Leadership>,
    /// The uncommitted entries, oldest first.
    pub(super) proposed: VecDeque<ProposedEntry>,
    /// The fact index after which the host wants a checkpoint.
    pub(super) checkpoint_after: Option<u64>,
    /// The node to which the host is preparing a transfer.
    pub(super) successor: Option<NodeId>,
}

pub(super) struct ProposedEntry {
    /// The changes of reference counts, which take effect when the entry is committed.
    pub(super) reference_changes: ReferenceChanges,
    pub(super) bytes: u64,
}

impl LeaderState {
    /// Turns drafts into Raft entries, and records them as proposed. The last entry carries the
    /// change of membership.
    fn make_entries(
        &mut self,
        drafts: Vec<PendingEntry>,
        mut members: Option<Members>,
        now_ms: u64,
    ) -> Vec<eraftpb::Entry> {
        let time_ms = self.leadership.time_ms(now_ms);
        let count = drafts.len();
        let mut entries = Vec::with_capacity(count);
        for draft in drafts {
            let is_last = entries.len() + 1 == count;
            let summary = EntryMetadata {
                first_fact: draft.first_fact,
                fact_count: draft.fact_count,
                time_ms,
                ends_batch: draft.ends_batch,
                members: if is_last {
                    members.take().map(Box::new)
                } else {
                    None
                },
            };
            let bytes = draft.data.len() as u64;
            self.leadership
                .notifier
                .buffered_bytes
                .fetch_sub(bytes, Ordering::Relaxed);
            self.proposed.push_back(ProposedEntry {
                reference_changes: draft.reference_changes,
                bytes,
            });
            entries.push(raft_entry(&summary, draft.data.into()));
        }
        entries
    }
}

impl<D: Disk> Replica<D> {
    /// Hands the state to the host once all of the log, with an entry of this term, is applied.
    pub(super) fn promote(&mut self, shared: &mut ReplicaContext<D>) {
        let raft = &self.node.raft;
        let point = &self.applied.point;
        self.has_had_leader |= raft.leader_id != raft::INVALID_ID && raft.leader_id != raft.id;
        let is_due = self.leader_state.is_none()
            && self.state.is_some()
            && self.may_propose(point.term)
            && point.index == self.last_index();
        if !is_due {
            return;
        }
        debug_assert!(
            !self.prepares_transfers(shared) || raft.term != self.promoted_term,
            "a virtual host has two leaderships in one term"
        );

        // The group's time comes from a majority, so that one fast clock cannot expire a backlog.
        let Some(majority_ms) = shared.nodes.majority_time_ms(&self.members, shared.now_ms) else {
            return;
        };
        let start_ms = majority_ms.max(point.time_ms);
        let leadership = Arc::new(Leadership {
            group: self.group,
            term: raft.term,
            previous_log_end: LogPosition::new(self.applied.previous_term, point.index, point.fact),
            shard: self.shard(),
            offsets: self.log_entries().offsets.clone(),
            clock_offset_ms: start_ms.checked_signed_diff(shared.now_ms).unwrap_or(0),
            clock_ahead_ms: start_ms - majority_ms,
            buffer: Mutex::new(ProposalBuffer::starting_after(point.fact)),
            appended: AtomicU64::new(point.fact),
            committed: AtomicU64::new(point.fact),
            is_admission_paused: AtomicBool::new(false),
            is_log_closed: AtomicBool::new(false),
            has_ended: AtomicBool::new(false),
            has_disk_space: AtomicBool::new(true),
            checkpoint_position: Mutex::new(None),
            approved_voters: Mutex::new(None),
            notifier: Arc::clone(&shared.notifier),
        });
        self.leader_state = Some(LeaderState {
            leadership: Arc::clone(&leadership),
            proposed: VecDeque::new(),
            checkpoint_after: None,
            successor: None,
        });
        self.promoted_term = leadership.term;
        self.update_quorum_disk_space(shared);

        // The host takes the shard of a virtual host. The catalog stays in the replica.
        let mut shard = match self.state.take_if(|state| matches!(state, State::Shard(_))) {
            Some(State::Shard(shard)) => Some(shard),
            Some(State::Catalog(_)) | None => None,
        };
        // Transient state survives a change of leader, but not a restart of the whole group.
        if self.has_had_leader
            && let Some(shard) = &mut shard
        {
            shard.keep_transient_state();
        }
        self.has_had_leader = true;
        shared.events.push(Event::Promoted { leadership, shard });
        shared.counters.promotions += 1;
        shared.has_new_claims = true;
    }

    fn may_propose(&self, term: u64) -> bool {
        let raft = &self.node.raft;
        self.is_raft_leader()
            && raft.term == term
            && raft.lead_transferee.is_none()
            && raft.promotable()
    }

    /// Ends the leadership if Raft would no longer accept its proposals.
    pub(super) fn check_leadership(&mut self, shared: &mut ReplicaContext<D>) {
        if self
            .leader_state
            .as_ref()
            .is_some_and(|lead| !self.may_propose(lead.leadership.term))
        {
            self.demote(shared);
        }
    }

    /// Ends the leadership, and discards the facts that were not proposed.
    pub(crate) fn demote(&mut self, shared: &mut ReplicaContext<D>) {
        let Some(lead) = self.leader_state.take() else {
            return;
        };
        let leadership = lead.leadership;

        // The flags change under the buffer's lock, so every later batch discards its own facts.
        let mut buffer = leadership.buffer.lock();
        leadership.is_log_closed.store(true, Ordering::Release);
        leadership.has_ended.store(true, Ordering::Release);
        // Sealing the open entry includes its bytes in the sum that is subtracted below.
        buffer.seal(true);
        let buffered: usize = buffer.sealed.drain(..).map(|draft| draft.data.len()).sum();
        drop(buffer);

        let proposed: u64 = lead.proposed.iter().map(|entry| entry.bytes).sum();
        let signal = &shared.notifier;
        signal
            .buffered_bytes
            .fetch_sub(buffered as u64, Ordering::Relaxed);
        signal
            .uncommitted_bytes
            .fetch_sub(buffered as u64 + proposed, Ordering::Relaxed);

        shared.events.push(Event::Demoted(leadership));
        if self.state.is_none() {
            shared.events.push(Event::Reload(self.group));
        }
        shared.has_new_claims = true;
        self.wake();
    }

    /// Proposes the buffered facts, if their urgency is at least `urgency_min`. Returns false if
    /// the proposal is postponed.
    pub(super) fn propose(&mut self, urgency_min: Urgency, shared: &mut ReplicaContext<D>) -> bool {
        let Some(lead) = &self.leader_state else {
            return true;
        };
        // The limit on uncommitted entries does not apply to the call from a tick.
        let has_window = urgency_min < Urgency::Now || lead.proposed.len() < UNCOMMITTED_ENTRIES;
        self.propose_with(None, shared, |buffer| {
            has_window && buffer.urgency >= urgency_min
        })
    }

    /// Proposes the sealed entries, the open one if `should_seal` says so, and a change of membership.
    /// Returns false, and does nothing, if the turn may not wait and a batch holds the buffer.
    pub(super) fn propose_with(
        &mut self,
        members: Option<Members>,
        shared: &mut ReplicaContext<D>,
        should_seal: impl FnOnce(&ProposalBuffer) -> bool,
    ) -> bool {
        self.check_leadership(shared);
        let Some(lead) = self
            .leader_state
            .as_mut()
            .filter(|lead| !lead.leadership.is_log_closed())
        else {
            return true;
        };
        let buffer = &lead.leadership.buffer;
        let mut buffer = match buffer.try_lock() {
            Some(guard) => guard,
            None if shared.can_block => buffer.lock(),
            None => return false,
        };

        if buffer.urgency != Urgency::Never && should_seal(&buffer) {
            buffer.seal(true);
        }
        if members.is_some() {
            // A change of membership gets an empty entry of its own.
            buffer.seal(true);
        }
        lead.leadership
            .appended
            .store(buffer.appended(), Ordering::Release);
        lead.checkpoint_after = buffer.checkpoint_after.take().or(lead.checkpoint_after);
        let drafts = std::mem::take(&mut buffer.sealed);
        drop(buffer);

        let entries = lead.make_entries(drafts, members, shared.now_ms);
        let has_entries = !entries.is_empty();
        let proposal = eraftpb::Message {
            msg_type: MessageType::MsgPropose,
            from: shared.nodes.local_id,
            entries: entries.into(),
            ..eraftpb::Message::default()
        };
        // A requested checkpoint position may be committed already.
        self.prepare_checkpoint_if_due(shared);
        if has_entries {
            self.wake();
            if self.node.raft.step(proposal).is_err() {
                self.demote(shared);
            }
        }
        true
    }

    /// Records whether a live majority has disk space. If no voter is known to lack space, the
    /// result is true even without a live majority, so that lost nodes do not look like full disks.
    pub(super) fn update_quorum_disk_space(&self, shared: &ReplicaContext<D>) {
        if let Some(lead) = &self.leader_state {
            let has_room = self
                .members
                .has_quorum(|id| shared.nodes.has_disk_space(id) && shared.nodes.is_alive(id))
                || self
                    .members
                    .voters
                    .iter()
                    .all(|id| shared.nodes.has_disk_space(*id));
            lead.leadership
                .has_disk_space
                .store(has_room, Ordering::Relaxed);
        }
    }

    /// The other members, as a leader sees them.
    pub(crate) fn followers(&self) -> impl Iterator<Item = (NodeId, &Progress)> {
        let raft = &self.node.raft;
        self.members
            .all()
            .filter(|id| *id != raft.id)
            .filter_map(|id| Some((id, raft.prs().get(id)?)))
    }

    /// Returns the claim by which this node announces its leadership to other nodes, with the Raft
    /// index that it has applied. Returns `None` if the replica is not promoted.
    pub(crate) fn claim(&self, shared: &ReplicaContext<D>) -> Option<(Claim, u64)> {
        let followers = self.followers().map(|(id, _)| id);
        let claim = Claim {
            group: self.group,
            leader: shared.nodes.local_id,
            term: self.leader_state.as_ref()?.leadership.term,
            members: self.claimed_members().clone(),
            lagging_members: followers
                .filter(|id| !self.has_caught_up(*id, shared))
                .collect(),
        };
        Some((claim, self.applied.point.index))
    }
}

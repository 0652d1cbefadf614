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

use super::{Replica, Shared};
use crate::counts::Counts;
use crate::engine::Event;
use crate::entry::Summary;
use crate::group::{Claim, Members, NodeId};
use crate::leadership::{Leadership, LogPosition};
use crate::log::raft_entry;
use crate::proposal::{Buffer, Draft, Urgency};
use crate::state::State;

/// While this many entries are uncommitted, the open entry collects more facts instead of being
/// proposed.
const UNCOMMITTED_ENTRIES: usize = 3;

/// The state that a replica has only between its promotion and its demotion.
pub(crate) struct Lead {
    pub(crate) leadership: Arc<Leadership>,
    /// The uncommitted entries, oldest first.
    pub(super) proposed: VecDeque<ProposedEntry>,
    /// The fact index after which the host wants a checkpoint.
    pub(super) cut_after: Option<u64>,
    /// The node to which the host is preparing a transfer.
    pub(super) successor: Option<NodeId>,
}

pub(super) struct ProposedEntry {
    /// The changes of reference counts, which take effect when the entry is committed.
    pub(super) counts: Counts,
    pub(super) bytes: u64,
}

impl Lead {
    /// Turns drafts into Raft entries, and records them as proposed. The last entry carries the
    /// change of membership.
    fn make_entries(
        &mut self,
        drafts: Vec<Draft>,
        mut members: Option<Members>,
        now_ms: u64,
    ) -> Vec<eraftpb::Entry> {
        let time_ms = self.leadership.time_ms(now_ms);
        let count = drafts.len();
        let mut entries = Vec::with_capacity(count);
        for draft in drafts {
            let is_last = entries.len() + 1 == count;
            let summary = Summary {
                first_fact: draft.first_fact,
                count: draft.count,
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
                .signal
                .buffered_bytes
                .fetch_sub(bytes, Ordering::Relaxed);
            self.proposed.push_back(ProposedEntry {
                counts: draft.counts,
                bytes,
            });
            entries.push(raft_entry(&summary, draft.data.into()));
        }
        entries
    }
}

impl<D: Disk> Replica<D> {
    /// Hands the state to the host once all of the log, with an entry of this term, is applied.
    pub(super) fn promote(&mut self, shared: &mut Shared<D>) {
        let raft = &self.node.raft;
        let point = &self.applied.point;
        self.has_had_leader |= raft.leader_id != raft::INVALID_ID && raft.leader_id != raft.id;
        let is_due = self.lead.is_none()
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
            follows: LogPosition::new(self.applied.previous_term, point.index, point.fact),
            shard: self.shard(),
            offsets: self.slots().offsets.clone(),
            clock_offset_ms: start_ms.checked_signed_diff(shared.now_ms).unwrap_or(0),
            clock_lead_ms: start_ms - majority_ms,
            buffer: Mutex::new(Buffer::after(point.fact)),
            appended: AtomicU64::new(point.fact),
            committed: AtomicU64::new(point.fact),
            is_paused: AtomicBool::new(false),
            is_over: AtomicBool::new(false),
            has_ended: AtomicBool::new(false),
            has_room: AtomicBool::new(true),
            cut: Mutex::new(None),
            approved_voters: Mutex::new(None),
            signal: Arc::clone(&shared.signal),
        });
        self.lead = Some(Lead {
            leadership: Arc::clone(&leadership),
            proposed: VecDeque::new(),
            cut_after: None,
            successor: None,
        });
        self.promoted_term = leadership.term;
        self.update_room(shared);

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
    pub(super) fn check_leadership(&mut self, shared: &mut Shared<D>) {
        if self
            .lead
            .as_ref()
            .is_some_and(|lead| !self.may_propose(lead.leadership.term))
        {
            self.demote(shared);
        }
    }

    /// Ends the leadership, and discards the facts that were not proposed.
    pub(crate) fn demote(&mut self, shared: &mut Shared<D>) {
        let Some(lead) = self.lead.take() else {
            return;
        };
        let leadership = lead.leadership;

        // The flags change under the buffer's lock, so every later batch discards its own facts.
        let mut buffer = leadership.buffer.lock();
        leadership.is_over.store(true, Ordering::Release);
        leadership.has_ended.store(true, Ordering::Release);
        // Sealing the open entry includes its bytes in the sum that is subtracted below.
        buffer.seal(true);
        let buffered: usize = buffer.sealed.drain(..).map(|draft| draft.data.len()).sum();
        drop(buffer);

        let proposed: u64 = lead.proposed.iter().map(|entry| entry.bytes).sum();
        let signal = &shared.signal;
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
    pub(super) fn propose(&mut self, urgency_min: Urgency, shared: &mut Shared<D>) -> bool {
        let Some(lead) = &self.lead else { return true };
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
        shared: &mut Shared<D>,
        should_seal: impl FnOnce(&Buffer) -> bool,
    ) -> bool {
        self.check_leadership(shared);
        let Some(lead) = self.lead.as_mut().filter(|lead| !lead.leadership.is_over()) else {
            return true;
        };
        let buffer = &lead.leadership.buffer;
        let mut buffer = match buffer.try_lock() {
            Some(guard) => guard,
            None if shared.may_wait => buffer.lock(),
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
        lead.cut_after = buffer.cut_after.take().or(lead.cut_after);
        let drafts = std::mem::take(&mut buffer.sealed);
        drop(buffer);

        let entries = lead.make_entries(drafts, members, shared.now_ms);
        let has_entries = !entries.is_empty();
        let proposal = eraftpb::Message {
            msg_type: MessageType::MsgPropose,
            from: shared.nodes.me,
            entries: entries.into(),
            ..eraftpb::Message::default()
        };
        // A requested checkpoint position may be committed already.
        self.cut_if_due(shared);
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
    pub(super) fn update_room(&self, shared: &Shared<D>) {
        if let Some(lead) = &self.lead {
            let has_room = self
                .members
                .has_quorum(|id| shared.nodes.has_room(id) && shared.nodes.is_alive(id))
                || self
                    .members
                    .voters
                    .iter()
                    .all(|id| shared.nodes.has_room(*id));
            lead.leadership.has_room.store(has_room, Ordering::Relaxed);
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
    pub(crate) fn claim(&self, shared: &Shared<D>) -> Option<(Claim, u64)> {
        let followers = self.followers().map(|(id, _)| id);
        let claim = Claim {
            group: self.group,
            leader: shared.nodes.me,
            term: self.lead.as_ref()?.leadership.term,
            members: self.claimed_members().clone(),
            behind: followers
                .filter(|id| !self.has_caught_up(*id, shared))
                .collect(),
        };
        Some((claim, self.applied.point.index))
    }
}

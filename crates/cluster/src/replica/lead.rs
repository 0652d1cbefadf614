//! Promotion, proposals and demotion.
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

/// Uncommitted entries above which the next one collects more facts.
const UNCOMMITTED_ENTRIES: usize = 3;

pub(crate) struct Lead {
    pub(crate) leadership: Arc<Leadership>,
    /// For each uncommitted entry, its references and its size.
    pub(super) proposed: VecDeque<(Counts, u64)>,
    pub(super) cut_after: Option<u64>,
    /// The node to which the host is preparing a transfer.
    pub(super) successor: Option<NodeId>,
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
        // One fast clock must not expire a backlog.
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
        let mut shard = match self.state.take_if(|state| matches!(state, State::Shard(_))) {
            Some(State::Shard(shard)) => Some(shard),
            Some(State::Catalog(_)) | None => None,
        };
        if std::mem::replace(&mut self.has_had_leader, true)
            && let Some(shard) = &mut shard
        {
            shard.keep_transient_state();
        }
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

    pub(super) fn check_leadership(&mut self, shared: &mut Shared<D>) {
        if self
            .lead
            .as_ref()
            .is_some_and(|lead| !self.may_propose(lead.leadership.term))
        {
            self.demote(shared);
        }
    }

    pub(crate) fn demote(&mut self, shared: &mut Shared<D>) {
        let Some(lead) = self.lead.take() else {
            return;
        };
        let leadership = lead.leadership;
        let mut buffer = leadership.buffer.lock();
        leadership.is_over.store(true, Ordering::Release);
        leadership.has_ended.store(true, Ordering::Release);
        buffer.seal(true);
        let buffered: usize = buffer.sealed.drain(..).map(|draft| draft.data.len()).sum();
        drop(buffer);
        let proposed: u64 = lead.proposed.iter().map(|(_, bytes)| bytes).sum();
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

    /// Proposes the buffered facts, if they are at least that urgent. Returns false if that is
    /// postponed.
    pub(super) fn propose(&mut self, least: Urgency, shared: &mut Shared<D>) -> bool {
        let Some(lead) = &self.lead else { return true };
        let has_window = least < Urgency::Now || lead.proposed.len() < UNCOMMITTED_ENTRIES;
        self.propose_with(None, shared, |buffer| has_window && buffer.urgency >= least)
    }

    /// Proposes the sealed entries, the open one if `seals` says so, and a change of membership.
    /// Returns false, and does nothing, if the turn may not wait and a batch holds the buffer.
    pub(super) fn propose_with(
        &mut self,
        mut members: Option<Members>,
        shared: &mut Shared<D>,
        seals: impl FnOnce(&Buffer) -> bool,
    ) -> bool {
        self.check_leadership(shared);
        let Some(lead) = self.lead.as_mut().filter(|lead| !lead.leadership.is_over()) else {
            return true;
        };
        let buffer = &lead.leadership.buffer;
        let waited = || shared.may_wait.then(|| buffer.lock());
        let Some(mut buffer) = buffer.try_lock().or_else(waited) else {
            return false;
        };
        if buffer.urgency != Urgency::Never && seals(&buffer) {
            buffer.seal(true);
        }
        if members.is_some() {
            buffer.seal(true);
        }
        lead.leadership
            .appended
            .store(buffer.appended(), Ordering::Release);
        lead.cut_after = buffer.cut_after.take().or(lead.cut_after);
        let drafts = std::mem::take(&mut buffer.sealed);
        drop(buffer);
        let time_ms = lead.leadership.time_ms(shared.now_ms);
        let count = drafts.len();
        let entries = (1..).zip(drafts).map(|(number, draft): (usize, Draft)| {
            let summary = Summary {
                first_fact: draft.first_fact,
                count: draft.count,
                time_ms,
                ends_batch: draft.ends_batch,
                members: members.take_if(|_| number == count).map(Box::new),
            };
            let bytes = draft.data.len() as u64;
            shared
                .signal
                .buffered_bytes
                .fetch_sub(bytes, Ordering::Relaxed);
            lead.proposed.push_back((draft.counts, bytes));
            raft_entry(&summary, draft.data.into())
        });
        let proposal = eraftpb::Message {
            msg_type: MessageType::MsgPropose,
            from: shared.nodes.me,
            entries: entries.collect(),
            ..eraftpb::Message::default()
        };
        self.cut_if_due(shared);
        if count > 0 {
            self.wake();
            if self.node.raft.step(proposal).is_err() {
                self.demote(shared);
            }
        }
        true
    }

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

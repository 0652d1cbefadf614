//! Promotion, proposals and demotion.
//!
//! *Promotion* hands the state of an elected replica to the host, which is the server that drives
//! the engine, and *demotion* ends that leadership. In between, the shard appends facts to an
//! *open* entry in a buffer. *Sealing* ends the open entry, which is then ready to be
//! proposed to Raft.
//!
//! Invariant: facts are proposed only by the leadership that decided them, without gaps, and never
//! after another leader's entry. If Raft does not accept a proposal, the leadership ends.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use menzil_journal::Disk;
use parking_lot::{Mutex, RwLock};
use raft::Progress;
use raft::eraftpb::{self, MessageType};

use super::suspension::Suspension;
use super::{Replica, ReplicaContext};
use crate::counts::ReferenceChanges;
use crate::engine::Event;
use crate::entry::EntryMetadata;
use crate::group::{Claim, Members, NodeId};
use crate::leadership::{Leadership, LogPosition};
use crate::log::raft_entry;
use crate::proposal::{EntryEnd, PendingEntry, ProposalBuffer, Urgency};
use crate::state::State;

/// While this many entries are uncommitted, the open entry collects more facts instead of being
/// proposed.
const UNCOMMITTED_ENTRIES_MAX: usize = 3;

/// The state that a replica has only between its promotion and its demotion.
pub(crate) struct LeaderState {
    pub(crate) leadership: Arc<Leadership>,
    /// The uncommitted entries, oldest first.
    pub(super) proposed: VecDeque<ProposedEntry>,
    /// The fact index after which the host wants a checkpoint.
    pub(super) checkpoint_after: Option<u64>,
    /// The node to which the host is preparing a transfer.
    pub(super) successor: Option<NodeId>,
    /// The voters among which the host may choose the successor of the planned transfer.
    pub(super) eligible_successors: Vec<NodeId>,
    /// Whether the planned transfer began before a suspension. It can then only be cancelled,
    /// because the successor expects a log that ends in the earlier term.
    pub(super) is_plan_outdated: bool,
    /// The commit index at which the log last waited for an absent voter, and the tick at which
    /// that wait began.
    pub(super) stalled_at: Option<(u64, u64)>,
    pub(super) suspension: Option<Suspension>,
}

pub(super) struct ProposedEntry {
    /// The changes of reference counts, which take effect when the entry is committed.
    pub(super) reference_changes: ReferenceChanges,
    pub(super) bytes: u64,
}

impl LeaderState {
    /// Turns sealed entries into Raft entries, and records them as proposed. The last entry carries
    /// the change of membership.
    pub(super) fn make_entries(
        &mut self,
        sealed: Vec<PendingEntry>,
        mut members: Option<Members>,
        now_ms: u64,
    ) -> Vec<eraftpb::Entry> {
        let time_ms = self.leadership.time_ms(now_ms);
        let count = sealed.len();
        let mut entries = Vec::with_capacity(count);
        for pending in sealed {
            let is_last = entries.len() + 1 == count;
            let metadata = EntryMetadata {
                first_fact: pending.first_fact,
                fact_count: pending.fact_count,
                time_ms,
                ends_batch: pending.ends_batch,
                members: if is_last {
                    members.take().map(Box::new)
                } else {
                    None
                },
            };
            let bytes = pending.data.len() as u64;
            self.leadership
                .notifier
                .buffered_bytes
                .fetch_sub(bytes, Ordering::Relaxed);
            self.proposed.push_back(ProposedEntry {
                reference_changes: pending.reference_changes,
                bytes,
            });
            entries.push(raft_entry(&metadata, pending.data.into()));
        }
        entries
    }
}

impl<D: Disk> Replica<D> {
    /// Hands the state to the host once all of the log, with an entry of this term, is applied.
    pub(super) fn promote(&mut self, context: &mut ReplicaContext<D>) {
        let raft = &self.raw_node.raft;
        let point = &self.applied.point;
        // Followers also call this method, so it records that another node has led the group.
        self.has_had_leader |= raft.leader_id != raft::INVALID_ID && raft.leader_id != raft.id;
        let is_due = !self.is_promoted()
            && self.state.is_some()
            && self.may_propose(point.term)
            && point.index == self.last_index();
        if !is_due {
            return;
        }
        debug_assert!(
            !self.prepares_transfers(context) || raft.term != self.promoted_term,
            "a virtual host has two leaderships in one term"
        );

        // The group's time comes from a majority, so that one fast clock cannot make queued
        // messages expire early.
        let Some(majority_ms) = context
            .nodes
            .majority_time_ms(&self.members, context.now_ms)
        else {
            return;
        };
        let leadership = Arc::new(self.new_leadership(majority_ms, context));
        self.leader_state = Some(LeaderState {
            leadership: Arc::clone(&leadership),
            proposed: VecDeque::new(),
            checkpoint_after: None,
            successor: None,
            eligible_successors: Vec::new(),
            is_plan_outdated: false,
            stalled_at: None,
            suspension: None,
        });
        self.promoted_term = leadership.term;
        self.update_quorum_disk_space(context);

        let shard = self.take_shard_for_host();
        self.has_had_leader = true;
        context.events.push(Event::Promoted { leadership, shard });
        context.counters.promotions += 1;
        context.has_new_claims = true;
    }

    fn new_leadership(&self, majority_ms: u64, context: &ReplicaContext<D>) -> Leadership {
        let point = &self.applied.point;
        let start_ms = majority_ms.max(point.time_ms);
        Leadership {
            group: self.group,
            term: self.raw_node.raft.term,
            previous_log_end: LogPosition::new(self.applied.previous_term, point.index, point.fact),
            previous_leader: self.leader_of_term(self.applied.previous_term),
            shard: self.shard(),
            offsets: RwLock::new(self.log_entries().offsets.clone()),
            raft_term: AtomicU64::new(self.raw_node.raft.term),
            is_suspended: AtomicBool::new(false),
            clock_offset_ms: start_ms.checked_signed_diff(context.now_ms).unwrap_or(0),
            clock_ahead_ms: start_ms - majority_ms,
            buffer: Mutex::new(ProposalBuffer::starting_after(point.fact)),
            outbox: Mutex::default(),
            appended: AtomicU64::new(point.fact),
            committed: AtomicU64::new(point.fact),
            is_admission_paused: AtomicBool::new(false),
            is_log_closed: AtomicBool::new(false),
            has_ended: AtomicBool::new(false),
            has_disk_space: AtomicBool::new(true),
            can_store_messages: AtomicBool::new(true),
            bytes_without_space: AtomicU64::new(0),
            checkpoint_position: Mutex::new(None),
            approved_voters: Mutex::new(None),
            notifier: Arc::clone(&context.notifier),
        }
    }

    /// Takes the shard of a virtual host out of the replica. The catalog stays in the replica.
    fn take_shard_for_host(&mut self) -> Option<Box<menzil_core::Shard>> {
        let state = self.state.take_if(|state| matches!(state, State::Shard(_)));
        let Some(State::Shard(mut shard)) = state else {
            return None;
        };
        // Transient state survives a change of leader, but not a restart of the whole group.
        if self.has_had_leader {
            shard.keep_transient_state();
        }
        Some(shard)
    }

    pub(super) fn may_propose(&self, term: u64) -> bool {
        let raft = &self.raw_node.raft;
        self.is_raft_leader()
            && raft.term == term
            && raft.lead_transferee.is_none()
            && raft.promotable()
    }

    /// Ends the leadership, and discards the facts that were not proposed.
    pub(crate) fn demote(&mut self, context: &mut ReplicaContext<D>) {
        let Some(leader) = self.leader_state.take() else {
            return;
        };
        let leadership = leader.leadership;

        // The flags change under the outbox's lock, so a running batch and every later one discard
        // their own facts.
        let mut outbox = leadership.outbox.lock();
        leadership.is_log_closed.store(true, Ordering::Release);
        leadership.has_ended.store(true, Ordering::Release);
        let buffered = std::mem::take(&mut outbox.buffered_bytes);
        outbox.sealed.clear();
        drop(outbox);

        let proposed: u64 = leader.proposed.iter().map(|entry| entry.bytes).sum();
        let notifier = &context.notifier;
        notifier
            .buffered_bytes
            .fetch_sub(buffered, Ordering::Relaxed);
        notifier
            .uncommitted_bytes
            .fetch_sub(buffered + proposed, Ordering::Relaxed);

        context.events.push(Event::Demoted(leadership));
        if self.state.is_none() {
            context.events.push(Event::Reload(self.group));
        }
        context.has_new_claims = true;
        self.wake();
    }

    /// Proposes the buffered facts, if their urgency is at least `urgency_min`. With
    /// [`Urgency::Never`], even an empty entry is proposed. If a batch of commands is running, the
    /// open entry follows at its end.
    pub(super) fn propose(&mut self, urgency_min: Urgency, context: &mut ReplicaContext<D>) {
        self.propose_with(urgency_min, None, context);
    }

    pub(super) fn propose_all_buffered(&mut self, context: &mut ReplicaContext<D>) {
        self.propose(Urgency::NextTick, context);
    }

    /// Proposes all buffered facts, followed by a change of membership. Returns false if the change
    /// cannot be proposed now.
    pub(super) fn propose_members(
        &mut self,
        members: Members,
        context: &mut ReplicaContext<D>,
    ) -> bool {
        self.propose_with(Urgency::NextTick, Some(members), context)
    }

    /// Proposes the sealed entries, then the open entry if it is urgent enough, and then the change
    /// to `members`, if any. Returns false if the log is closed, or if a running batch allowed only
    /// the first of these steps.
    fn propose_with(
        &mut self,
        urgency_min: Urgency,
        mut members: Option<Members>,
        context: &mut ReplicaContext<D>,
    ) -> bool {
        self.check_leadership(context);
        if self.is_suspended() {
            return false;
        }
        let Some(leader) = self
            .leader_state
            .as_mut()
            .filter(|leader| !leader.leadership.is_log_closed())
        else {
            return false;
        };
        let leadership = &leader.leadership;
        let mut outbox = leadership.outbox.lock();
        // The limit on uncommitted entries does not apply to the call from a tick.
        let uncommitted = leader.proposed.len() + outbox.sealed.len();
        if urgency_min < Urgency::Now || uncommitted < UNCOMMITTED_ENTRIES_MAX {
            outbox.request(urgency_min);
        }

        let is_between_batches = outbox.batches == 0;
        if is_between_batches {
            let mut buffer = leadership.buffer.lock();
            outbox.collect(&mut buffer);
            if members.is_some() {
                // A change of membership gets an empty entry of its own.
                buffer.seal(EntryEnd::BetweenBatches);
                outbox.collect(&mut buffer);
            }
            leadership
                .appended
                .store(buffer.appended(), Ordering::Release);
        } else {
            members = None;
        }
        leader.checkpoint_after = outbox.checkpoint_after.take().or(leader.checkpoint_after);
        let sealed = outbox.take_sealed();
        drop(outbox);

        let entries = leader.make_entries(sealed, members, context.now_ms);
        self.submit_to_raft(entries, context);
        is_between_batches
    }

    /// Returns for how many ticks the shard's current batch is known to have run, or `None` if no
    /// batch is running.
    pub(super) fn batch_ticks(&self, context: &ReplicaContext<D>) -> Option<u64> {
        let mut outbox = self.leader_state.as_ref()?.leadership.outbox.lock();
        if outbox.batches == 0 {
            return None;
        }
        Some(context.ticks - *outbox.busy_since_tick.get_or_insert(context.ticks))
    }

    fn submit_to_raft(&mut self, entries: Vec<eraftpb::Entry>, context: &mut ReplicaContext<D>) {
        let has_entries = !entries.is_empty();
        let proposal = eraftpb::Message {
            msg_type: MessageType::MsgPropose,
            from: context.nodes.local_id,
            entries: entries.into(),
            ..eraftpb::Message::default()
        };
        // A requested checkpoint position may be committed already.
        self.prepare_checkpoint_if_due(context);
        if has_entries {
            self.wake();
            if self.raw_node.raft.step(proposal).is_err() {
                self.demote(context);
            }
        }
    }

    /// Records whether a live majority has disk space. If no voter is known to lack space, the
    /// result is true even without a live majority, so that lost nodes do not look like full disks.
    pub(crate) fn update_quorum_disk_space(&self, context: &ReplicaContext<D>) {
        if let Some(leader) = &self.leader_state {
            let has_disk_space = self
                .members
                .has_quorum(|id| context.nodes.has_disk_space(id) && context.nodes.is_alive(id))
                || self
                    .members
                    .voters
                    .iter()
                    .all(|id| context.nodes.has_disk_space(*id));
            let leadership = &leader.leadership;
            leadership
                .has_disk_space
                .store(has_disk_space, Ordering::Relaxed);
            // The host checks this node's own journal for each message.
            let nodes = &context.nodes;
            let can_store_messages = has_disk_space
                || self.members.has_quorum(|id| {
                    id == nodes.local_id
                        || nodes.can_allocate(id)
                        || (nodes.is_alive(id) && nodes.has_disk_space(id))
                });
            leadership
                .can_store_messages
                .store(can_store_messages, Ordering::Relaxed);
            if has_disk_space {
                leadership.bytes_without_space.store(0, Ordering::Relaxed);
            }
        }
    }

    /// The other members, as a leader sees them.
    pub(crate) fn followers(&self) -> impl Iterator<Item = (NodeId, &Progress)> {
        let raft = &self.raw_node.raft;
        self.members
            .all()
            .filter(|id| *id != raft.id)
            .filter_map(|id| Some((id, raft.prs().get(id)?)))
    }

    /// Returns the claim by which this node announces its leadership to other nodes, with the Raft
    /// index that it has applied. Returns `None` if the replica is not promoted or is suspended.
    pub(crate) fn claim(&self, context: &ReplicaContext<D>) -> Option<(Claim, u64)> {
        if self.is_suspended() {
            return None;
        }
        let followers = self.followers().map(|(id, _)| id);
        let claim = Claim {
            group: self.group,
            leader: context.nodes.local_id,
            term: self.leader_state.as_ref()?.leadership.term,
            members: self.claimed_members().clone(),
            lagging_members: followers
                .filter(|id| !self.has_caught_up(*id, context))
                .collect(),
        };
        Some((claim, self.applied.point.index))
    }
}

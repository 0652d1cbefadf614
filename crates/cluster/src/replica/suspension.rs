//! Keeps a virtual host's leadership through a short loss of the majority.
//!
//! When Raft deposes a leader and no successor is known, the leadership is *suspended*. The host,
//! which is the server that drives the engine, keeps the shard and its clients. The shard's new
//! facts stay in the buffer, and all of its new output waits for a commit. If this node wins the
//! next election, the same leadership *continues* once an entry of the new term is committed.
//!
//! Invariant: the log consists of exactly the entries that the leadership has proposed, and the
//! buffer holds all later facts of its shard. Otherwise, the leadership ends. Every leader commits
//! an entry before it serves clients, so no other node has served when a leadership continues.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_journal::Disk;
use raft::eraftpb::Entry;

use super::{Replica, ReplicaContext};
use crate::engine::{Event, TICK_MS};
use crate::group::GroupId;
use crate::proposal::Urgency;

/// The longest suspension. It covers a gap of 5 seconds, new connections and an election. The host
/// must wait longer than this before it drops the clients of an unreachable node.
pub(super) const SUSPENSION_TICKS_MAX: u64 = 8000 / TICK_MS;

pub(super) struct Suspension {
    ends_at_tick: u64,
    /// The entry with which this node will begin its next term. It already counts as proposed.
    first_entry: Option<Entry>,
}

impl<D: Disk> Replica<D> {
    fn suspension(&self) -> Option<&Suspension> {
        self.leader_state.as_ref()?.suspension.as_ref()
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.suspension().is_some()
    }

    /// Whether a suspended leadership would end if this node won an election now.
    pub(super) fn lacks_first_entry(&self) -> bool {
        self.suspension()
            .is_some_and(|suspension| suspension.first_entry.is_none())
    }

    /// Suspends or ends the leadership if Raft would no longer accept its proposals, and continues
    /// a suspended one after an election. Call it before Raft's output is stored or sent.
    pub(super) fn check_leadership(&mut self, context: &mut ReplicaContext<D>) {
        let Some(leader) = &self.leader_state else {
            return;
        };
        let term = leader.leadership.raft_term();
        let is_elected = self.may_propose(term);
        if is_elected && !self.is_suspended() {
            return;
        }

        if is_elected && self.raw_node.raft.raft_log.match_term(self.committed, term) {
            self.continue_leadership(context);
        } else if !self.may_be_suspended(context) {
            self.demote(context);
        } else if !is_elected {
            // Raft appends one entry when this node wins an election.
            match (self.is_raft_leader(), self.entries_after_proposals()) {
                (false, Some(0)) => self.suspend(context),
                (true, Some(1)) => self.begin_next_term(context),
                _ => self.demote(context),
            }
        }
    }

    fn may_be_suspended(&self, context: &ReplicaContext<D>) -> bool {
        let raft = &self.raw_node.raft;
        let has_successor = raft.leader_id != raft::INVALID_ID && raft.leader_id != raft.id;
        let is_overdue = self
            .suspension()
            .is_some_and(|suspension| context.ticks >= suspension.ends_at_tick);
        let is_log_open = self
            .leader_state
            .as_ref()
            .is_some_and(|leader| !leader.leadership.is_log_closed());
        self.group != GroupId::CATALOG
            && raft.promotable()
            && is_log_open
            && !has_successor
            && !is_overdue
            && !context.is_stopping
    }

    /// Returns the number of entries that follow those of the leadership in Raft's log, or `None`
    /// if another leader has replaced any of them.
    fn entries_after_proposals(&self) -> Option<u64> {
        let leader = self.leader_state.as_ref()?;
        let has_first_entry = self.is_suspended() && !self.lacks_first_entry();
        let last_proposed =
            self.applied.point.index + leader.proposed.len() as u64 - u64::from(has_first_entry);
        let log = &self.raw_node.raft.raft_log;
        log.match_term(last_proposed, leader.leadership.raft_term())
            .then(|| self.last_index() - last_proposed)
    }

    /// Begins the suspension if necessary, and prepares for the election.
    fn suspend(&mut self, context: &mut ReplicaContext<D>) {
        if let Some(leader) = &mut self.leader_state
            && leader.suspension.is_none()
        {
            leader.suspension = Some(Suspension {
                ends_at_tick: context.ticks + SUSPENSION_TICKS_MAX,
                first_entry: None,
            });
            leader.is_plan_outdated = leader.successor.is_some();
            let leadership = Arc::clone(&leader.leadership);
            leadership.is_suspended.store(true, Ordering::Release);
            context.events.push(Event::Suspended(leadership));
            context.has_new_claims = true;
        }
        if self.lacks_first_entry() {
            self.take_first_entry(context.now_ms);
        }
        self.wake();
    }

    /// Takes the next entry out of the buffer. If a batch has locked it, a later turn tries again.
    fn take_first_entry(&mut self, now_ms: u64) {
        let Some(leader) = &mut self.leader_state else {
            return;
        };
        let leadership = &leader.leadership;
        let mut outbox = leadership.outbox.lock();
        if outbox.sealed.is_empty() {
            // Even an empty entry will do.
            outbox.request(Urgency::Never);
            if outbox.batches > 0 {
                return;
            }
            let mut buffer = leadership.buffer.lock();
            outbox.collect(&mut buffer);
            leadership
                .appended
                .store(buffer.appended(), Ordering::Release);
        }
        let oldest = outbox.sealed.remove(0);
        outbox.buffered_bytes -= oldest.data.len() as u64;
        drop(outbox);

        let entry = leader.make_entries(vec![oldest], None, now_ms).pop();
        if let Some(suspension) = &mut leader.suspension {
            suspension.first_entry = entry;
        }
    }

    /// Fills the empty entry with which Raft begins a term. An additional entry would take a fact
    /// index that the buffer has already given out. The entry is neither stored nor sent yet, so
    /// no node ever sees it empty.
    fn begin_next_term(&mut self, context: &mut ReplicaContext<D>) {
        let Some(leader) = &mut self.leader_state else {
            return;
        };
        let raft = &mut self.raw_node.raft;
        let first_entry = leader
            .suspension
            .as_mut()
            .and_then(|suspension| suspension.first_entry.take());
        let (Some(mut entry), [empty]) = (first_entry, raft.raft_log.unstable_entries()) else {
            return self.demote(context);
        };
        entry.index = empty.index;
        entry.term = empty.term;

        for message in &mut raft.msgs {
            if let Some(last) = message.entries.last_mut()
                && last.term == entry.term
            {
                last.clone_from(&entry);
            }
        }
        raft.raft_log.append(&[entry]);
        leader
            .leadership
            .raft_term
            .store(raft.term, Ordering::Release);
        self.promoted_term = raft.term;
    }

    fn continue_leadership(&mut self, context: &mut ReplicaContext<D>) {
        let offsets = self.log_entries().offsets.clone();
        let Some(leader) = &mut self.leader_state else {
            return;
        };
        leader.suspension = None;
        let leadership = Arc::clone(&leader.leadership);
        // A checkpoint that was requested meanwhile may belong to an entry that is committed now.
        let requested = leadership.outbox.lock().checkpoint_after.take();
        leader.checkpoint_after = requested.or(leader.checkpoint_after);
        // The votes of the election are records in the journal, which shift all later facts.
        *leadership.offsets.write() = offsets;
        leadership.is_suspended.store(false, Ordering::Release);
        context.events.push(Event::Continued(leadership));
        context.has_new_claims = true;
        self.prepare_checkpoint_if_due(context);
    }
}

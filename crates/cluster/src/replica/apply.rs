//! Applies committed entries. A follower applies their facts. A leader has applied the facts
//! already, and only advances its commit index. Both then update the journal's reference counts.
//!
//! *Housekeeping* is work that applied facts leave behind in a shard. It is spread over several
//! turns, which are calls of [`crate::Engine::process_pending`].

use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_journal::Disk;

use super::{Replica, ReplicaContext};
use crate::counts::ReferenceChanges;
use crate::engine::Event;
use crate::entry::facts;
use crate::error::ReplicaError;
use crate::state::{State, decode};

/// Bytes of entries that a follower applies in one turn.
const TURN_BYTES: u64 = 1 << 20;

impl<D: Disk> Replica<D> {
    /// Whether committed entries can be applied now. They cannot while the replica waits for a read
    /// of the log, or reloads its state.
    pub(super) fn can_apply(&self) -> bool {
        let is_able = match self.state {
            Some(_) => !self.is_reading(),
            None => self.leader_state.is_some(),
        };
        is_able && self.applied.point.index < self.committed
    }

    /// Applies newly committed entries. Returns whether the state has housekeeping left.
    pub(super) fn apply(&mut self, shared: &mut ReplicaContext<D>) -> Result<bool, ReplicaError> {
        let before = self.applied.point.index;
        let has_more = if self.state.is_some() {
            self.follow(shared)?
        } else {
            self.advance_leader(shared);
            false
        };
        debug_assert!(
            (before..=self.committed.max(before)).contains(&self.applied.point.index),
            "only committed entries are applied, in order"
        );

        if self.applied.point.index > before
            && let Some(lead) = &mut self.leader_state
        {
            for _ in before..self.applied.point.index {
                let bytes = lead.proposed.pop_front().map_or(0, |entry| entry.bytes);
                shared
                    .notifier
                    .uncommitted_bytes
                    .fetch_sub(bytes, Ordering::Relaxed);
            }
            let leadership = Arc::clone(&lead.leadership);
            leadership
                .committed
                .store(self.applied.point.fact, Ordering::Release);
            shared.events.push(Event::Committed(leadership));
        }
        Ok(has_more)
    }

    /// Passes the reference counts of a leader's committed entries to the journal.
    fn advance_leader(&mut self, shared: &mut ReplicaContext<D>) {
        for (offset, index) in (self.applied.point.index + 1..=self.committed).enumerate() {
            let log = self.node.store();
            let proposed = self
                .leader_state
                .as_mut()
                .and_then(|lead| lead.proposed.get_mut(offset));
            let (Some(proposed), Some(slot)) = (proposed, log.log_entries.get(index)) else {
                return;
            };
            proposed.reference_changes.flush(
                &shared.journal,
                log.shard,
                &log.log_entries.offsets,
                self.applied.batch_end,
            );
            self.applied.advance(slot);
            // A requested checkpoint belongs to one exact entry, so check after each of them.
            self.prepare_checkpoint_if_due(shared);
        }
    }

    /// Applies about [`TURN_BYTES`] of committed entries to the state. Returns whether housekeeping
    /// is left.
    fn follow(&mut self, shared: &mut ReplicaContext<D>) -> Result<bool, ReplicaError> {
        let log = self.node.store();
        let first = self.applied.point.index + 1;
        let slots = log.limited_range(first, self.committed, TURN_BYTES);
        let data = log.cached_data(first, &slots);
        // Only facts after the last complete batch can get their first reference.
        let new_after = self.applied.batch_end;

        let mut counts = ReferenceChanges::default();
        let mut changes = Vec::new();
        for (slot, data) in slots.iter().zip(&data) {
            if let Some(state) = &mut self.state {
                state.set_time(slot.metadata.time_ms);
            }
            for (index, fact) in (slot.metadata.first_fact..).zip(facts(data)) {
                let fact = decode(fact)?;
                match &mut self.state {
                    Some(State::Shard(shard)) => shard.follow(index, fact, &mut counts),
                    Some(State::Catalog(table)) => {
                        table.apply(&fact);
                        changes.push(fact);
                    }
                    None => {}
                }
            }
            self.applied.advance(slot);
        }

        if let Some(State::Shard(shard)) = &mut self.state {
            // A turn without facts or housekeeping skips this work, because heartbeats must stay
            // cheap.
            let is_due = !data.is_empty() || self.has_housekeeping;
            self.has_housekeeping = is_due && shard.finish_following(&mut counts);
            counts.flush(
                &shared.journal,
                log.shard,
                &log.log_entries.offsets,
                new_after,
            );
        } else if !data.is_empty() {
            shared.events.push(Event::CatalogCommitted {
                facts: changes,
                is_whole: false,
                through: self.applied.point.fact,
            });
        }
        Ok(self.has_housekeeping)
    }
}

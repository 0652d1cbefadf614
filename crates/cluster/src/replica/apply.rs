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
    /// of the log, reloads its state, or has a suspended leadership.
    pub(super) fn can_apply(&self) -> bool {
        let is_ready = match self.state {
            Some(_) => !self.is_reading(),
            None => self.is_promoted() && !self.is_suspended(),
        };
        is_ready && self.applied.point.index < self.committed
    }

    /// Applies newly committed entries. Returns whether the state has housekeeping left.
    pub(super) fn apply(&mut self, context: &mut ReplicaContext<D>) -> Result<bool, ReplicaError> {
        if self.is_suspended() {
            return Ok(false);
        }
        let previous_index = self.applied.point.index;
        let has_housekeeping = if self.state.is_some() {
            self.apply_to_state(context)?
        } else {
            self.apply_as_leader(context);
            false
        };
        debug_assert!(
            (previous_index..=self.committed.max(previous_index))
                .contains(&self.applied.point.index),
            "only committed entries are applied, in order"
        );

        if self.applied.point.index > previous_index
            && let Some(leader) = &mut self.leader_state
        {
            for _ in previous_index..self.applied.point.index {
                let bytes = leader.proposed.pop_front().map_or(0, |entry| entry.bytes);
                context
                    .notifier
                    .uncommitted_bytes
                    .fetch_sub(bytes, Ordering::Relaxed);
            }
            let leadership = Arc::clone(&leader.leadership);
            leadership
                .committed
                .store(self.applied.point.fact, Ordering::Release);
            context.events.push(Event::Committed(leadership));
        }
        Ok(has_housekeeping)
    }

    /// Passes the reference counts of a leader's committed entries to the journal.
    fn apply_as_leader(&mut self, context: &mut ReplicaContext<D>) {
        for (offset, index) in (self.applied.point.index + 1..=self.committed).enumerate() {
            let log = self.raw_node.store();
            let proposed = self
                .leader_state
                .as_mut()
                .and_then(|leader| leader.proposed.get_mut(offset));
            let (Some(proposed), Some(entry)) = (proposed, log.log_entries.get(index)) else {
                return;
            };
            proposed.reference_changes.flush(
                &context.journal,
                log.shard,
                &log.log_entries.offsets,
                self.applied.batch_end,
            );
            self.applied.advance(entry);
            // A requested checkpoint belongs to one exact entry, so check after each of them.
            self.prepare_checkpoint_if_due(context);
        }
    }

    /// Applies about [`TURN_BYTES`] of committed entries to the state. Returns whether housekeeping
    /// is left.
    fn apply_to_state(&mut self, context: &mut ReplicaContext<D>) -> Result<bool, ReplicaError> {
        let log = self.raw_node.store();
        let first = self.applied.point.index + 1;
        let entries = log.limited_range(first, self.committed, TURN_BYTES);
        let data = log.cached_data(first, &entries);
        // Only facts after the last complete batch can get their first reference.
        let last_batch_end = self.applied.batch_end;

        let mut reference_changes = ReferenceChanges::default();
        let mut catalog_changes = Vec::new();
        for (entry, data) in entries.iter().zip(&data) {
            if let Some(state) = &mut self.state {
                state.set_time(entry.metadata.time_ms);
            }
            for (index, fact) in (entry.metadata.first_fact..).zip(facts(data)) {
                let fact = decode(fact)?;
                match &mut self.state {
                    Some(State::Shard(shard)) => shard.follow(index, fact, &mut reference_changes),
                    Some(State::Catalog(table)) => {
                        table.apply(&fact);
                        catalog_changes.push(fact);
                    }
                    None => {}
                }
            }
            self.applied.advance(entry);
        }

        if let Some(State::Shard(shard)) = &mut self.state {
            // A turn without facts or housekeeping skips this work, because heartbeats must stay
            // cheap.
            let is_due = !data.is_empty() || self.has_housekeeping;
            self.has_housekeeping = is_due && shard.finish_following(&mut reference_changes);
            reference_changes.flush(
                &context.journal,
                log.shard,
                &log.log_entries.offsets,
                last_batch_end,
            );
        } else if !data.is_empty() {
            context.events.push(Event::CatalogCommitted {
                facts: catalog_changes,
                is_whole: false,
                through: self.applied.point.fact,
            });
        }
        Ok(self.has_housekeeping)
    }
}

//! Passes sealed entries from a leader's shard to the engine.
//!
//! A batch of commands locks the proposal buffer for as long as it runs. If the engine finds a
//! batch running, it leaves a request in the *outbox*. The end of that batch seals the open entry,
//! and wakes the engine.
//!
//! Invariant: a batch is counted here before it locks the buffer. While the outbox is locked and
//! counts no batch, the buffer is therefore free, or about to be.

use crate::proposal::{EntryEnd, PendingEntry, ProposalBuffer, Urgency};

/// The state that the batches of one leadership share with the engine. It is locked only briefly.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    /// The number of batches that have locked the buffer or wait for it.
    pub(crate) batches: usize,
    /// The tick at which the engine first found the current batch running.
    pub(crate) busy_since_tick: Option<u64>,
    /// The size of the facts of finished batches that the engine has not taken.
    pub(crate) buffered_bytes: u64,
    /// The fact index after which a checkpoint is wanted.
    pub(crate) checkpoint_after: Option<u64>,
    pub(crate) sealed: Vec<PendingEntry>,
    /// The lowest urgency at which the engine wants the open entry, if it has asked for that.
    requested_urgency: Option<Urgency>,
}

impl Outbox {
    /// Asks for the open entry, if its urgency is at least `urgency_min`.
    pub(crate) fn request(&mut self, urgency_min: Urgency) {
        let earlier = self.requested_urgency.unwrap_or(urgency_min);
        self.requested_urgency = Some(earlier.min(urgency_min));
    }

    /// Answers the engine's request, and moves the sealed entries out of the buffer. Call it between
    /// two batches. Returns whether there were any entries.
    pub(crate) fn collect(&mut self, buffer: &mut ProposalBuffer) -> bool {
        let requested = self.requested_urgency.take();
        if requested.is_some_and(|urgency_min| buffer.urgency >= urgency_min) {
            buffer.seal(EntryEnd::BetweenBatches);
        }
        self.checkpoint_after = buffer.checkpoint_after.take().or(self.checkpoint_after);
        let has_entries = !buffer.sealed.is_empty();
        self.sealed.append(&mut buffer.sealed);
        has_entries
    }

    pub(crate) fn take_sealed(&mut self) -> Vec<PendingEntry> {
        let bytes: usize = self.sealed.iter().map(|entry| entry.data.len()).sum();
        self.buffered_bytes -= bytes as u64;
        std::mem::take(&mut self.sealed)
    }
}

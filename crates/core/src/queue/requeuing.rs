//! Deliveries whose requeue is deferred, so that a large requeue runs in batches between other
//! work. Their entries are still unacknowledged in the index. The queue delivers nothing until all
//! are requeued, so that none is overtaken.

use std::collections::VecDeque;

use menzil_model::Sequence;

use super::Queue;

/// One requeued delivery.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeferredRequeue {
    pub(crate) sequence: Sequence,
    /// The requeue counts as a failed delivery.
    pub(crate) has_failed: bool,
}

/// The deferred requeues of a queue. Invariant: it is not empty.
#[derive(Debug, Default)]
pub(crate) struct DeferredRequeues {
    requeues: VecDeque<DeferredRequeue>,
    /// When the last requeue was requested.
    at: u64,
}

impl Queue {
    /// Defers the requeue of a delivery.
    pub(crate) fn defer_requeue(&mut self, one: DeferredRequeue, now: u64) {
        let returning = self.requeuing.get_or_insert_default();
        returning.requeues.push_back(one);
        returning.at = now;
    }

    /// Takes the next deferred requeue, with the time at which it was requested.
    pub(crate) fn take_next_deferred_requeue(&mut self) -> Option<(DeferredRequeue, u64)> {
        let returning = self.requeuing.as_deref_mut()?;
        let next = returning
            .requeues
            .pop_front()
            .map(|one| (one, returning.at));
        if returning.requeues.is_empty() {
            self.requeuing = None;
        }
        next
    }

    pub(crate) fn deferred_requeue_count(&self) -> u64 {
        let returning = self.requeuing.as_deref();
        returning.map_or(0, |all| all.requeues.len() as u64)
    }

    /// Whether a message waits for a consumer, a retry or a dead-letter target.
    pub(crate) fn has_waiting_messages(&self) -> bool {
        self.message_count() + self.index.delayed_count() + self.pending_dead_letter_count() > 0
    }

    /// The message count that clients see: ready entries, and requeued ones that soon will be.
    pub(crate) fn message_count(&self) -> u64 {
        self.ready_count() + self.deferred_requeue_count()
    }
}

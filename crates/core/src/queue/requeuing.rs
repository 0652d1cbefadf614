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
    /// The queue's retry delay applies.
    pub(crate) may_delay: bool,
}

/// The deferred requeues of a queue. Invariant: it is not empty.
#[derive(Debug, Default)]
pub(crate) struct DeferredRequeues {
    requeues: VecDeque<DeferredRequeue>,
    /// When the last requeue was requested.
    requested_at: u64,
}

impl Queue {
    /// Defers the requeue of a delivery.
    pub(crate) fn defer_requeue(&mut self, requeue: DeferredRequeue, now: u64) {
        let deferred = self.deferred_requeues.get_or_insert_default();
        deferred.requeues.push_back(requeue);
        deferred.requested_at = now;
    }

    /// Takes the next deferred requeue, with the time at which it was requested.
    pub(crate) fn take_next_deferred_requeue(&mut self) -> Option<(DeferredRequeue, u64)> {
        let deferred = self.deferred_requeues.as_deref_mut()?;
        let next = deferred
            .requeues
            .pop_front()
            .map(|requeue| (requeue, deferred.requested_at));
        if deferred.requeues.is_empty() {
            self.deferred_requeues = None;
        }
        next
    }

    pub(crate) fn deferred_requeue_count(&self) -> u64 {
        self.deferred_requeues
            .as_deref()
            .map_or(0, |deferred| deferred.requeues.len() as u64)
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

//! Deliveries that are requeued and wait for their slice. Their entries are still unsettled in the
//! index, and the queue delivers nothing until all are back, so that none is overtaken.

use std::collections::VecDeque;

use menzil_model::Sequence;

use super::Queue;

/// One requeued delivery.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Return {
    pub(crate) sequence: Sequence,
    /// It counts as a failed delivery.
    pub(crate) has_failed: bool,
}

/// See the module. Invariant: it is not empty.
#[derive(Debug, Default)]
pub(crate) struct Returning {
    returns: VecDeque<Return>,
    /// When the last of them was requeued.
    at: u64,
}

impl Queue {
    /// Notes a delivery that goes back later.
    pub(crate) fn defer_return(&mut self, one: Return, now: u64) {
        let returning = self.returning.get_or_insert_default();
        returning.returns.push_back(one);
        returning.at = now;
    }

    /// Takes the next delivery that is to go back, with the time at which it was requeued.
    pub(crate) fn next_return(&mut self) -> Option<(Return, u64)> {
        let returning = self.returning.as_deref_mut()?;
        let next = returning.returns.pop_front().map(|one| (one, returning.at));
        if returning.returns.is_empty() {
            self.returning = None;
        }
        next
    }

    /// Requeued deliveries that are not back in their places yet.
    pub(crate) fn returning_count(&self) -> u64 {
        let returning = self.returning.as_deref();
        returning.map_or(0, |all| all.returns.len() as u64)
    }

    /// The message count that clients see: ready entries, and requeued ones that soon will be.
    pub(crate) fn message_count(&self) -> u64 {
        self.ready_count() + self.returning_count()
    }
}

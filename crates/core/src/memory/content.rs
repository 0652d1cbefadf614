//! The memory that the queued messages of a shard take, and which queue frees its messages next
//! when the sum is too large. Entries hold their messages themselves.
//!
//! Messages that can be neither read again nor paged out do not count: a sum that cannot be
//! reduced would have every queue searched, in vain, for every message.
//!
//! Invariant: every queue that adds to the sum is in the line.

use std::collections::{BTreeSet, VecDeque};

use menzil_model::QueueId;

use crate::queue::{Index, Item, Queue};

/// What is known of one queue.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Holding {
    /// Bytes that are part of the sum.
    bytes: u64,
    /// Bytes of messages that are only in memory and were not paged out at the last attempt.
    pinned: u64,
    in_line: bool,
    /// Entries of it went out since its last turn.
    is_warm: bool,
}

impl Holding {
    /// Entries go out.
    pub(crate) fn warm(&mut self) {
        self.is_warm = true;
    }

    /// Whether the queue has grown by messages that are only in memory since it was last counted.
    /// They are counted in steps, so that most of them cost only this comparison.
    #[inline]
    pub(crate) fn is_outdated(&self, index: &Index) -> bool {
        index.pageable_bytes() > self.bytes + self.pinned + UNCOUNTED_BYTES_MAX
    }

    /// Whether paging out the queue's messages would free some memory.
    pub(crate) fn has_pageable(&self, index: &Index) -> bool {
        index.pageable_bytes() > self.pinned
    }

    /// The bytes that the queue adds to the sum.
    #[inline]
    pub(crate) fn measure(&mut self, index: &Index) -> u64 {
        let pageable = index.pageable_bytes();
        self.pinned = self.pinned.min(pageable);
        index.content_bytes() + pageable - self.pinned
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct ContentMemory {
    bytes: u64,
    bytes_max: u64,
    line: VecDeque<QueueId>,
    /// Queues in the line that are gone.
    gone: usize,
    /// Queues for whose messages the pager had no room, and when they try again.
    refused: BTreeSet<QueueId>,
    retry_at: Option<u64>,
}

impl ContentMemory {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self {
            bytes_max,
            ..Self::default()
        }
    }

    /// Changes the limit. Returns whether it was another.
    pub(crate) fn set_bytes_max(&mut self, bytes_max: u64) -> bool {
        std::mem::replace(&mut self.bytes_max, bytes_max) != bytes_max
    }

    /// Bytes that messages take.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether some are to go.
    pub(crate) fn is_over(&self) -> bool {
        self.bytes > self.bytes_max
    }

    /// Bytes of the messages behind the head that a queue may hold: none where nobody consumes,
    /// or many queues that only wait would have the memory that those in use have need of.
    #[inline]
    pub(crate) fn reach(&self, has_consumers: bool) -> u64 {
        if has_consumers { self.bytes_max / 2 } else { 0 }
    }

    /// The [reach](Self::reach) of a queue for a new entry. A message that would have to be
    /// written to disk first stays in memory without a consumer too, unless the queue is lazy.
    #[inline]
    pub(crate) fn reach_for(&self, queue: &Queue, item: &Item, has_consumers: bool) -> u64 {
        self.reach((!item.is_stored() || has_consumers) && !queue.settings.is_lazy)
    }

    /// Pages out the messages of a queue; see [`Index::page_out`].
    pub(crate) fn page_out(&mut self, id: QueueId, queue: &mut Queue, keeps_next: bool) {
        if !queue.index.page_out(keeps_next) {
            self.refused.insert(id);
            self.retry_at.get_or_insert(0);
        }
        queue.content.pinned = queue.index.pageable_bytes();
    }

    /// When queues that the pager refused try again.
    pub(crate) fn retry_at(&self) -> Option<u64> {
        self.retry_at
    }

    /// The queues that the pager refused, if it is time to try again.
    pub(crate) fn take_refused(&mut self, now: u64) -> BTreeSet<QueueId> {
        if self.retry_at.is_none_or(|at| at > now) {
            return BTreeSet::new();
        }
        self.retry_at = (!self.refused.is_empty()).then_some(now + RETRY_MS);
        std::mem::take(&mut self.refused)
    }

    /// Bytes that a queue may ask to have read at once.
    pub(crate) fn run_bytes(&self) -> u64 {
        let (half, others) = (self.bytes_max / 2, self.line.len().max(1) as u64);
        (half / others).clamp(half.min(RUN_BYTES_LEAST), RUN_BYTES_MAX)
    }

    /// Takes note of what a queue holds now.
    pub(crate) fn note(&mut self, queue: QueueId, holding: &mut Holding, bytes: u64) {
        self.bytes = self.bytes - holding.bytes + bytes;
        holding.bytes = bytes;
        if bytes > 0 && !holding.in_line {
            holding.in_line = true;
            self.line.push_back(queue);
        }
    }

    /// A queue is gone; `is_there` knows those that are not. It may stand in the line for a
    /// while, but no more of its kind than others.
    pub(crate) fn forget(&mut self, holding: Holding, is_there: impl Fn(&QueueId) -> bool) {
        self.bytes -= holding.bytes;
        self.gone += usize::from(holding.in_line);
        if self.gone > GONE_MAX && 2 * self.gone > self.line.len() {
            self.line.retain(is_there);
            self.gone = 0;
        }
    }

    /// The queue whose turn it was is gone.
    pub(crate) fn was_gone(&mut self) {
        self.gone = self.gone.saturating_sub(1);
    }

    /// Queues that wait for their turn.
    pub(crate) fn line_len(&self) -> usize {
        self.line.len()
    }

    /// The queue whose turn it is.
    pub(crate) fn next(&mut self) -> Option<QueueId> {
        self.line.pop_front()
    }

    /// It goes to the end, and keeps what it has. False where it has had that grace before.
    pub(crate) fn spare(&mut self, queue: QueueId, holding: &mut Holding) -> bool {
        if std::mem::take(&mut holding.is_warm) {
            self.line.push_back(queue);
            return true;
        }
        false
    }

    /// It has let go of what it could, and holds `bytes` still.
    pub(crate) fn stripped(&mut self, queue: QueueId, holding: &mut Holding, bytes: u64) {
        holding.in_line = false;
        self.note(queue, holding, bytes);
    }

    /// It goes to the end, for now is not its time.
    pub(crate) fn put_back(&mut self, queue: QueueId) {
        self.line.push_back(queue);
    }

    /// Checks the sum; for tests.
    pub(crate) fn check_invariants(&self, holdings: impl Iterator<Item = Holding>) {
        let mut bytes = 0;
        for holding in holdings {
            bytes += holding.bytes;
            assert!(holding.bytes == 0 || holding.in_line);
        }
        assert_eq!(self.bytes, bytes, "content bytes are off");
    }
}

/// Bytes of a queue's messages that may be missing from the sum.
const UNCOUNTED_BYTES_MAX: u64 = 8 << 10;

/// Time between attempts to page out while the pager has no room.
const RETRY_MS: u64 = 1000;

/// The most that is read at once for one queue.
pub(crate) const RUN_BYTES_MAX: u64 = 256 << 10;
const RUN_BYTES_LEAST: u64 = 16 << 10;

/// Queues that are gone and not worth a look through the line.
const GONE_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_that_are_gone_do_not_fill_the_line() {
        let mut memory = ContentMemory::new(1 << 20);
        for id in 0..10_000 {
            let mut holding = Holding::default();
            memory.note(QueueId(id), &mut holding, 100);
            memory.forget(holding, |_| false);
        }
        assert_eq!(memory.bytes(), 0);
        assert!(memory.line_len() <= 2 * GONE_MAX);
    }
}

//! Accounts for the memory used by a shard's queued messages, and picks the next queue to evict
//! messages from when the total exceeds the limit. The entries own the messages.
//!
//! To *evict* a message is to drop it from memory when it can be read again from disk. To *page
//! out* a message that is not in the journal is to write it to temporary disk space first.
//!
//! Messages that cannot leave memory, because they are not on disk and cannot be paged out, are not
//! counted. Otherwise a total that cannot be reduced would cause a useless scan of all queues for
//! every message.
//!
//! Invariant: every queue that contributes to the total is in the eviction list.

use std::collections::{BTreeSet, VecDeque};

use menzil_model::QueueId;

use super::{Queue, QueueIndex, QueueItem};
use crate::memory::READ_BATCH_BYTES_MAX;

/// The memory accounting of one queue.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct QueueMemory {
    /// The bytes that this queue contributes to the shard's total message memory.
    bytes: u64,
    /// Bytes of messages that exist only in memory and could not be paged out to disk.
    unpageable_bytes: u64,
    /// Whether the queue is in the eviction list.
    is_in_eviction_list: bool,
    /// Whether the queue delivered since it was last considered for evicting messages from memory.
    is_recently_used: bool,
}

impl QueueMemory {
    /// Passes each field to `visit` as a number, so that [`super::DormantSession`] can save or
    /// restore it.
    pub(super) fn visit_saved_fields(&mut self, visit: &mut impl FnMut(&mut u64)) {
        visit(&mut self.bytes);
        visit(&mut self.unpageable_bytes);
        for flag in [&mut self.is_in_eviction_list, &mut self.is_recently_used] {
            let mut number = u64::from(*flag);
            visit(&mut number);
            *flag = number != 0;
        }
    }

    /// Records that the queue has no message in memory. Returns its previous share of the total.
    pub(super) fn take_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.bytes)
    }

    pub(crate) fn mark_recently_used(&mut self) {
        self.is_recently_used = true;
    }

    /// Whether the queue's share of the shard's message memory must be measured again. Growth by
    /// messages that exist only in memory is ignored up to `UNCOUNTED_BYTES_MAX`, so that most
    /// publishes cost only this comparison. It is also limited to half of the queue's share, so
    /// that many small queues cannot hide much memory together.
    #[inline]
    pub(crate) fn is_usage_stale(&self, index: &QueueIndex) -> bool {
        let uncounted_bytes_max = UNCOUNTED_BYTES_MAX.min(self.bytes / 2);
        index.pageable_bytes() > self.bytes + self.unpageable_bytes + uncounted_bytes_max
    }

    /// Whether paging out the queue's messages would free some memory.
    pub(crate) fn has_pageable_messages(&self, index: &QueueIndex) -> bool {
        index.pageable_bytes() > self.unpageable_bytes
    }

    /// Returns the bytes that the queue contributes to the shard's total message memory.
    #[inline]
    pub(crate) fn measure_bytes(&mut self, index: &QueueIndex) -> u64 {
        let pageable = index.pageable_bytes();
        self.unpageable_bytes = self.unpageable_bytes.min(pageable);
        index.evictable_bytes() + index.unpacked_bytes() + pageable - self.unpageable_bytes
    }
}

/// The message memory of a shard: the total, the limit and the eviction list.
#[derive(Debug, Default)]
pub(crate) struct MessageMemory {
    bytes: u64,
    bytes_max: u64,
    eviction_list: VecDeque<QueueId>,
    /// The number of deleted queues still in the list of queues to evict messages from.
    deleted_count: usize,
    /// Queues whose messages could not be paged out for lack of disk space. They are retried at
    /// `retry_at`.
    queues_to_retry: BTreeSet<QueueId>,
    retry_at: Option<u64>,
    /// The memory that evictions have freed in the current batch of commands.
    freed_bytes: u64,
}

impl MessageMemory {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self {
            bytes_max,
            ..Self::default()
        }
    }

    /// Sets the limit. Returns whether it changed.
    pub(crate) fn set_bytes_max(&mut self, bytes_max: u64) -> bool {
        let has_changed = self.bytes_max != bytes_max;
        self.bytes_max = bytes_max;
        has_changed
    }

    /// Returns the memory limit, in bytes, for the entries that the readers of streams share.
    pub(crate) fn shared_stream_bytes_max(&self) -> u64 {
        self.bytes_max / 2
    }

    /// Returns the memory used by messages, in bytes.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether messages must be evicted.
    pub(crate) fn is_over_limit(&self) -> bool {
        self.bytes > self.bytes_max
    }

    /// Returns how many bytes of messages a queue may keep in memory, apart from the next one to
    /// deliver. The limit is 0 unless `keeps_messages` is true. It is normally false for a queue
    /// without consumers, so that idle queues do not take memory from active ones.
    #[inline]
    pub(crate) fn queue_memory_limit(&self, keeps_messages: bool) -> u64 {
        if keeps_messages {
            self.bytes_max / 2
        } else {
            0
        }
    }

    /// Returns the memory that the queue may use when it gets a new message. A message that is not
    /// on disk may stay in memory even if the queue has no consumer. A lazy queue has a limit of 0.
    #[inline]
    pub(crate) fn memory_limit_for_entry(
        &self,
        queue: &Queue,
        item: &QueueItem,
        has_consumers: bool,
    ) -> u64 {
        let keeps_messages = (!item.is_on_disk() || has_consumers) && !queue.settings.is_lazy;
        self.queue_memory_limit(keeps_messages)
    }

    /// Moves a queue's memory-only messages to temporary disk space; see
    /// [`QueueIndex::page_out_messages`].
    pub(crate) fn page_out_messages(&mut self, id: QueueId, queue: &mut Queue, keeps_next: bool) {
        if !queue.index.page_out_messages(keeps_next) {
            self.queues_to_retry.insert(id);
            // Time 0 makes the first retry due at once.
            self.retry_at.get_or_insert(0);
        }
        // The messages that are still in memory no longer count towards the shard's total.
        queue.memory.unpageable_bytes = queue.index.pageable_bytes();
    }

    /// Returns when to retry paging out the queues for which there was no disk space.
    pub(crate) fn page_out_retry_at(&self) -> Option<u64> {
        self.retry_at
    }

    /// Removes and returns the queues that could not be paged out for lack of disk space, if their
    /// retry is due.
    pub(crate) fn take_queues_to_retry_paging(&mut self, now: u64) -> BTreeSet<QueueId> {
        if self.retry_at.is_none_or(|at| at > now) {
            return BTreeSet::new();
        }
        self.retry_at = (!self.queues_to_retry.is_empty()).then_some(now + PAGE_OUT_RETRY_MS);
        std::mem::take(&mut self.queues_to_retry)
    }

    /// Returns how many bytes a queue may read from disk at once. Half of the memory limit is
    /// divided among the queues that hold messages.
    pub(crate) fn disk_read_batch_bytes(&self) -> u64 {
        let half = self.bytes_max / 2;
        let queue_count = self.eviction_list.len().max(1) as u64;
        (half / queue_count).clamp(half.min(READ_BATCH_BYTES_MIN), READ_BATCH_BYTES_MAX)
    }

    /// Records a queue's current memory use.
    pub(crate) fn record_usage(&mut self, queue: QueueId, usage: &mut QueueMemory, bytes: u64) {
        self.bytes = self.bytes - usage.bytes + bytes;
        usage.bytes = bytes;
        if bytes > 0 && !usage.is_in_eviction_list {
            usage.is_in_eviction_list = true;
            self.eviction_list.push_back(queue);
        }
    }

    /// Subtracts the result of [`super::QueueTable::take_evicted_bytes`] from the total.
    pub(crate) fn subtract_evicted_bytes(&mut self, bytes: u64) {
        self.bytes -= bytes;
    }

    /// Subtracts a deleted queue from the total message memory; `exists` tells whether a queue
    /// still exists. Deleted queues stay in the eviction list until they outnumber the others.
    pub(crate) fn remove_queue(&mut self, usage: QueueMemory, exists: impl Fn(&QueueId) -> bool) {
        self.bytes -= usage.bytes;
        if usage.is_in_eviction_list {
            self.deleted_count += 1;
        }
        if self.deleted_count > DELETED_QUEUES_MAX
            && 2 * self.deleted_count > self.eviction_list.len()
        {
            self.eviction_list.retain(exists);
            self.deleted_count = 0;
        }
    }

    /// Records that a deleted queue was removed from the list of queues to evict messages from.
    pub(crate) fn decrement_deleted_queue_count(&mut self) {
        self.deleted_count = self.deleted_count.saturating_sub(1);
    }

    /// Returns the number of queues in the list from which messages are evicted.
    pub(crate) fn eviction_list_len(&self) -> usize {
        self.eviction_list.len()
    }

    /// Removes and returns the next queue to evict messages from.
    pub(crate) fn next_queue_to_evict(&mut self) -> Option<QueueId> {
        self.eviction_list.pop_front()
    }

    /// Moves a recently used queue to the end of the eviction list, so that it keeps its messages.
    /// Returns false if the queue was not used since it was last skipped.
    pub(crate) fn skip_if_recently_used(
        &mut self,
        queue: QueueId,
        usage: &mut QueueMemory,
    ) -> bool {
        if usage.is_recently_used {
            usage.is_recently_used = false;
            self.eviction_list.push_back(queue);
            return true;
        }
        false
    }

    /// Records that a queue evicted all the messages it could and still uses `bytes` of memory.
    pub(crate) fn record_eviction(&mut self, queue: QueueId, usage: &mut QueueMemory, bytes: u64) {
        // `next_queue_to_evict` took the queue off the list. `record_usage` adds it again if it
        // still uses memory.
        usage.is_in_eviction_list = false;
        self.freed_bytes += usage.bytes.saturating_sub(bytes);
        self.record_usage(queue, usage, bytes);
    }

    /// Whether evictions have taken some milliseconds since [`Self::finish_batch`]. One message to
    /// hundreds of priority queues can decode a page of each, and make each encode another.
    #[inline]
    pub(crate) fn should_end_command_batch(&self) -> bool {
        self.freed_bytes >= BATCH_FREED_BYTES_MAX
    }

    pub(crate) fn finish_batch(&mut self) {
        self.freed_bytes = 0;
    }

    /// Moves a queue to the end of the eviction list without evicting from it.
    pub(crate) fn postpone_eviction(&mut self, queue: QueueId) {
        self.eviction_list.push_back(queue);
    }

    /// Checks that the total equals the sum over all queues; for tests.
    pub(crate) fn check_invariants(
        &self,
        usages: impl Iterator<Item = QueueMemory>,
        evicted_bytes: u64,
    ) {
        let mut bytes = evicted_bytes;
        for usage in usages {
            bytes += usage.bytes;
            assert!(usage.bytes == 0 || usage.is_in_eviction_list);
        }
        assert_eq!(self.bytes, bytes, "content bytes are off");
    }
}

/// How many bytes of one queue's messages may be missing from the shard's total before the queue is
/// measured again.
const UNCOUNTED_BYTES_MAX: u64 = 8 << 10;

/// A batch of commands ends once its evictions have freed this much.
const BATCH_FREED_BYTES_MAX: u64 = 4 << 20;

/// The time between attempts to page messages out while temporary disk space is full.
const PAGE_OUT_RETRY_MS: u64 = 1000;

/// The smallest read from disk for one queue, if the memory limit allows it.
const READ_BATCH_BYTES_MIN: u64 = 16 << 10;

/// The number of deleted queues in the eviction list above which it may be cleaned up.
const DELETED_QUEUES_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_evictions_end_the_batch() {
        let mut memory = MessageMemory::new(0);
        for id in 0..128 {
            assert!(!memory.should_end_command_batch());
            let mut usage = QueueMemory::default();
            memory.record_usage(QueueId(id), &mut usage, 32 << 10);
            memory.record_eviction(QueueId(id), &mut usage, 0);
        }
        assert!(memory.should_end_command_batch());
        memory.finish_batch();
        assert!(!memory.should_end_command_batch());
    }

    #[test]
    fn deleted_queues_do_not_fill_the_eviction_list() {
        let mut memory = MessageMemory::new(1 << 20);
        for id in 0..10_000 {
            let mut usage = QueueMemory::default();
            memory.record_usage(QueueId(id), &mut usage, 100);
            memory.remove_queue(usage, |_| false);
        }
        assert_eq!(memory.used_bytes(), 0);
        assert!(memory.eviction_list_len() <= 2 * DELETED_QUEUES_MAX);
    }
}

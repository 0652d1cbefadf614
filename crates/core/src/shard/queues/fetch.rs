//! Reading queued messages from disk, and evicting them from memory.
//!
//! To *evict* a message is to drop its copy in memory, which is possible only if it is on disk. A
//! transient message must be *paged out* instead, that is, written to temporary disk space.
//!
//! An *entry* is a message's place in a queue. A *store* is an exchange's internal queue of
//! retained or delayed messages.

use std::sync::Arc;

use menzil_model::fact::{Ranges, RemovalReason};
use menzil_model::{Fact, Message, QueueId, Sequence, StorePurpose};

use crate::api::{Context, Effect, FetchRequest};
use crate::memory::SlotIndex;
use crate::queue::{DiskReadLimits, MessageLoadState, Queue, single_range};
use crate::shard::exchange_store::delay_routing::read_ahead_end_sequence;
use crate::shard::{Queues, Shard};

/// The maximum number of messages in one disk read.
pub(crate) const READ_MESSAGES_MAX: usize = 512;

/// The maximum number of messages that are read ahead for a consumer. Half of this number must keep
/// a fast consumer busy until the next read completes.
const READ_AHEAD_MESSAGES_MAX: usize = 1024;

/// The memory that one message is assumed to take when a disk read is sized to the queue's share of
/// memory. Small messages take several times their size, so without this limit many queues would
/// evict the messages that the others have just read.
const READ_BYTES_PER_MESSAGE: u64 = 512;
const READ_MESSAGES_MIN: usize = 32;

/// A queue does not page out its own messages while they take no more than this many bytes.
const PAGE_OUT_BYTES_MIN: u64 = 64 << 10;

/// An id that no queue has.
const NO_QUEUE: QueueId = QueueId(0);

impl Shard {
    /// Stores the messages of a completed disk read in their entries.
    ///
    /// A message is `None` if its record is damaged, and its entry is then dropped.
    pub(crate) fn handle_fetched_messages(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        messages: Vec<(Sequence, Option<Arc<Message>>)>,
    ) {
        self.queues.counters.fetched += messages.len() as u64;
        // The messages that an exchange retains are read only to replay them to a new binding.
        if matches!(id.store(), Some((_, StorePurpose::Retention))) {
            self.handle_replay_disk_read(cx, id, &messages);
            self.advance_replays(cx);
            return;
        }
        let Some(queue) = self.queues.by_id.get_mut(&id) else {
            return;
        };
        if queue.role.is_stream() {
            return self.handle_stream_read_result(cx, id, &messages);
        }

        queue.index.record_disk_read_completed();
        // Delayed messages that a full queue refused may have waited for this read.
        if let Some(wait_lists) = queue.refused_messages.as_deref_mut() {
            wait_lists.record_disk_read_completed();
        }
        let mut damaged = Vec::new();
        for (sequence, message) in messages {
            let is_damaged = message.is_none();
            let was_awaited = queue.index.store_fetched_message(sequence, message);
            if was_awaited && is_damaged {
                damaged.push(sequence);
            }
        }
        damaged.sort_unstable();
        for sequence in damaged {
            self.drop_damaged_entry(cx, id, sequence);
        }
        self.queues.schedule_queue(id);
        self.resume_blocked_basic_gets(cx, id);
    }

    /// Drops and counts an entry whose record cannot be read. Other queues drop their entries for
    /// the same message when they try to read it.
    pub(crate) fn drop_damaged_entry(
        &mut self,
        cx: &mut Context<'_>,
        queue: QueueId,
        sequence: Sequence,
    ) {
        let durable = self
            .queues
            .by_id
            .get(&queue)
            .is_some_and(|queue| queue.definition.durable);
        let range = single_range(sequence);
        let fact = Fact::Settled {
            queue,
            ranges: Ranges::from_slice(&[range]),
            why: RemovalReason::Damaged,
        };
        self.journal_and_apply(cx, fact, durable);
    }

    /// Bytes of the queued messages in memory that count against the limit, and of the entries
    /// that the readers of streams share.
    pub fn content_bytes(&self) -> u64 {
        self.queues.message_memory_bytes() + self.shared_stream_bytes()
    }

    /// Replaces [`crate::shard::ShardSettings::content_bytes_max`], and frees what is over the new
    /// limit.
    pub fn set_content_bytes_max(&mut self, bytes_max: u64) {
        if self.queues.content_memory.set_bytes_max(bytes_max) {
            self.queues.evict_messages(NO_QUEUE);
        }
    }
}

impl Queues {
    /// Returns the memory that the messages of all queues use.
    pub(crate) fn message_memory_bytes(&self) -> u64 {
        self.content_memory.used_bytes() - self.by_id.evicted_bytes()
    }

    /// Whether the queue's next message is in memory. Requests a disk read if it is not, or if few
    /// prefetched messages remain.
    #[inline]
    pub(crate) fn ensure_next_message_loaded(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        slot: SlotIndex,
    ) -> bool {
        let Some(queue) = self.by_id.get_by_slot(slot, id) else {
            return false;
        };
        match queue
            .index
            .head_with_load_state()
            .map(|(_, load_state)| load_state)
        {
            Some(MessageLoadState::InMemory) => {
                if queue.index.needs_read_ahead() {
                    self.fetch_next_messages(cx, id);
                }
                true
            }
            Some(MessageLoadState::Loading) | None => false,
            Some(MessageLoadState::OnDisk) => {
                self.fetch_next_messages(cx, id);
                false
            }
        }
    }

    /// Requests a disk read of the queue's next messages, sized to its share of memory.
    pub(crate) fn fetch_next_messages(&mut self, cx: &mut Context<'_>, id: QueueId) {
        let Some(queue) = self.by_id.get_mut(&id) else {
            return;
        };
        let bytes = self.content_memory.disk_read_batch_bytes();
        // The memory is divided among the queues that currently hold messages in it. The argument
        // `true` selects the limit for a queue that may keep messages in memory.
        let queue_count = self.content_memory.eviction_list_len().max(1) as u64;
        let bytes_per_queue = bytes.max(self.content_memory.queue_memory_limit(true) / queue_count);
        let messages =
            usize::try_from(bytes_per_queue / READ_BYTES_PER_MESSAGE).unwrap_or(usize::MAX);
        let is_read_ahead = queue.index.needs_read_ahead() && !queue.consumers.has_no_consumers();
        let messages_max = if is_read_ahead {
            READ_AHEAD_MESSAGES_MAX
        } else {
            READ_MESSAGES_MAX
        };

        // Delayed messages are read only shortly before they are due.
        let limits = DiskReadLimits {
            messages: messages.clamp(READ_MESSAGES_MIN, messages_max),
            bytes,
            end_sequence: if matches!(id.store(), Some((_, StorePurpose::Delay))) {
                read_ahead_end_sequence(cx.now)
            } else {
                Sequence(u64::MAX)
            },
        };
        let wanted = queue.index.plan_disk_reads(limits);
        self.request_disk_read(cx, id, wanted);
    }

    /// Asks the I/O driver to read the `wanted` messages from disk.
    pub(crate) fn request_disk_read(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        wanted: Vec<FetchRequest>,
    ) {
        if !wanted.is_empty() {
            let spare = self.message_pool.take_pooled_messages(wanted.len());
            cx.effects.effect(Effect::Fetch {
                queue: id,
                wanted,
                spare,
            });
        }
    }

    /// Updates the queue's memory accounting, and evicts messages if the shard exceeds its limit.
    #[inline]
    pub(crate) fn update_message_memory_usage(&mut self, id: QueueId, slot: SlotIndex) {
        if let Some(queue) = self.by_id.get_by_slot_mut(slot, id) {
            let bytes = queue.memory.measure_bytes(&queue.index);
            self.content_memory
                .record_usage(id, &mut queue.memory, bytes);
        }
        if self.content_memory.is_over_limit() {
            self.evict_messages(id);
        }
    }

    /// Evicts the messages of all queues except `active_queue`, which is the queue being processed.
    /// Idle queues go first. If that is not enough, pages out the messages of `active_queue`.
    #[cold]
    fn evict_messages(&mut self, active_queue: QueueId) {
        self.content_memory
            .subtract_evicted_bytes(self.by_id.take_evicted_bytes());
        // Two passes are allowed, because the first skips the recently used queues.
        let mut attempts = 2 * self.content_memory.eviction_list_len();
        while self.content_memory.is_over_limit() && attempts > 0 {
            attempts -= 1;
            let Some(next) = self.content_memory.next_queue_to_evict() else {
                return;
            };
            let Some(queue) = self.by_id.get_mut(&next) else {
                self.content_memory.decrement_deleted_queue_count();
                continue;
            };

            if next == active_queue {
                self.content_memory.postpone_eviction(active_queue);
            } else if !self
                .content_memory
                .skip_if_recently_used(next, &mut queue.memory)
            {
                queue.index.evict_all_messages();
                if queue.memory.has_pageable_messages(&queue.index) {
                    let keeps_next_message = false;
                    self.content_memory
                        .page_out_messages(next, queue, keeps_next_message);
                }
                queue.index.pack_decoded_entries();
                let bytes = queue.memory.measure_bytes(&queue.index);
                self.content_memory
                    .record_eviction(next, &mut queue.memory, bytes);
            }
        }

        let is_worth_paging_out = |queue: &Queue| {
            queue.memory.has_pageable_messages(&queue.index)
                && queue.index.pageable_bytes() > PAGE_OUT_BYTES_MIN
        };
        if self.content_memory.is_over_limit()
            && self
                .by_id
                .get(&active_queue)
                .is_some_and(is_worth_paging_out)
        {
            self.page_out_messages(active_queue);
        }
    }

    /// Pages out the messages of a queue, except one that a consumer is about to take.
    fn page_out_messages(&mut self, id: QueueId) {
        if let Some(queue) = self.by_id.get_mut(&id) {
            self.content_memory
                .page_out_messages(id, queue, queue.has_consumer_or_mqtt_client());
            let bytes = queue.memory.measure_bytes(&queue.index);
            self.content_memory
                .record_usage(id, &mut queue.memory, bytes);
        }
    }

    /// Retries paging out messages for which there was no disk space, so that a memory alarm ends
    /// once the disk has room again.
    pub(crate) fn retry_paging_out(&mut self, now: u64) {
        for id in self.content_memory.take_queues_to_retry_paging(now) {
            self.page_out_messages(id);
        }
    }
}

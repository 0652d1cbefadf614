//! Delivery from a queue with message groups, which delivers the first eligible entry instead of
//! the head. `MessageGroups` tracks which entries are skipped and why.
//!
//! A *message group* consists of the messages with the same value in the queue's group header. A
//! group is assigned to one consumer at a time, its *holder*, so its entries are skipped while that
//! consumer has no capacity. An entry's group is known only after its message has been examined,
//! which may need a disk read.

use std::ops::ControlFlow;

use menzil_model::fact::Range;
use menzil_model::{QueueId, Sequence};

use crate::api::Context;
use crate::delivery::{ConsumerId, ConsumerRef};
use crate::memory::SlotIndex;
use crate::queue::{DiskReadLimits, GroupDispatchStep, MessageGroupKey, MessageLoadState};
use crate::shard::dead_letter::DeadLetterState;
use crate::shard::queues::QueueRef;
use crate::shard::queues::fetch::READ_MESSAGES_MAX;
use crate::shard::{Clients, Queues, Shard};

/// The maximum number of one group's messages in a disk read.
const GROUP_READ_MESSAGES_MAX: usize = 64;

/// The maximum number of entries examined for one delivery before yielding to other work.
const SEARCH_STEPS_MAX: usize = 2048;

/// The result of a search for a deliverable entry.
pub(crate) enum MessageGroupSearchResult {
    /// No entry is deliverable.
    Nothing,
    /// A message must be read from disk first, or the search reached its limit and resumes later.
    Pending,
    /// A deliverable entry and its group.
    Entry {
        sequence: Sequence,
        group: MessageGroupKey,
        /// The consumer that the group is assigned to, if any.
        holder: Option<ConsumerId>,
    },
}

impl Shard {
    /// Delivers until no entry is eligible, no consumer has capacity, or a message is not in
    /// memory.
    pub(crate) fn dispatch_message_groups(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        slot: SlotIndex,
    ) {
        let queue_ref = QueueRef { id, slot };
        let next_step =
            |queues: &Queues, clients: &Clients| queues.next_group_dispatch_step(clients, id, slot);
        while let MessageGroupSearchResult::Entry {
            sequence,
            group,
            holder,
        } = self.queues.find_deliverable_entry(
            cx,
            &mut self.clients,
            &mut self.dead_letter_state,
            queue_ref,
            next_step,
        ) {
            if self.queues.has_entry_expired(cx.now, id, slot, sequence) {
                if self.expire_due_entries(cx, id) {
                    continue;
                }
                return;
            }
            if !self.prepare_entry_for_delivery(cx, queue_ref, sequence, group) {
                self.queues.reserve_credit_for_entry(
                    &mut self.clients,
                    queue_ref,
                    sequence,
                    holder,
                );
                return;
            }

            let recipient = self
                .queues
                .choose_consumer_for_entry(&self.clients, id, slot, holder);
            let Some(recipient) = recipient else {
                return;
            };
            let is_delivered = self
                .dispatcher()
                .deliver_message_of_group(cx, queue_ref, sequence, group, recipient);
            if !is_delivered {
                return;
            }
        }
    }

    /// Finds, for `basic.get`, the first entry whose message group is not assigned to a consumer.
    pub(crate) fn find_entry_of_unassigned_group(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        slot: SlotIndex,
    ) -> MessageGroupSearchResult {
        let queue_ref = QueueRef { id, slot };
        let next_step = |queues: &Queues, _: &Clients| {
            let groups = queues
                .by_id
                .get_by_ref(queue_ref)?
                .message_groups
                .as_deref()?;
            Some(groups.next_unassigned_group_step())
        };
        let found = self.queues.find_deliverable_entry(
            cx,
            &mut self.clients,
            &mut self.dead_letter_state,
            queue_ref,
            next_step,
        );
        if let MessageGroupSearchResult::Entry {
            sequence, group, ..
        } = found
            && !self.prepare_entry_for_delivery(cx, queue_ref, sequence, group)
        {
            return MessageGroupSearchResult::Pending;
        }
        found
    }

    /// Prepares the entry for delivery. Returns false if its message must be read from disk first.
    fn prepare_entry_for_delivery(
        &mut self,
        cx: &mut Context<'_>,
        queue_ref: QueueRef,
        sequence: Sequence,
        group: MessageGroupKey,
    ) -> bool {
        let QueueRef { id, slot } = queue_ref;
        let Some(queue) = self.queues.by_id.get_by_slot_mut(slot, id) else {
            return false;
        };
        let Some((item, _, load_state)) = queue.index.ready_entry_with_message(sequence) else {
            return false;
        };

        match load_state {
            MessageLoadState::InMemory => {}
            MessageLoadState::Loading => return false,
            MessageLoadState::OnDisk => {
                let groups = queue.message_groups.as_deref();
                let sequences = groups.map(|groups| {
                    groups.waiting_entries_from(sequence, group, GROUP_READ_MESSAGES_MAX)
                });
                self.queues
                    .fetch_messages_from_disk(cx, id, slot, &sequences.unwrap_or_default());
                return false;
            }
        }

        // The journal must first record that the entry may have been delivered, so that it is
        // flagged as redelivered after a crash.
        if queue.must_advance_watermark(&item) {
            self.advance_delivery_watermark(cx, id, sequence);
        }
        true
    }
}

impl Queues {
    /// Returns how many bytes of messages a queue that has consumers may keep in memory.
    fn consumed_queue_memory_limit(&self) -> u64 {
        let has_consumers = true;
        self.content_memory.queue_memory_limit(has_consumers)
    }

    fn has_entry_expired(
        &mut self,
        now: u64,
        id: QueueId,
        slot: SlotIndex,
        sequence: Sequence,
    ) -> bool {
        let queue = self.by_id.get_by_slot_mut(slot, id);
        let entry = queue.and_then(|queue| queue.index.ready_entry_with_message(sequence));
        entry.is_some_and(|(item, ..)| item.has_expired(now))
    }

    fn fetch_messages_from_disk(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        slot: SlotIndex,
        sequences: &[Sequence],
    ) {
        let limits = DiskReadLimits {
            messages: READ_MESSAGES_MAX,
            bytes: self.content_memory.disk_read_batch_bytes(),
            end_sequence: Sequence(u64::MAX),
        };
        let queue = self.by_id.get_by_slot_mut(slot, id);
        let requests = queue.map(|queue| queue.index.plan_disk_reads_for(sequences, limits));
        self.request_disk_read(cx, id, requests.unwrap_or_default());
    }

    /// Searches for a deliverable entry, taking the steps that `next_step` returns.
    fn find_deliverable_entry(
        &mut self,
        cx: &mut Context<'_>,
        clients: &mut Clients,
        dead_letter_state: &mut DeadLetterState,
        queue_ref: QueueRef,
        next_step: impl Fn(&Self, &Clients) -> Option<GroupDispatchStep>,
    ) -> MessageGroupSearchResult {
        for _ in 0..SEARCH_STEPS_MAX {
            let progress = match next_step(self, clients) {
                None => return MessageGroupSearchResult::Nothing,
                Some(GroupDispatchStep::Deliver {
                    sequence,
                    group,
                    holder,
                }) => {
                    return MessageGroupSearchResult::Entry {
                        sequence,
                        group,
                        holder,
                    };
                }
                Some(GroupDispatchStep::Scan(range)) => {
                    self.read_group_of_next_entry(cx, clients, queue_ref, range)
                }
                Some(GroupDispatchStep::Resume {
                    range,
                    group,
                    holder,
                }) => self.find_next_entry_of_group(cx, clients, queue_ref, range, group, holder),
            };
            if let ControlFlow::Break(result) = progress {
                return result;
            }
        }
        // Continue the search in the next call into the shard. The list of queues with unfinished
        // work is shared with dead-lettering.
        dead_letter_state.defer_queue_work(queue_ref.id);
        MessageGroupSearchResult::Pending
    }

    /// Returns the next step in finding a deliverable entry; `None` if no consumer has capacity.
    fn next_group_dispatch_step(
        &self,
        clients: &Clients,
        id: QueueId,
        slot: SlotIndex,
    ) -> Option<GroupDispatchStep> {
        let queue = self.by_id.get_by_slot(slot, id)?;
        if queue.consumers.is_paused() || !queue.allows_delivery() {
            return None;
        }
        let lookup = clients.consumer_lookup();
        // Stop if no consumer has capacity. The recipient is chosen later.
        lookup.find_available_consumer(queue)?;
        let is_eligible = |consumer| {
            let mut eligible = queue.consumers.eligible_consumers().iter();
            !queue.consumers.is_single_active_consumer()
                || eligible.any(|recipient| recipient.consumer == consumer)
        };
        let groups = queue.message_groups.as_deref()?;
        Some(groups.next_dispatch_step(|consumer| {
            let state = clients.consumers.get(&consumer);
            state.is_some_and(|state| lookup.can_accept_delivery(state)) && is_eligible(consumer)
        }))
    }

    /// Chooses the consumer for an entry: the one that its message group is assigned to, or else
    /// the next with capacity.
    fn choose_consumer_for_entry(
        &mut self,
        clients: &Clients,
        id: QueueId,
        slot: SlotIndex,
        holder: Option<ConsumerId>,
    ) -> Option<ConsumerRef> {
        if let Some(consumer) = holder {
            let slot = clients.consumers.slot_of(&consumer)?;
            return Some(ConsumerRef { consumer, slot });
        }
        let queue = self.by_id.get_by_slot_mut(slot, id)?;
        let lookup = clients.consumer_lookup();
        let available = lookup.find_available_consumer(queue)?;
        queue.consumers.advance_round_robin_past(available.position);
        Some(available.recipient)
    }

    /// Reserves connection credit and prefetch for the entry's consumer while the message is read
    /// from disk.
    fn reserve_credit_for_entry(
        &mut self,
        clients: &mut Clients,
        queue_ref: QueueRef,
        sequence: Sequence,
        holder: Option<ConsumerId>,
    ) {
        let QueueRef { id, slot } = queue_ref;
        let queue = self.by_id.get_by_slot_mut(slot, id);
        let Some((item, _, MessageLoadState::Loading)) =
            queue.and_then(|queue| queue.index.ready_entry_with_message(sequence))
        else {
            return;
        };

        // Without a holder, only look at the next consumer: choosing it would advance the
        // round-robin order.
        let recipient = match holder {
            Some(_) => self.choose_consumer_for_entry(clients, id, slot, holder),
            None => self
                .by_id
                .get_by_slot(slot, id)
                .and_then(|queue| clients.consumer_lookup().find_available_consumer(queue))
                .map(|available| available.recipient),
        };
        if let Some(recipient) = recipient {
            clients.reserve_credit_for_consumer(self, recipient, item.extent.total_bytes);
        }
    }

    /// Determines the message group of the first ready entry in the range.
    fn read_group_of_next_entry(
        &mut self,
        cx: &mut Context<'_>,
        clients: &mut Clients,
        queue_ref: QueueRef,
        range: Range,
    ) -> ControlFlow<MessageGroupSearchResult> {
        let memory_limit = self.consumed_queue_memory_limit();
        let Some(queue) = self.by_id.get_by_ref_mut(queue_ref) else {
            return ControlFlow::Break(MessageGroupSearchResult::Nothing);
        };
        // A search decodes index entries, which then use more memory until they are encoded again.
        queue.index.reencode_excess_entries();
        let entry = queue
            .index
            .first_ready_in_range(range)
            .and_then(|sequence| queue.index.ready_entry_with_message(sequence));
        let (Some((item, message, load_state)), Some(groups)) = (entry, &mut queue.message_groups)
        else {
            return ControlFlow::Break(MessageGroupSearchResult::Nothing);
        };

        if let Some(message) = message {
            let group = groups.group_key_of_message(message);
            let is_skipped = groups.record_entry_group(item.sequence, group);
            if is_skipped && queue.index.evictable_bytes() > memory_limit {
                queue.index.evict_message(item.sequence);
            }
            return ControlFlow::Continue(());
        }
        if let MessageLoadState::OnDisk = load_state {
            let sequences = queue
                .index
                .ready_entries_in_ranges(&[range], READ_MESSAGES_MAX);
            self.fetch_messages_from_disk(cx, queue_ref.id, queue_ref.slot, &sequences);
        }
        self.reserve_credit_for_entry(clients, queue_ref, item.sequence, None);
        ControlFlow::Break(MessageGroupSearchResult::Pending)
    }

    /// Searches a range of skipped entries for the next one that belongs to `group`.
    fn find_next_entry_of_group(
        &mut self,
        cx: &mut Context<'_>,
        clients: &mut Clients,
        queue_ref: QueueRef,
        range: Range,
        group: MessageGroupKey,
        holder: Option<ConsumerId>,
    ) -> ControlFlow<MessageGroupSearchResult> {
        let memory_limit = self.consumed_queue_memory_limit();
        let Some(queue) = self.by_id.get_by_ref_mut(queue_ref) else {
            return ControlFlow::Break(MessageGroupSearchResult::Nothing);
        };
        let Some(groups) = &mut queue.message_groups else {
            return ControlFlow::Break(MessageGroupSearchResult::Nothing);
        };
        queue.index.reencode_excess_entries();
        let entry = queue
            .index
            .first_ready_in_range(range)
            .and_then(|sequence| queue.index.ready_entry_with_message(sequence));
        let Some((item, message, load_state)) = entry else {
            // The range has no ready entry left.
            groups.record_waiting_range_scan(group, None);
            return ControlFlow::Continue(());
        };

        if let Some(message) = message {
            let entry_group = groups.group_key_of_message(message);
            groups.record_waiting_range_scan(group, Some((item.sequence, entry_group)));
            if entry_group != group && queue.index.evictable_bytes() > memory_limit {
                queue.index.evict_message(item.sequence);
            }
            return ControlFlow::Continue(());
        }
        if let MessageLoadState::OnDisk = load_state {
            let ranges = groups.waiting_ranges_of_group(group, GROUP_READ_MESSAGES_MAX);
            let sequences = queue
                .index
                .ready_entries_in_ranges(&ranges, GROUP_READ_MESSAGES_MAX);
            self.fetch_messages_from_disk(cx, queue_ref.id, queue_ref.slot, &sequences);
        }
        self.reserve_credit_for_entry(clients, queue_ref, item.sequence, holder);
        ControlFlow::Break(MessageGroupSearchResult::Pending)
    }
}

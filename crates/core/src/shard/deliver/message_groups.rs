//! Delivery from a queue with message groups, which delivers the first eligible entry instead of
//! the head. `MessageGroups` tracks which entries are skipped and why.

use menzil_model::fact::Range;
use menzil_model::{QueueId, Sequence};

use crate::api::Context;
use crate::delivery::{ConsumerId, ConsumerRef};
use crate::memory::SlotIndex;
use crate::queue::{DiskReadLimits, GroupDispatchStep, MessageGroupKey, MessageLoadState};
use crate::shard::dead_letter::DeadLetterState;
use crate::shard::queues::fetch::READ_MESSAGES_MAX;
use crate::shard::{Clients, Queues, Shard};

/// The maximum number of one group's messages in a disk read.
const GROUP_READ_MESSAGES_MAX: usize = 64;

/// The maximum number of entries examined for one delivery before yielding to other work.
const SCANNED_PER_DELIVERY: usize = 2048;

/// The result of a search for a deliverable entry.
pub(crate) enum MessageGroupSearchResult {
    /// No entry is deliverable.
    Nothing,
    /// A message must be read from disk first, or the search reached its limit and resumes later.
    Pending,
    /// A deliverable entry and its group.
    Entry(Sequence, MessageGroupKey),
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
        let at = (id, slot);
        let next =
            |queues: &Queues, clients: &Clients| queues.next_group_dispatch_step(clients, id, slot);
        while let (MessageGroupSearchResult::Entry(sequence, group), holder) = self
            .queues
            .find_deliverable_entry(cx, &mut self.clients, &mut self.dead_letter_state, at, next)
        {
            let continues = if self.queues.has_entry_expired(cx.now, id, slot, sequence) {
                self.expire_due_entries(cx, id)
            } else if self.prepare_entry_for_delivery(cx, at, sequence, group) {
                let recipient =
                    self.queues
                        .choose_consumer_for_entry(&self.clients, id, slot, holder);
                recipient.is_some_and(|recipient| {
                    self.dispatcher()
                        .deliver_message_of_group(cx, at, sequence, group, recipient)
                })
            } else {
                self.queues
                    .reserve_credit_for_entry(&mut self.clients, at, sequence, holder);
                false
            };
            if !continues {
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
        let next = |queues: &Queues, _: &Clients| {
            Some(
                queues
                    .by_id
                    .get_by_slot(slot, id)?
                    .groups
                    .as_deref()?
                    .next_unassigned_group_step(),
            )
        };
        match self
            .queues
            .find_deliverable_entry(
                cx,
                &mut self.clients,
                &mut self.dead_letter_state,
                (id, slot),
                next,
            )
            .0
        {
            MessageGroupSearchResult::Entry(sequence, group)
                if !self.prepare_entry_for_delivery(cx, (id, slot), sequence, group) =>
            {
                MessageGroupSearchResult::Pending
            }
            found @ (MessageGroupSearchResult::Entry(..)
            | MessageGroupSearchResult::Pending
            | MessageGroupSearchResult::Nothing) => found,
        }
    }

    /// Prepares the entry for delivery. Returns false if its message must be read from disk first.
    fn prepare_entry_for_delivery(
        &mut self,
        cx: &mut Context<'_>,
        (id, slot): (QueueId, SlotIndex),
        sequence: Sequence,
        group: MessageGroupKey,
    ) -> bool {
        let Some(queue) = self.queues.by_id.get_by_slot_mut(slot, id) else {
            return false;
        };
        let Some((item, _, body)) = queue.index.ready_entry_with_message(sequence) else {
            return false;
        };
        match body {
            MessageLoadState::InMemory => {}
            MessageLoadState::Loading => return false,
            MessageLoadState::OnDisk => {
                let groups = queue.groups.as_deref();
                let run = groups.map(|groups| {
                    groups.waiting_entries_from(sequence, group, GROUP_READ_MESSAGES_MAX)
                });
                self.queues
                    .fetch_messages_from_disk(cx, id, slot, &run.unwrap_or_default());
                return false;
            }
        }
        if item.durable && queue.mark.next_watermark_to_journal(sequence).is_some() {
            self.advance_delivery_watermark(cx, id, sequence);
        }
        true
    }
}

impl Queues {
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
        run: &[Sequence],
    ) {
        let max = DiskReadLimits {
            messages: READ_MESSAGES_MAX,
            bytes: self.content.disk_read_batch_bytes(),
            below: Sequence(u64::MAX),
        };
        let queue = self.by_id.get_by_slot_mut(slot, id);
        let wanted = queue.map(|queue| queue.index.plan_disk_reads_for(run, max));
        self.request_disk_read(cx, id, wanted.unwrap_or_default());
    }

    /// Searches for a deliverable entry. Returns it with the consumer that its message group is
    /// assigned to, if any.
    fn find_deliverable_entry(
        &mut self,
        cx: &mut Context<'_>,
        clients: &mut Clients,
        dead_letter_state: &mut DeadLetterState,
        at: (QueueId, SlotIndex),
        next: impl Fn(&Self, &Clients) -> Option<GroupDispatchStep>,
    ) -> (MessageGroupSearchResult, Option<ConsumerId>) {
        for _ in 0..SCANNED_PER_DELIVERY {
            let end = match next(self, clients) {
                None => Some(MessageGroupSearchResult::Nothing),
                Some(GroupDispatchStep::Deliver {
                    sequence,
                    group,
                    holder,
                }) => return (MessageGroupSearchResult::Entry(sequence, group), holder),
                Some(GroupDispatchStep::Scan(range)) => {
                    self.read_group_of_next_entry(cx, clients, at, range)
                }
                Some(GroupDispatchStep::Resume {
                    range,
                    group,
                    holder,
                }) => self.find_next_entry_of_group(cx, clients, at, range, group, holder),
            };
            if let Some(found) = end {
                return (found, None);
            }
        }
        dead_letter_state.defer_queue_work(at.0);
        (MessageGroupSearchResult::Pending, None)
    }

    /// Returns the next step in finding a deliverable entry; `None` if no consumer has capacity.
    fn next_group_dispatch_step(
        &self,
        clients: &Clients,
        id: QueueId,
        slot: SlotIndex,
    ) -> Option<GroupDispatchStep> {
        let queue = self.by_id.get_by_slot(slot, id)?;
        let lookup = clients.consumer_lookup();
        lookup.find_available_consumer(queue)?;
        let is_in_line = |consumer| {
            let mut line = queue.consumers.eligible_consumers().iter();
            !queue.consumers.is_single_active_consumer()
                || line.any(|recipient| recipient.consumer == consumer)
        };
        let groups = queue.groups.as_deref()?;
        Some(groups.next_dispatch_step(|consumer| {
            let state = clients.consumers.get(&consumer);
            state.is_some_and(|state| lookup.can_accept_delivery(state)) && is_in_line(consumer)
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
        let (at, recipient, _) = lookup.find_available_consumer(queue)?;
        queue.consumers.advance_round_robin_past(at);
        Some(recipient)
    }

    /// Reserves connection credit and prefetch for the entry's consumer while the message is read
    /// from disk.
    fn reserve_credit_for_entry(
        &mut self,
        clients: &mut Clients,
        (id, slot): (QueueId, SlotIndex),
        sequence: Sequence,
        holder: Option<ConsumerId>,
    ) {
        let queue = self.by_id.get_by_slot_mut(slot, id);
        let Some((item, _, MessageLoadState::Loading)) =
            queue.and_then(|queue| queue.index.ready_entry_with_message(sequence))
        else {
            return;
        };
        let recipient = match holder {
            Some(_) => self.choose_consumer_for_entry(clients, id, slot, holder),
            None => self.by_id.get_by_slot(slot, id).and_then(|queue| {
                Some(clients.consumer_lookup().find_available_consumer(queue)?.1)
            }),
        };
        if let Some(recipient) = recipient {
            clients.reserve_credit_for_consumer(self, recipient, item.extent.total_bytes);
        }
    }

    /// Determines the message group of the first ready entry in the range. Returns a result if the
    /// search for a deliverable entry must stop.
    fn read_group_of_next_entry(
        &mut self,
        cx: &mut Context<'_>,
        clients: &mut Clients,
        at: (QueueId, SlotIndex),
        range: Range,
    ) -> Option<MessageGroupSearchResult> {
        let reach = self.content.queue_memory_limit(true);
        let Some(queue) = self.by_id.get_by_slot_mut(at.1, at.0) else {
            return Some(MessageGroupSearchResult::Nothing);
        };
        queue.index.reencode_excess_entries();
        let entry = queue
            .index
            .first_ready_in_range(range)
            .and_then(|found| queue.index.ready_entry_with_message(found));
        let (Some((item, message, body)), Some(groups)) = (entry, &mut queue.groups) else {
            return Some(MessageGroupSearchResult::Nothing);
        };
        if let Some(message) = message {
            let group = groups.group_key_of_message(message);
            if groups.record_entry_group(item.sequence, group)
                && queue.index.evictable_bytes() > reach
            {
                queue.index.evict_message(item.sequence);
            }
            return None;
        }
        if let MessageLoadState::OnDisk = body {
            let run = queue
                .index
                .ready_entries_in_ranges(&[range], READ_MESSAGES_MAX);
            self.fetch_messages_from_disk(cx, at.0, at.1, &run);
        }
        self.reserve_credit_for_entry(clients, at, item.sequence, None);
        Some(MessageGroupSearchResult::Pending)
    }

    /// Searches a range of waiting entries for the next one that belongs to the message group
    /// `group`.
    fn find_next_entry_of_group(
        &mut self,
        cx: &mut Context<'_>,
        clients: &mut Clients,
        at: (QueueId, SlotIndex),
        range: Range,
        group: MessageGroupKey,
        holder: Option<ConsumerId>,
    ) -> Option<MessageGroupSearchResult> {
        let reach = self.content.queue_memory_limit(true);
        let Some(queue) = self.by_id.get_by_slot_mut(at.1, at.0) else {
            return Some(MessageGroupSearchResult::Nothing);
        };
        let Some(groups) = &mut queue.groups else {
            return Some(MessageGroupSearchResult::Nothing);
        };
        queue.index.reencode_excess_entries();
        let entry = queue
            .index
            .first_ready_in_range(range)
            .and_then(|found| queue.index.ready_entry_with_message(found));
        let Some((item, message, body)) = entry else {
            groups.record_waiting_range_scan(group, None);
            return None;
        };
        if let Some(message) = message {
            let own = groups.group_key_of_message(message);
            groups.record_waiting_range_scan(group, Some((item.sequence, own)));
            if own != group && queue.index.evictable_bytes() > reach {
                queue.index.evict_message(item.sequence);
            }
            return None;
        }
        if let MessageLoadState::OnDisk = body {
            let ranges = groups.waiting_ranges_of_group(group, GROUP_READ_MESSAGES_MAX);
            let run = queue
                .index
                .ready_entries_in_ranges(&ranges, GROUP_READ_MESSAGES_MAX);
            self.fetch_messages_from_disk(cx, at.0, at.1, &run);
        }
        self.reserve_credit_for_entry(clients, at, item.sequence, holder);
        Some(MessageGroupSearchResult::Pending)
    }
}

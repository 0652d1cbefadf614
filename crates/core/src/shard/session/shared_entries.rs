//! Tracks the messages that MQTT shared subscriptions (groups) have assigned to their members.
//!
//! An *entry* is a message's place in a queue, and its *sequence* is its position. An assigned
//! message has two entries: one in the member's session, and an unacknowledged one in the group's
//! queue. When the member settles the message, both are removed. When the member returns it, the
//! group's entry becomes ready again.

use menzil_model::fact::{AssignedEntry, GivenBack, Origin, RemovalReason};
use menzil_model::{QueueId, Sequence};

use crate::mqtt::SharedMessageAssignment;
use crate::queue::{RemovedEntryCounter, sequence_range_ignoring_flags};
use crate::shard::queues::{QueueRef, Queues};

impl Queues {
    /// Returns the number of entries that shared subscriptions have assigned to sessions.
    pub(crate) fn assigned_shared_entry_count(&self) -> u64 {
        self.by_id
            .values()
            .filter_map(|queue| queue.role.session())
            .flat_map(|session| session.shared_assignments.values())
            .filter(|assignment| self.by_id.contains_key(&assignment.group))
            .count() as u64
    }

    /// Applies the assignment of a shared subscription's entries to a session. They become
    /// unacknowledged in the shared subscription's queue.
    pub(super) fn apply_assignment_to_member(
        &mut self,
        id: QueueId,
        group: QueueId,
        entries: &[AssignedEntry],
    ) {
        let Some(session) = self.session_by_id(id) else {
            return;
        };
        for entry in entries {
            // `there` is the entry's sequence in the group's queue, and `here` is its sequence in
            // the session's queue.
            let assignment = SharedMessageAssignment {
                group,
                group_sequence: entry.there,
                durable: true,
            };
            session.shared_assignments.insert(entry.here, assignment);
        }
        let Some(queue) = self.by_id.get_mut(&group) else {
            return;
        };
        for entry in entries {
            if !queue.index.is_unacked(entry.there) {
                // The journal does not record that a retry delay ended, so after a restart the
                // entry may be waiting for a retry again.
                queue.index.end_retry_delay(entry.there);
                queue.index.take_for_delivery(entry.there);
            }
        }
    }

    /// Moves entries that were assigned to a session back to their shared subscriptions' queues.
    pub(super) fn apply_return_to_shared_queue(
        &mut self,
        origin: Origin,
        id: QueueId,
        entries: &[GivenBack],
    ) {
        for entry in entries {
            let Some(queue) = self.by_id.get_mut(&id) else {
                return;
            };
            let session = queue.role.session_mut();
            let Some(assignment) =
                session.and_then(|session| session.shared_assignments.remove(&entry.sequence))
            else {
                continue;
            };
            let mut removed = RemovedEntryCounter {
                count: 0,
                releases: &mut self.pending_releases,
            };
            queue.index.remove(entry.sequence, &mut removed);
            queue.subtract_from_enqueue_count(removed.count);
            let Some(group) = self.by_id.get_mut(&assignment.group) else {
                continue;
            };
            // The member may be offline. The next dispatch counts these entries again.
            group.set_offline_assignment_count(0);
            if !entry.was_sent {
                group.index.requeue_unsent(assignment.group_sequence);
            } else if group.requeue(assignment.group_sequence) {
                group.counters.requeued += 1;
                group
                    .watermarks
                    .mark_possibly_delivered(assignment.group_sequence, origin.index);
            }
        }
    }

    /// Removes an entry that a session has settled from its shared subscription's queue too.
    pub(crate) fn settle_shared_entry(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        why: RemovalReason,
    ) {
        let assignment = self.by_id.get_mut(&id).and_then(|queue| {
            queue
                .role
                .session_mut()?
                .shared_assignments
                .remove(&sequence)
        });
        if let Some(assignment) = assignment {
            self.settle_in_shared_queue(assignment, why);
        } else if let Some(group) = self.removed_deliveries.remove(&(id, sequence)) {
            self.settle_removed_delivery(group);
        }
    }

    /// Keeps a member's delivery counted toward `max-unacked` while the group's entry is removed.
    pub(super) fn count_removed_delivery(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        group: QueueId,
    ) {
        if let Some(queue) = self.by_id.get_mut(&group)
            && queue.try_count_removed_delivery()
        {
            self.removed_deliveries.insert((id, sequence), group);
        }
    }

    /// Stops counting such deliveries of a member that has disconnected or ended.
    pub(crate) fn forget_removed_deliveries(&mut self, id: QueueId) {
        let first = (id, Sequence(0));
        while let Some((&key, &group)) = self.removed_deliveries.range(first..).next()
            && key.0 == id
        {
            self.removed_deliveries.remove(&key);
            self.settle_removed_delivery(group);
        }
    }

    fn settle_removed_delivery(&mut self, group: QueueId) {
        if let Some(queue) = self.by_id.get_mut(&group) {
            queue.settle_removed_delivery();
            self.schedule_queue(group);
        }
    }

    /// Settles a member's message in its shared subscription's queue. This needs its own journal
    /// record only if the assignment was not journaled; otherwise the session's record implies it.
    pub(crate) fn settle_in_shared_queue(
        &mut self,
        assignment: SharedMessageAssignment,
        why: RemovalReason,
    ) {
        let Some(queue) = self.by_id.get_mut(&assignment.group) else {
            return;
        };
        let sequence = assignment.group_sequence;
        let Some(durable) =
            queue
                .index
                .settle(sequence, &mut self.pending_releases, &mut self.message_pool)
        else {
            return;
        };

        let counters = &mut queue.counters;
        let counter = match why {
            RemovalReason::Acknowledged => &mut counters.acknowledged,
            RemovalReason::Rejected => &mut counters.rejected,
            RemovalReason::Expired => &mut counters.expired,
            RemovalReason::Overflow => &mut counters.overflowed,
            RemovalReason::Purged => &mut counters.purged,
            RemovalReason::Damaged => &mut counters.damaged,
            RemovalReason::DeliveryLimit => &mut counters.limited,
        };
        *counter += 1;
        if queue.has_controls() {
            self.schedule_queue(assignment.group);
        }
        if durable && !assignment.durable {
            self.settle_batch.add_settled_range(
                assignment.group,
                sequence_range_ignoring_flags(sequence),
                why,
            );
        }
    }

    /// Returns the MQTT subscription identifier for an entry that a shared subscription assigned.
    pub(super) fn shared_subscription_id(
        &self,
        session_ref: QueueRef,
        sequence: Sequence,
    ) -> Option<u32> {
        let session = self
            .session(session_ref)
            .filter(|session| session.subscriptions.has_subscription_ids())?;
        let assignment = session.shared_assignments.get(&sequence)?;
        let filter = self
            .by_id
            .get(&assignment.group)?
            .role
            .shared_subscription_filter()?;
        let subscribed = session.subscriptions.get(filter)?;
        (subscribed.id != 0).then_some(subscribed.id)
    }
}

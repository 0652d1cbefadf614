//! Assigns sequences to a queue's new entries.
//!
//! An *entry* is a message's place in a queue, and its *sequence* determines the delivery order. A
//! sequence consists of an arrival counter and, in some queues, a priority, a time or flags. The
//! bits that encode a priority are its *class*. The module `order` describes the layouts.

use menzil_model::Sequence;

use super::{DeliveryOrder, Queue, first_sequence_at_time, mqtt_session_sequence, order};

/// 2^64 divided by the golden ratio, the factor of Fibonacci hashing.
const FIBONACCI_HASH_FACTOR: u64 = 0x9E37_79B9_7F4A_7C15;

/// The width of [`Queue::delay_counter_offset`]. It is less than the width of the counter, because
/// a sequence that is more than half the counter's range ahead is taken for an old one.
const DELAY_OFFSET_BITS: u32 = 20;

impl Queue {
    /// Sets whether new messages are ordered by priority, if this is a quorum queue.
    pub(crate) fn set_quorum_priorities(&mut self, is_enabled: bool) {
        let uses_priorities = is_enabled && matches!(self.order, DeliveryOrder::Quorum { .. });
        self.default_class = if uses_priorities {
            order::QUORUM_DEFAULT_PRIORITY_BITS
        } else {
            0
        };
    }

    /// Returns the sequence for a new message without a priority, if
    /// [`DeliveryOrder::uses_default_sequence`].
    #[inline]
    pub(crate) fn default_sequence(&self) -> Sequence {
        order::sequence_with_priority_bits(self.default_class, self.next_sequence)
    }

    /// Whether a newly inserted entry may have become the next to deliver, because of its priority.
    #[inline]
    pub(crate) fn may_be_new_head(&self, sequence: Sequence) -> bool {
        match self.order {
            DeliveryOrder::Priority(_) => true,
            DeliveryOrder::Quorum { .. } => self
                .index
                .head()
                .is_some_and(|head| head.sequence == sequence),
            DeliveryOrder::Fifo
            | DeliveryOrder::ArrivalTime
            | DeliveryOrder::DueTime
            | DeliveryOrder::Session => false,
        }
    }

    /// Returns the sequence for a new message with this [effective
    /// priority](DeliveryOrder::effective_priority). `pending` is the number of messages that were
    /// assigned a sequence but are not enqueued yet.
    pub(crate) fn sequence_for_new_message(
        &self,
        priority: u8,
        now: u64,
        pending: u64,
    ) -> Sequence {
        match self.order {
            DeliveryOrder::Quorum { .. } if self.default_class != 0 => {
                order::sequence_with_priority_bits(
                    order::quorum_priority_bits(priority),
                    self.next_sequence + pending,
                )
            }
            DeliveryOrder::Fifo | DeliveryOrder::Quorum { .. } => {
                Sequence(self.next_sequence + pending)
            }
            DeliveryOrder::Priority(max) => {
                order::priority_sequence(priority.min(max), self.next_sequence + pending)
            }
            DeliveryOrder::ArrivalTime => {
                Sequence(self.next_sequence.max(first_sequence_at_time(now).0) + pending)
            }
            DeliveryOrder::DueTime => self.sequence_for_due_time(now, self.next_sequence + pending),
            // For an MQTT session, `priority` carries the entry's delivery flags.
            DeliveryOrder::Session => mqtt_session_sequence(self.next_sequence + pending, priority),
        }
    }

    /// Returns how many counter values an exchange skips before its first delayed message. The
    /// number is a hash of the time, so that a recreated exchange is unlikely to give a message the
    /// sequence of an earlier one.
    pub(crate) fn delay_counter_offset(&self, now: u64) -> u64 {
        let is_first_message = self.next_sequence == 1;
        if is_first_message {
            now.wrapping_mul(FIBONACCI_HASH_FACTOR) >> (u64::BITS - DELAY_OFFSET_BITS)
        } else {
            0
        }
    }

    /// Returns an unused sequence number, which encodes `due_at`, for a delayed message. Collisions
    /// are possible only after the counter in its low bits has wrapped.
    fn sequence_for_due_time(&self, due_at: u64, counter: u64) -> Sequence {
        let may_be_taken = counter > order::TIME_COUNTER_MASK;
        let mut candidates = order::candidate_sequences_for_time(due_at, counter);
        let unused = candidates
            .find(|sequence| !may_be_taken || !self.index.has_ready_or_unacked(*sequence));
        unused.unwrap_or_else(|| first_sequence_at_time(due_at))
    }

    /// Returns the sequence of the next entry to deliver or, if none is ready, of the next to
    /// arrive.
    pub(crate) fn next_delivery_sequence(&self) -> Sequence {
        let head = self.index.head().map(|head| head.sequence);
        // Assume that the next message has no priority, and that no other message is pending.
        let priority = self.order.effective_priority(0, || false);
        head.unwrap_or_else(|| self.sequence_for_new_message(priority, 0, 0))
    }

    /// Advances `next_sequence` past a sequence that was assigned to an entry.
    pub(crate) fn advance_sequence_past(&mut self, sequence: Sequence) {
        self.next_sequence = self
            .order
            .next_arrival_counter(sequence, self.next_sequence);
        self.order.record_sequence(sequence);
    }
}

//! The unacknowledged deliveries of one channel, by delivery tag.
//!
//! Tags ascend, so the list is sorted. A delivery settled out of order leaves a gap, and gaps are
//! removed when they outnumber the deliveries. Invariant: the first slot, if any, is occupied.
//!
//! A *run* is a series of deliveries from one queue to one consumer whose sequences (positions in
//! the queue) are consecutive.

use std::collections::VecDeque;

use menzil_model::{DeliveryTag, QueueId, Sequence};

use super::ConsumerRef;
use crate::memory::SlotIndex;

/// An unacknowledged delivery on a channel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Delivery {
    pub(crate) tag: DeliveryTag,
    pub(crate) queue: QueueId,
    pub(crate) queue_slot: SlotIndex,
    pub(crate) sequence: Sequence,
    /// The recipient; `None` for `basic.get`.
    pub(crate) consumer: Option<ConsumerRef>,
}

impl Delivery {
    /// Replaces the delivery with a placeholder whose settlement has no effect. Returns the
    /// original.
    pub(crate) fn take_leaving_placeholder(&mut self) -> Self {
        let placeholder = Self {
            tag: self.tag,
            queue: NO_QUEUE,
            queue_slot: SlotIndex::default(),
            sequence: Sequence(0),
            consumer: None,
        };
        std::mem::replace(self, placeholder)
    }

    /// Whether this delivery is a placeholder that only keeps its tag valid. Settling it has no
    /// effect.
    pub(crate) fn is_placeholder(&self) -> bool {
        self.queue == NO_QUEUE
    }

    #[inline]
    pub(crate) fn has_same_queue_and_consumer(&self, other: &Self) -> bool {
        self.queue == other.queue && self.consumer == other.consumer
    }
}

/// A channel's unacknowledged deliveries, sorted by tag.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnackedDeliveries {
    /// The deliveries in tag order. `None` is a gap, which keeps its tag for binary searches.
    slots: VecDeque<(DeliveryTag, Option<Delivery>)>,
    unacked_count: usize,
}

/// The queue ID of placeholder deliveries, which only keep a delivery tag valid. No real queue has
/// it.
const NO_QUEUE: QueueId = QueueId(0);

/// By how many the gaps may outnumber the deliveries before they are removed.
const EXCESS_GAPS_MAX: usize = 64;

/// The capacity that the list may keep after many deliveries are settled at once: enough for the
/// largest prefetch count.
const RETAINED_CAPACITY_MAX: usize = 1 << 16;

impl UnackedDeliveries {
    pub(crate) fn len(&self) -> usize {
        self.unacked_count
    }

    /// Adds a delivery. New tags ascend; a delivery restored by a rollback is inserted in order.
    #[inline]
    pub(crate) fn insert(&mut self, delivery: Delivery) {
        self.unacked_count += 1;
        match self.slots.back() {
            Some((last, _)) if *last >= delivery.tag => self.insert_out_of_order(delivery),
            _ => self.slots.push_back((delivery.tag, Some(delivery))),
        }
    }

    /// Adds `count` new deliveries whose tags and sequences count up from those of `first`.
    pub(crate) fn insert_run(&mut self, first: Delivery, count: usize) {
        self.unacked_count += count;
        self.slots.extend((0..count).map(|index| {
            let tag = DeliveryTag(first.tag.0 + index as u64);
            let sequence = Sequence(first.sequence.0 + index as u64);
            let delivery = Delivery {
                tag,
                sequence,
                ..first
            };
            (tag, Some(delivery))
        }));
    }

    /// Removes the oldest deliveries as long as they continue the run of `previous` and their tags
    /// match `tags` in order. Returns the number of removed deliveries.
    #[inline]
    pub(crate) fn take_run_after(&mut self, previous: &Delivery, tags: &[DeliveryTag]) -> usize {
        // Only the first contiguous part of the ring buffer is examined, so the run may end early.
        let (front, _) = self.slots.as_slices();
        let mut sequence = previous.sequence.0;
        let mut count = 0;
        for ((_, slot), tag) in front.iter().zip(tags) {
            sequence += 1;
            let Some(delivery) = slot else { break };
            let continues_run = delivery.sequence.0 == sequence
                && delivery.tag == *tag
                && delivery.has_same_queue_and_consumer(previous);
            if !continues_run {
                break;
            }
            count += 1;
        }

        if count > 0 {
            self.slots.drain(..count);
            self.unacked_count -= count;
            self.remove_gaps();
        }
        count
    }

    #[cold]
    fn insert_out_of_order(&mut self, delivery: Delivery) {
        let index = self.slots.partition_point(|(tag, _)| *tag < delivery.tag);
        match self.slots.get_mut(index) {
            Some((tag, slot)) if *tag == delivery.tag => *slot = Some(delivery),
            _ => self.slots.insert(index, (delivery.tag, Some(delivery))),
        }
    }

    #[inline]
    pub(crate) fn take(&mut self, tag: DeliveryTag) -> Option<Delivery> {
        if self.slots.front().is_some_and(|(first, _)| *first == tag) {
            let (_, delivery) = self.slots.pop_front()?;
            self.unacked_count -= 1;
            let is_front_occupied = matches!(self.slots.front(), Some((_, Some(_))));
            if !is_front_occupied || self.has_too_many_gaps() {
                self.remove_gaps();
            }
            return delivery;
        }
        self.take_out_of_order(tag)
    }

    fn take_out_of_order(&mut self, tag: DeliveryTag) -> Option<Delivery> {
        let index = self.slots.partition_point(|(slot_tag, _)| *slot_tag < tag);
        let (_, slot) = self
            .slots
            .get_mut(index)
            .filter(|(slot_tag, _)| *slot_tag == tag)?;
        let delivery = slot.take()?;
        self.unacked_count -= 1;
        self.remove_gaps();
        Some(delivery)
    }

    /// Removes and returns all deliveries up to and including `tag`, in order.
    pub(crate) fn take_up_to_tag(&mut self, tag: DeliveryTag) -> Vec<Delivery> {
        let end = self.slots.partition_point(|(slot_tag, _)| *slot_tag <= tag);
        let taken: Vec<_> = self
            .slots
            .drain(..end)
            .filter_map(|(_, delivery)| delivery)
            .collect();
        self.unacked_count -= taken.len();
        self.remove_gaps();
        let is_mostly_unused =
            self.slots.capacity() > RETAINED_CAPACITY_MAX.max(16 * self.slots.len());
        if is_mostly_unused {
            self.slots.shrink_to(2 * self.slots.len());
        }
        taken
    }

    /// Replaces the matching deliveries with placeholders, and returns the originals in order.
    pub(crate) fn take_leaving_placeholders(
        &mut self,
        is_wanted: impl Fn(&Delivery) -> bool,
    ) -> Vec<Delivery> {
        self.slots
            .iter_mut()
            .filter_map(|(_, slot)| slot.as_mut())
            .filter(|delivery| is_wanted(delivery))
            .map(Delivery::take_leaving_placeholder)
            .collect()
    }

    pub(crate) fn take_all(&mut self) -> Vec<Delivery> {
        self.unacked_count = 0;
        std::mem::take(&mut self.slots)
            .into_iter()
            .filter_map(|(_, delivery)| delivery)
            .collect()
    }

    /// Whether the delivery with this tag is unacknowledged.
    pub(crate) fn contains(&self, tag: DeliveryTag) -> bool {
        self.get(tag).is_some()
    }

    pub(crate) fn get(&self, tag: DeliveryTag) -> Option<Delivery> {
        self.slots
            .binary_search_by_key(&tag, |(slot_tag, _)| *slot_tag)
            .ok()
            .and_then(|index| self.slots.get(index))
            .and_then(|(_, delivery)| *delivery)
    }

    /// Iterates over the deliveries in tag order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Delivery> {
        self.slots
            .iter()
            .filter_map(|(_, delivery)| delivery.as_ref())
    }

    #[inline]
    fn has_too_many_gaps(&self) -> bool {
        self.slots.len() > 2 * self.unacked_count + EXCESS_GAPS_MAX
    }

    /// Removes the gaps at the front of the list, and all gaps if there are too many.
    fn remove_gaps(&mut self) {
        while matches!(self.slots.front(), Some((_, None))) {
            self.slots.pop_front();
        }
        if self.has_too_many_gaps() {
            self.slots.retain(|(_, delivery)| delivery.is_some());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    fn delivery_with_tag(tag: u64) -> Delivery {
        Delivery {
            tag: DeliveryTag(tag),
            queue: QueueId(1),
            queue_slot: SlotIndex::default(),
            sequence: Sequence(tag),
            consumer: None,
        }
    }

    proptest! {
        #[test]
        fn behaves_as_a_sorted_map(steps in prop::collection::vec((0..4_u8, 1..40_u64), 0..300)) {
            let mut deliveries = UnackedDeliveries::default();
            let mut model = BTreeMap::new();
            let mut next = 1;
            for (step, tag) in steps {
                match step {
                    0 => {
                        deliveries.insert(delivery_with_tag(next));
                        model.insert(next, delivery_with_tag(next));
                        next += 1;
                    }
                    1 => prop_assert_eq!(deliveries.take(DeliveryTag(tag)), model.remove(&tag)),
                    2 => {
                        let rest = model.split_off(&(tag + 1));
                        let taken: Vec<_> = std::mem::replace(&mut model, rest)
                            .into_values()
                            .collect();
                        prop_assert_eq!(deliveries.take_up_to_tag(DeliveryTag(tag)), taken);
                    }
                    _ => {
                        if tag < next && !model.contains_key(&tag) {
                            deliveries.insert(delivery_with_tag(tag));
                            model.insert(tag, delivery_with_tag(tag));
                        }
                    }
                }
                prop_assert_eq!(deliveries.len(), model.len());
                prop_assert_eq!(deliveries.contains(DeliveryTag(tag)), model.contains_key(&tag));
                prop_assert!(deliveries.iter().eq(model.values()));
            }
        }
    }
}

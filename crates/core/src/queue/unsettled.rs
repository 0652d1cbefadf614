//! The unacknowledged entries of a queue.
//!
//! Entries are delivered in order and usually settled in order, so they are kept in a deque. An
//! entry settled out of order leaves a gap, and gaps are removed when they outnumber the entries.
//! An entry redelivered after later ones is kept in a map. Invariant: the first and last slots are
//! occupied.

use std::collections::{BTreeMap, VecDeque};

use menzil_model::Sequence;
use menzil_model::fact::Range;

use super::item::{LoadedItem, MessageSizes};

/// The number of gaps that settled entries may leave in the list before it is compacted, and the
/// capacity that an empty list may keep.
const SPARE_SLOTS: usize = 32;

/// The list is shrunk when its capacity is this many times what it needs.
const SHRINK_FACTOR: usize = 16;

/// Unacknowledged entries, by sequence.
#[derive(Debug, Default)]
pub(crate) struct UnackedEntries {
    /// The entries that were delivered in order. A settled entry leaves a gap, which keeps its
    /// sequence.
    slots: VecDeque<(Sequence, Option<LoadedItem>)>,
    /// The number of slots that hold an entry.
    occupied: usize,
    sizes: MessageSizes,
    /// The entries that were redelivered after later ones.
    out_of_order: BTreeMap<Sequence, LoadedItem>,
}

impl UnackedEntries {
    pub(crate) fn len(&self) -> u64 {
        (self.occupied + self.out_of_order.len()) as u64
    }

    pub(crate) fn sizes(&self) -> MessageSizes {
        self.sizes
    }

    #[inline]
    pub(crate) fn insert(&mut self, loaded: LoadedItem) {
        let sequence = loaded.sequence();
        self.sizes += loaded.item.sizes();
        match self.slots.back() {
            Some((last, _)) if *last >= sequence => self.insert_out_of_order(loaded),
            _ => {
                self.slots.push_back((sequence, Some(loaded)));
                self.occupied += 1;
            }
        }
    }

    /// Whether an entry with this sequence would be inserted at the end.
    #[inline]
    pub(crate) fn can_append(&self, sequence: Sequence) -> bool {
        self.slots.back().is_none_or(|(last, _)| *last < sequence)
    }

    /// Appends entries in ascending order. [`UnackedEntries::can_append`] must be true for the
    /// first of them. `sizes` is the sum for all of them.
    #[inline]
    pub(crate) fn append(
        &mut self,
        entries: impl ExactSizeIterator<Item = LoadedItem>,
        sizes: MessageSizes,
    ) {
        self.occupied += entries.len();
        self.sizes += sizes;
        self.slots
            .extend(entries.map(|loaded| (loaded.sequence(), Some(loaded))));
    }

    /// Removes entries from the front until `should_remove` returns false or there is a gap.
    #[inline]
    pub(crate) fn remove_oldest_while(
        &mut self,
        mut should_remove: impl FnMut(&mut LoadedItem) -> bool,
    ) {
        let mut count = 0;
        let mut sizes = MessageSizes::default();
        for loaded in self.slots.iter_mut().map_while(|(_, slot)| slot.as_mut()) {
            if !should_remove(loaded) {
                break;
            }
            count += 1;
            sizes += loaded.item.sizes();
        }
        self.slots.drain(..count);
        self.occupied -= count;
        self.sizes -= sizes;
        self.remove_empty_slots();
    }

    #[cold]
    fn insert_out_of_order(&mut self, loaded: LoadedItem) {
        self.out_of_order.insert(loaded.sequence(), loaded);
    }

    pub(crate) fn get(&self, sequence: Sequence) -> Option<&LoadedItem> {
        let position = self.position_of(sequence);
        self.slots
            .get(position)
            .filter(|(slot_sequence, _)| *slot_sequence == sequence)
            .and_then(|(_, loaded)| loaded.as_ref())
            .or_else(|| self.out_of_order.get(&sequence))
    }

    pub(crate) fn get_mut(&mut self, sequence: Sequence) -> Option<&mut LoadedItem> {
        let position = self.position_of(sequence);
        let slot = self.slots.get_mut(position);
        slot.filter(|(slot_sequence, _)| *slot_sequence == sequence)
            .and_then(|(_, loaded)| loaded.as_mut())
            .or_else(|| self.out_of_order.get_mut(&sequence))
    }

    /// Returns the position of the first slot at or after `sequence`. The two ends are tried first,
    /// because most lookups are for the oldest or the newest entry.
    fn position_of(&self, sequence: Sequence) -> usize {
        match (self.slots.front(), self.slots.back()) {
            (Some((first, _)), _) if *first == sequence => 0,
            (_, Some((last, _))) if *last == sequence => self.slots.len() - 1,
            _ => self
                .slots
                .partition_point(|(slot_sequence, _)| *slot_sequence < sequence),
        }
    }

    /// Calls a closure on an entry in place, then removes the entry.
    #[inline]
    pub(crate) fn inspect_and_remove<R>(
        &mut self,
        sequence: Sequence,
        visit: impl FnOnce(&mut LoadedItem) -> R,
    ) -> Option<R> {
        // The oldest entry is the usual case, and is visited without moving it out of its slot.
        if self.slots.len() > 1
            && let Some((first, Some(loaded))) = self.slots.front_mut()
            && *first == sequence
        {
            self.sizes -= loaded.item.sizes();
            let result = visit(loaded);
            self.slots.pop_front();
            self.occupied -= 1;
            let is_front_occupied = matches!(self.slots.front(), Some((_, Some(_))));
            if !is_front_occupied || self.has_too_many_gaps() {
                self.remove_empty_slots();
            }
            return Some(result);
        }
        self.remove(sequence).map(|mut loaded| visit(&mut loaded))
    }

    pub(crate) fn remove(&mut self, sequence: Sequence) -> Option<LoadedItem> {
        let position = self.position_of(sequence);
        let slot = self
            .slots
            .get_mut(position)
            .filter(|(slot_sequence, _)| *slot_sequence == sequence);
        if let Some(loaded) = slot.and_then(|(_, loaded)| loaded.take()) {
            self.occupied -= 1;
            self.sizes -= loaded.item.sizes();
            self.remove_empty_slots();
            return Some(loaded);
        }
        self.remove_out_of_order_entry(sequence)
    }

    fn remove_out_of_order_entry(&mut self, sequence: Sequence) -> Option<LoadedItem> {
        let loaded = self.out_of_order.remove(&sequence)?;
        self.sizes -= loaded.item.sizes();
        Some(loaded)
    }

    /// Removes the entries in the ascending ranges.
    pub(crate) fn remove_ranges(
        &mut self,
        ranges: &[Range],
        mut on_removed: impl FnMut(LoadedItem),
    ) {
        for range in ranges {
            let start = self
                .slots
                .partition_point(|(slot_sequence, _)| *slot_sequence < range.first);
            let end = self
                .slots
                .partition_point(|(slot_sequence, _)| *slot_sequence <= range.last);
            for (_, loaded) in self.slots.range_mut(start..end) {
                if let Some(loaded) = loaded.take() {
                    self.occupied -= 1;
                    self.sizes -= loaded.item.sizes();
                    on_removed(loaded);
                }
            }
            let out_of_order: Vec<Sequence> = self
                .out_of_order
                .range(range.first..=range.last)
                .map(|(sequence, _)| *sequence)
                .collect();
            for sequence in out_of_order {
                if let Some(loaded) = self.remove_out_of_order_entry(sequence) {
                    on_removed(loaded);
                }
            }
        }
        self.remove_empty_slots();
    }

    fn remove_empty_slots(&mut self) {
        while matches!(self.slots.front(), Some((_, None))) {
            self.slots.pop_front();
        }
        while matches!(self.slots.back(), Some((_, None))) {
            self.slots.pop_back();
        }
        if self.has_too_many_gaps() {
            self.slots.retain(|(_, loaded)| loaded.is_some());
        }
    }

    /// Whether the gaps outnumber the entries by more than [`SPARE_SLOTS`].
    #[inline]
    fn has_too_many_gaps(&self) -> bool {
        self.slots.len() > 2 * self.occupied + SPARE_SLOTS
    }

    /// Frees the buffer of an empty list. Call it only for an idle queue, because an active one
    /// needs the buffer again at once.
    pub(crate) fn release_buffer(&mut self) {
        if self.slots.is_empty() && self.slots.capacity() > SPARE_SLOTS {
            self.slots = VecDeque::new();
        }
    }

    /// Frees spare capacity if the list is now much shorter than it was.
    pub(crate) fn shrink(&mut self) {
        if self.slots.capacity() > SHRINK_FACTOR * (self.slots.len() + SPARE_SLOTS) {
            self.slots.shrink_to(2 * self.slots.len());
        }
    }

    /// Returns the first delivered entry, ignoring entries redelivered after later ones.
    pub(crate) fn first(&self) -> Option<&LoadedItem> {
        let (_, loaded) = self.slots.front()?;
        loaded.as_ref()
    }

    /// Returns the last delivered entry, ignoring entries redelivered after later ones.
    pub(crate) fn last(&self) -> Option<&LoadedItem> {
        let (_, loaded) = self.slots.back()?;
        loaded.as_ref()
    }

    /// Iterates over all entries, roughly from the most recently delivered to the oldest.
    pub(crate) fn iter_newest_first(&mut self) -> impl Iterator<Item = &mut LoadedItem> {
        self.slots
            .iter_mut()
            .filter_map(|(_, loaded)| loaded.as_mut())
            .chain(self.out_of_order.values_mut())
            .rev()
    }

    /// Returns the entries from sequence `first` onward as two ordered iterators: those delivered
    /// in order, and those redelivered after later ones.
    pub(crate) fn iter_from(
        &self,
        first: Sequence,
    ) -> (
        impl Iterator<Item = &LoadedItem>,
        impl Iterator<Item = &LoadedItem>,
    ) {
        let slots = self.slots.range(self.position_of(first)..);
        let out_of_order = self.out_of_order.range(first..).map(|(_, loaded)| loaded);
        (
            slots.filter_map(|(_, loaded)| loaded.as_ref()),
            out_of_order,
        )
    }

    /// Iterates over all entries, in no particular order.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &LoadedItem> {
        self.slots
            .iter()
            .filter_map(|(_, loaded)| loaded.as_ref())
            .chain(self.out_of_order.values())
    }
}

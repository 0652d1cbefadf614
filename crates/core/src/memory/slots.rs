//! A map whose items can also be found by a slot index, which is stable until the item is removed.
//!
//! A caller that remembers the slot index finds the item again without hashing. Slots are reused
//! after a removal, so each lookup also compares the key: a stale index finds nothing.
//!
//! The map can be copied incrementally while it changes. The copy visits every slot once, and then
//! revisits the slots that changed after they were copied. Each slot also counts its changes, so that a
//! periodic scan can skip the items that are as it last saw them.

use std::hash::Hash;

use menzil_model::Map;

/// The index of an item's slot. Valid only together with the item's key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SlotIndex(u32);

impl SlotIndex {
    /// Returns the index of the slot at this position.
    pub(crate) fn from_position(position: usize) -> Self {
        Self(u32::try_from(position).unwrap_or(u32::MAX))
    }

    #[inline]
    pub(crate) fn position(self) -> usize {
        self.0 as usize
    }
}

/// A map with lookup by key or by slot index.
#[derive(Debug)]
pub(crate) struct SlotMap<K, V> {
    indexes: Map<K, SlotIndex>,
    slots: Vec<Slot<K, V>>,
    free_slots: Vec<SlotIndex>,
    tracker: Option<Box<ChangeTracker>>,
}

#[derive(Debug)]
struct Slot<K, V> {
    item: Option<(K, Box<V>)>,
    revision: u64,
}

/// Tracks which items changed while the map is copied incrementally.
#[derive(Debug, Default)]
struct ChangeTracker {
    /// For each slot visited so far, whether its copy is up to date.
    is_copied: Vec<bool>,
    /// Slots that changed after they were copied.
    changed: Vec<SlotIndex>,
}

impl ChangeTracker {
    #[cold]
    fn record_change(&mut self, index: SlotIndex) {
        if let Some(is_copied) = self.is_copied.get_mut(index.position())
            && *is_copied
        {
            *is_copied = false;
            self.changed.push(index);
        }
    }
}

impl<K, V> Default for SlotMap<K, V> {
    fn default() -> Self {
        Self {
            indexes: Map::default(),
            slots: Vec::new(),
            free_slots: Vec::new(),
            tracker: None,
        }
    }
}

impl<K: Copy + Eq + Hash, V> SlotMap<K, V> {
    pub(crate) fn slot_of(&self, key: &K) -> Option<SlotIndex> {
        self.indexes.get(key).copied()
    }

    /// Returns the item in this slot if it has this key.
    #[inline]
    pub(crate) fn get_by_slot(&self, index: SlotIndex, key: K) -> Option<&V> {
        match &self.slots.get(index.position())?.item {
            Some((stored_key, item)) if *stored_key == key => Some(item),
            _ => None,
        }
    }

    /// Like [`SlotMap::get_by_slot`], but returns a mutable reference.
    #[inline]
    pub(crate) fn get_by_slot_mut(&mut self, index: SlotIndex, key: K) -> Option<&mut V> {
        // The caller may modify the item, so every mutable access counts as a change.
        match self.changed_item(index)? {
            Some((stored_key, item)) if *stored_key == key => Some(item),
            _ => None,
        }
    }

    /// Makes scans and an incremental copy visit the slot again.
    #[inline]
    pub(crate) fn record_change(&mut self, index: SlotIndex) {
        self.changed_item(index);
    }

    #[inline]
    fn changed_item(&mut self, index: SlotIndex) -> Option<&mut Option<(K, Box<V>)>> {
        if let Some(tracker) = &mut self.tracker {
            tracker.record_change(index);
        }
        let slot = self.slots.get_mut(index.position())?;
        slot.revision += 1;
        Some(&mut slot.item)
    }

    /// Returns a number that increases with each change in `count` slots starting at `from`; `None`
    /// past the last slot.
    pub(crate) fn revision_of_slots(&self, from: usize, count: usize) -> Option<u64> {
        let page = self.slots.get(from..)?.iter().take(count);
        (from < self.slots.len()).then(|| page.map(|slot| slot.revision).sum())
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        self.get_by_slot(*self.indexes.get(key)?, *key)
    }

    /// Returns the item with this key, and its slot index.
    pub(crate) fn get_with_slot(&self, key: &K) -> Option<(usize, &V)> {
        let index = self.slot_of(key)?;
        Some((index.position(), self.get_by_slot(index, *key)?))
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.get_by_slot_mut(*self.indexes.get(key)?, *key)
    }

    pub(crate) fn contains_key(&self, key: &K) -> bool {
        self.indexes.contains_key(key)
    }

    /// Inserts an item, replacing any item with the same key.
    pub(crate) fn insert(&mut self, key: K, item: V) -> SlotIndex {
        self.insert_boxed(key, Box::new(item))
    }

    /// Like [`SlotMap::insert`], for an item that is already allocated.
    pub(crate) fn insert_boxed(&mut self, key: K, item: Box<V>) -> SlotIndex {
        let index = self.slot_of(&key).unwrap_or_else(|| self.allocate_slot());
        if let Some(stored) = self.changed_item(index) {
            *stored = Some((key, item));
            self.indexes.insert(key, index);
        }
        index
    }

    fn allocate_slot(&mut self) -> SlotIndex {
        if let Some(index) = self.free_slots.pop() {
            return index;
        }
        self.slots.push(Slot {
            item: None,
            revision: 0,
        });
        SlotIndex::from_position(self.slots.len() - 1)
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let index = self.indexes.remove(key)?;
        let (_, item) = self.changed_item(index)?.take()?;
        self.free_slots.push(index);
        Some(*item)
    }

    /// Takes the item out of a slot, which stays reserved for its key. An incremental copy does not
    /// see this as a change. [`SlotMap::restore_item`] must be called before the key is removed.
    pub(crate) fn take_item(&mut self, index: SlotIndex) -> Option<Box<V>> {
        let (_, item) = self.slots.get_mut(index.position())?.item.take()?;
        Some(item)
    }

    /// Reverses [`SlotMap::take_item`].
    pub(crate) fn restore_item(&mut self, index: SlotIndex, key: K, item: Box<V>) {
        if let Some(slot) = self.slots.get_mut(index.position()) {
            slot.item = Some((key, item));
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.indexes.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.slots
            .iter()
            .filter_map(|slot| slot.item.as_ref())
            .map(|(key, item)| (key, item.as_ref()))
    }

    /// Iterates over the items in `count` slots starting at `from`; `None` past the last slot.
    pub(crate) fn values_in_slots(
        &self,
        from: usize,
        count: usize,
    ) -> Option<impl Iterator<Item = &V>> {
        Some(self.entries_in_slots(from, count)?.map(|(_, item)| item))
    }

    /// Like [`SlotMap::values_in_slots`], with the keys.
    pub(crate) fn entries_in_slots(
        &self,
        from: usize,
        count: usize,
    ) -> Option<impl Iterator<Item = (K, &V)>> {
        let page = self.slots.get(from..)?.iter().take(count);
        let occupied = page
            .filter_map(|slot| slot.item.as_ref())
            .map(|(key, item)| (*key, item.as_ref()));
        (from < self.slots.len()).then_some(occupied)
    }

    /// Starts tracking changes for an incremental copy. No item counts as copied yet.
    pub(crate) fn track_changes(&mut self) {
        self.tracker = Some(Box::default());
    }

    pub(crate) fn stop_tracking_changes(&mut self) {
        self.tracker = None;
    }

    pub(crate) fn is_tracking_changes(&self) -> bool {
        self.tracker.is_some()
    }

    /// Returns the next slot to copy, with its item if any, and marks the slot as copied.
    pub(crate) fn next_slot_to_copy(&mut self) -> Option<(usize, Option<&V>)> {
        let tracker = self.tracker.as_mut()?;
        let position = if tracker.is_copied.len() < self.slots.len() {
            tracker.is_copied.push(true);
            tracker.is_copied.len() - 1
        } else {
            let position = tracker.changed.pop()?.position();
            *tracker.is_copied.get_mut(position)? = true;
            position
        };
        let item = self.slots.get(position)?.item.as_ref();
        Some((position, item.map(|(_, item)| item.as_ref())))
    }

    /// Returns the number of slots that the incremental copy has yet to visit.
    pub(crate) fn slots_left_to_copy(&self) -> usize {
        self.tracker.as_ref().map_or(0, |tracker| {
            self.slots.len() - tracker.is_copied.len() + tracker.changed.len()
        })
    }

    /// Returns the number of slots, occupied or free.
    pub(crate) fn slot_count(&self) -> usize {
        self.slots.len()
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, item)| item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn stale_index_does_not_match_a_reused_slot() {
        let mut slots = SlotMap::default();
        let index = slots.insert(7_u64, 'a');
        assert_eq!(slots.get_by_slot(index, 7), Some(&'a'));
        assert_eq!(slots.remove(&7), Some('a'));
        assert_eq!(slots.insert(8, 'b'), index);
        assert_eq!(
            (slots.get_by_slot(index, 7), slots.get_by_slot(index, 8)),
            (None, Some(&'b'))
        );
    }

    #[test]
    fn each_change_raises_the_revision_of_its_own_slots() {
        let mut slots = SlotMap::default();
        slots.insert(1_u64, 'a');
        let other = slots.revision_of_slots(0, 1);
        let changes: [fn(&mut SlotMap<u64, char>); 4] = [
            |slots| _ = slots.insert(2, 'b'),
            |slots| _ = slots.get_mut(&2),
            |slots| _ = slots.remove(&2),
            |slots| _ = slots.insert(3, 'c'),
        ];
        for change in changes {
            let before = slots.revision_of_slots(1, 9);
            change(&mut slots);
            assert!(slots.revision_of_slots(1, 9) > before);
            assert_eq!(slots.revision_of_slots(0, 1), other);
        }
    }

    proptest! {
        #[test]
        fn incremental_copy_matches_the_map(
            steps in prop::collection::vec((0..4_u8, 0..12_u64, any::<u16>()), 0..99),
        ) {
            let mut slots = SlotMap::default();
            let mut copy = Vec::new();
            let copy_next = |slots: &mut SlotMap<u64, u16>, copy: &mut Vec<Option<u16>>| {
                let left = slots.slots_left_to_copy();
                let Some((position, item)) = slots.next_slot_to_copy() else {
                    return false;
                };
                copy.resize(copy.len().max(position + 1), None);
                copy[position] = item.copied();
                assert_eq!(slots.slots_left_to_copy(), left - 1);
                true
            };
            slots.track_changes();
            for (step, key, value) in steps {
                match step {
                    0 => {
                        slots.remove(&key);
                    }
                    1 => {
                        slots.insert(key, value);
                    }
                    2 => {
                        if let Some(item) = slots.get_mut(&key) {
                            *item = value;
                        }
                    }
                    _ => {
                        copy_next(&mut slots, &mut copy);
                    }
                }
            }
            while copy_next(&mut slots, &mut copy) {}
            prop_assert!(slots.values().eq(copy.iter().flatten()));
            prop_assert_eq!(slots.slot_count(), copy.len());
        }

        #[test]
        fn behaves_as_a_map(steps in prop::collection::vec((0..3_u8, 0..12_u64, any::<u16>()), 0..99)) {
            let mut slots = SlotMap::default();
            let mut map = std::collections::BTreeMap::new();
            for (step, key, value) in steps {
                if step == 0 {
                    prop_assert_eq!(slots.remove(&key), map.remove(&key));
                } else {
                    let index = slots.insert(key, value);
                    prop_assert_eq!(slots.get_by_slot_mut(index, key), Some(&mut value.clone()));
                    map.insert(key, value);
                }
                prop_assert_eq!(slots.len(), map.len());
                prop_assert_eq!(slots.keys().count(), map.len());
                for (key, value) in slots.iter() {
                    prop_assert_eq!(map.get(key), Some(value));
                    prop_assert_eq!(slots.get(key), Some(value));
                    prop_assert_eq!(slots.slot_of(key).and_then(|index| slots.get_by_slot(index, *key)), Some(value));
                }
            }
        }
    }
}

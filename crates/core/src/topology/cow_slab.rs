//! A [`Slab`](super::slab::Slab) with cheap snapshots. Items are stored in copy-on-write blocks.

use std::sync::Arc;

use super::slab::Slab;

/// A copy-on-write slab.
#[derive(Clone, Debug)]
pub(crate) struct CowSlab<T> {
    blocks: Vec<CowBlock<T>>,
    /// Tracks which slots are in use.
    slots: Slab<()>,
}

type CowBlock<T> = Arc<Vec<Option<T>>>;

/// Items per block. The first write to a block after a snapshot copies this many.
const BLOCK_ITEMS: usize = if cfg!(test) { 2 } else { 32 };

/// The size of the temporary allocation in [`CowSlab::merge_free_memory_near`]. Freeing at least 64
/// KiB makes glibc merge small free chunks, and from 128 KiB it uses `mmap` instead.
const MERGE_TRIGGER_BYTES: usize = 80 << 10;

impl<T> Default for CowSlab<T> {
    fn default() -> Self {
        Self {
            blocks: Vec::new(),
            slots: Slab::default(),
        }
    }
}

impl<T: Clone> CowSlab<T> {
    /// Inserts an item and returns its slot.
    pub(crate) fn insert(&mut self, item: T) -> usize {
        let slot = self.slots.insert(());
        let block_number = slot / BLOCK_ITEMS;
        if block_number == self.blocks.len() {
            self.blocks.push(Arc::new(Vec::with_capacity(BLOCK_ITEMS)));
        }
        if let Some(block) = self.blocks.get_mut(block_number) {
            let block = Arc::make_mut(block);
            match block.get_mut(slot % BLOCK_ITEMS) {
                Some(gap) => *gap = Some(item),
                None => block.push(Some(item)),
            }
        }
        slot
    }

    pub(crate) fn remove(&mut self, slot: usize) -> Option<T> {
        self.slots.remove(slot)?;
        let block = self.blocks.get_mut(slot / BLOCK_ITEMS)?;
        Arc::make_mut(block).get_mut(slot % BLOCK_ITEMS)?.take()
    }

    /// Has the allocator merge the memory that was freed with the items around this slot.
    ///
    /// glibc sets freed small chunks aside, and later merges all of an arena's chunks at once under
    /// its lock. After 100,000 bindings that stalls the threads of the arena for over 10 ms. A
    /// block is normally in the same arena as its items' data, so growing and shrinking it after
    /// each batch of removals spreads that work.
    pub(crate) fn merge_free_memory_near(&mut self, slot: usize) {
        let block = self.blocks.get_mut(slot / BLOCK_ITEMS);
        if let Some(block) = block.and_then(Arc::get_mut) {
            block.reserve_exact(MERGE_TRIGGER_BYTES / size_of::<Option<T>>());
            // `black_box` keeps the compiler from removing the unused allocation.
            std::hint::black_box(&mut *block).shrink_to(BLOCK_ITEMS);
        }
    }

    pub(crate) fn get(&self, slot: usize) -> Option<&T> {
        let block = self.blocks.get(slot / BLOCK_ITEMS)?;
        block.get(slot % BLOCK_ITEMS)?.as_ref()
    }

    pub(crate) fn get_mut(&mut self, slot: usize) -> Option<&mut T> {
        let block = self.blocks.get_mut(slot / BLOCK_ITEMS)?;
        Arc::make_mut(block).get_mut(slot % BLOCK_ITEMS)?.as_mut()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (usize, &T)> {
        self.blocks
            .iter()
            .flat_map(|block| block.iter())
            .enumerate()
            .filter_map(|(slot, item)| Some((slot, item.as_ref()?)))
    }

    /// Returns an exclusive upper bound on the slots in use.
    pub(crate) fn slot_upper_bound(&self) -> usize {
        self.slots.slot_upper_bound()
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns a snapshot that shares the blocks and does not see later changes.
    pub(crate) fn snapshot(&self) -> SlabSnapshot<T> {
        SlabSnapshot(self.blocks.clone())
    }
}

/// A read-only view of a [`CowSlab`]'s items at one moment.
#[derive(Clone, Debug)]
pub(crate) struct SlabSnapshot<T>(Vec<CowBlock<T>>);

impl<T> SlabSnapshot<T> {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter().flat_map(|block| block.iter().flatten())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_slab_and_snapshots_do_not_change(
            steps in prop::collection::vec((0..4_u8, 0..12_usize, any::<u16>()), 0..99),
        ) {
            let mut shared = CowSlab::default();
            let mut slab = Slab::default();
            let mut copies: Vec<(SlabSnapshot<u16>, Vec<u16>)> = Vec::new();
            for (step, slot, item) in steps {
                match step {
                    0 => prop_assert_eq!(shared.remove(slot), slab.remove(slot)),
                    1 => prop_assert_eq!(shared.insert(item), slab.insert(item)),
                    2 => {
                        let replaced = slab.get_mut(slot).map(|old| *old = item);
                        let same = shared.get_mut(slot).map(|old| *old = item);
                        prop_assert_eq!(same, replaced);
                    }
                    _ => {
                        let items = slab.iter().map(|(_, item)| *item).collect();
                        copies.push((shared.snapshot(), items));
                    }
                }
                let items: BTreeMap<usize, u16> = shared.iter().map(|(n, item)| (n, *item)).collect();
                prop_assert!(slab.iter().eq(items.iter().map(|(n, item)| (*n, item))));
                prop_assert!(items.iter().all(|(n, item)| shared.get(*n) == Some(item)));
                prop_assert_eq!(shared.len(), slab.len());
            }
            for (copy, items) in &copies {
                prop_assert!(copy.iter().eq(items));
            }
        }
    }
}

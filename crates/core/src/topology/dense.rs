//! A contiguous list with constant-time removal by position.
//!
//! The owner of an item stores the position that `push` returned. Removal moves the last item into
//! the gap, and that item's owner must update its position. Insertion order therefore holds only
//! until the first removal, but the order is always deterministic.

use smallvec::SmallVec;

/// A list of small `Copy` items, with inline storage for one.
#[derive(Clone, Debug)]
pub(crate) struct DenseList<T: Copy>(SmallVec<[T; 1]>);

impl<T: Copy> Default for DenseList<T> {
    fn default() -> Self {
        Self(SmallVec::new())
    }
}

impl<T: Copy> DenseList<T> {
    /// Appends an item and returns its position.
    pub(crate) fn push(&mut self, item: T) -> usize {
        self.0.push(item);
        self.0.len() - 1
    }

    /// Removes the item at a position. Returns the item that moved there, if any.
    pub(crate) fn remove(&mut self, position: usize) -> Option<T> {
        if position < self.0.len() {
            self.0.swap_remove(position);
        }
        self.0.get(position).copied()
    }

    pub(crate) fn get(&self, position: usize) -> Option<T> {
        self.0.get(position).copied()
    }

    pub(crate) fn last(&self) -> Option<T> {
        self.0.last().copied()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = T> + '_ {
        self.0.iter().copied()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the number of items that fit into the list's allocation. Removals do not reduce it.
    pub(crate) fn capacity(&self) -> usize {
        self.0.capacity()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_item_takes_the_place_of_a_removed_one() {
        let mut list = DenseList::default();
        for item in [10, 11, 12] {
            list.push(item);
        }
        assert_eq!(list.remove(0), Some(12));
        assert_eq!(list.remove(1), None);
        assert_eq!(list.iter().collect::<Vec<_>>(), [12]);
        assert_eq!(list.remove(7), None);
        assert_eq!(list.len(), 1);
    }
}

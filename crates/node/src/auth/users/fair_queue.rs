//! A hierarchical round-robin queue. Invariant: all items have key paths of the same length.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;

/// A tree of keys in which the children of every node are served round robin. An item is a path
/// from the root to a leaf, and all paths have the same length.
pub(super) struct FairQueue<K> {
    order: VecDeque<K>,
    children: HashMap<K, Self>,
}

impl<K> Default for FairQueue<K> {
    fn default() -> Self {
        Self {
            order: VecDeque::new(),
            children: HashMap::new(),
        }
    }
}

impl<K: Clone + Eq + Hash> FairQueue<K> {
    pub(super) fn push(&mut self, path: &[K]) {
        let Some((key, rest)) = path.split_first() else {
            return;
        };
        let child = self.children.entry(key.clone()).or_insert_with(|| {
            self.order.push_back(key.clone());
            Self::default()
        });
        child.push(rest);
    }

    /// Removes the item whose turn it is, and returns its leaf.
    pub(super) fn pop(&mut self) -> Option<K> {
        let key = self.order.pop_front()?;
        let child = self.children.get_mut(&key)?;
        let leaf = child.pop();
        if child.order.is_empty() {
            self.children.remove(&key);
        } else {
            self.order.push_back(key.clone());
        }
        // A child without items of its own is itself the leaf.
        Some(leaf.unwrap_or(key))
    }

    /// Keeps the items whose leaf passes the test.
    pub(super) fn retain(&mut self, keeps: &impl Fn(&K) -> bool) {
        self.children.retain(|key, child| {
            if child.order.is_empty() {
                return keeps(key);
            }
            child.retain(keeps);
            !child.order.is_empty()
        });
        self.order.retain(|key| self.children.contains_key(key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled() -> FairQueue<char> {
        let mut turns = FairQueue::default();
        for path in ["Ax0", "Ax1", "Ax2", "Ay3", "Bx4", "Bz5"] {
            turns.push(&path.chars().collect::<Vec<_>>());
        }
        turns
    }

    fn drained(mut turns: FairQueue<char>) -> String {
        std::iter::from_fn(|| turns.pop()).collect()
    }

    #[test]
    fn every_level_takes_turns() {
        assert_eq!(drained(filled()), "043512");
    }

    #[test]
    fn removed_items_leave_no_empty_branch() {
        let mut turns = filled();
        turns.retain(&|leaf| "123".contains(*leaf));
        assert_eq!(drained(turns), "132");
    }
}

//! An index of integer sets that finds all subsets of a given set. A headers exchange uses it to
//! find the bindings whose conditions a message meets.
//!
//! Each set is a path of ascending numbers in a trie. A search follows only numbers in the given
//! set, so it skips all other branches, however many sets they hold.

use menzil_model::Map;

use super::dense::DenseList;
use super::slab::Slab;

/// Maps sets of numbers to lists of values.
#[derive(Clone, Debug)]
pub(crate) struct SubsetIndex<T: Copy> {
    nodes: Slab<Node<T>>,
    root: usize,
}

#[derive(Clone, Debug)]
struct Node<T: Copy> {
    /// The slot of the child node for each number that can come next in a set.
    children: Map<usize, usize>,
    values: DenseList<T>,
}

impl<T: Copy> Default for Node<T> {
    fn default() -> Self {
        Self {
            children: Map::default(),
            values: DenseList::default(),
        }
    }
}

/// Buffers for matching, reused between calls.
#[derive(Clone, Debug, Default)]
pub(crate) struct SubsetSearchBuffers {
    /// Trie nodes to visit, each with the position in the searched set at which to continue.
    stack: Vec<(usize, usize)>,
}

impl<T: Copy> Default for SubsetIndex<T> {
    fn default() -> Self {
        let mut nodes = Slab::default();
        let root = nodes.insert(Node::default());
        Self { nodes, root }
    }
}

impl<T: Copy> SubsetIndex<T> {
    /// Adds a value under a set, which must be sorted. Returns the value's position among that
    /// set's values.
    pub(crate) fn insert(&mut self, set: &[usize], value: T) -> usize {
        let mut current = self.root;
        for number in set {
            current = match self.child(current, *number) {
                Some(child) => child,
                None => self.add_child(current, *number),
            };
        }
        self.nodes
            .get_mut(current)
            .map_or_default(|node| node.values.push(value))
    }

    /// Removes the value at a position under a set. Returns the value that moved there, if any.
    pub(crate) fn remove(&mut self, set: &[usize], position: usize) -> Option<T> {
        let mut path = Vec::new();
        let mut current = self.root;
        for number in set {
            path.push((current, *number));
            current = self.child(current, *number)?;
        }
        let moved = self.nodes.get_mut(current)?.values.remove(position);

        // Remove the nodes that have become empty, from the leaf upward.
        while let Some((parent, number)) = path.pop()
            && self
                .nodes
                .get(current)
                .is_some_and(|node| node.values.is_empty() && node.children.is_empty())
        {
            self.nodes.remove(current);
            if let Some(parent) = self.nodes.get_mut(parent) {
                parent.children.remove(&number);
            }
            current = parent;
        }
        moved
    }

    /// Returns the value at a position under a set.
    pub(crate) fn get(&self, set: &[usize], position: usize) -> Option<T> {
        let current = set
            .iter()
            .try_fold(self.root, |current, number| self.child(current, *number))?;
        self.nodes.get(current)?.values.get(position)
    }

    /// Calls `on_match` with the values of every subset of `superset`, which must be sorted.
    /// Returns the number of nodes visited.
    pub(crate) fn find_subsets(
        &self,
        superset: &[usize],
        scratch: &mut SubsetSearchBuffers,
        mut on_match: impl FnMut(T),
    ) -> u64 {
        let mut visits = 0;
        scratch.stack.clear();
        scratch.stack.push((self.root, 0));
        while let Some((current, from)) = scratch.stack.pop() {
            visits += 1;
            let Some(node) = self.nodes.get(current) else {
                continue;
            };
            node.values.iter().for_each(&mut on_match);
            let rest = superset.get(from..).unwrap_or_default();
            // Iterate over the node's children or the remaining numbers, whichever are fewer, so
            // that neither many headers nor many children require a full scan.
            if node.children.len() <= rest.len() {
                for (number, child) in &node.children {
                    if let Ok(position) = rest.binary_search(number) {
                        scratch.stack.push((*child, from + position + 1));
                    }
                }
            } else {
                for (position, number) in rest.iter().enumerate() {
                    if let Some(child) = node.children.get(number) {
                        scratch.stack.push((*child, from + position + 1));
                    }
                }
            }
        }
        visits
    }

    fn child(&self, node: usize, number: usize) -> Option<usize> {
        self.nodes.get(node)?.children.get(&number).copied()
    }

    fn add_child(&mut self, node: usize, number: usize) -> usize {
        let child = self.nodes.insert(Node::default());
        if let Some(node) = self.nodes.get_mut(node) {
            node.children.insert(number, child);
        }
        child
    }

    pub(crate) fn len(&self) -> usize {
        self.nodes.iter().map(|(_, node)| node.values.len()).sum()
    }

    /// Panics if a node is unused or the tree structure is broken.
    pub(crate) fn check_invariants(&self) {
        let mut children = 0;
        for (slot, node) in self.nodes.iter() {
            let vacant = node.values.is_empty() && node.children.is_empty();
            assert!(slot == self.root || !vacant, "a node serves no set");
            for child in node.children.values() {
                children += 1;
                assert!(self.nodes.get(*child).is_some(), "a child is gone");
            }
        }
        assert_eq!(children + 1, self.nodes.len(), "each node has one parent");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sorted_set_strategy() -> impl Strategy<Value = Vec<usize>> {
        prop::collection::btree_set(0_usize..8, 0..6).prop_map(|set| set.into_iter().collect())
    }

    proptest! {
        #[test]
        fn subset_search_matches_a_full_scan(
            sets in prop::collection::vec(sorted_set_strategy(), 0..60),
            given in prop::collection::vec(sorted_set_strategy(), 1..6),
        ) {
            let mut index = SubsetIndex::default();
            let mut positions = Vec::new();
            for (value, set) in sets.iter().enumerate() {
                positions.push(index.insert(set, value));
            }
            // Remove every third set.
            let mut left: Vec<usize> = (0..sets.len()).collect();
            for value in (0..sets.len()).step_by(3) {
                if let Some(moved) = index.remove(&sets[value], positions[value]) {
                    positions[moved] = positions[value];
                }
                left.retain(|other| *other != value);
                index.check_invariants();
            }
            prop_assert_eq!(index.len(), left.len());
            let mut scratch = SubsetSearchBuffers::default();
            for given in &given {
                let mut found = Vec::new();
                index.find_subsets(given, &mut scratch, |value| found.push(value));
                found.sort_unstable();
                let expected: Vec<usize> = left
                    .iter()
                    .copied()
                    .filter(|value| sets[*value].iter().all(|number| given.contains(number)))
                    .collect();
                prop_assert_eq!(found, expected);
            }
        }
    }
}

//! Finds a binding's slot (its index in the topology's slab of bindings) from the binding's
//! content.
//!
//! The table stores each binding's hash, so resizing it reads no bindings and does not stall the
//! shard.

use std::hash::BuildHasher;

use hashbrown::HashTable;
use menzil_model::FixedHasher;
use menzil_model::fact::Binding;

use super::BindingRecord;
use super::cow_slab::CowSlab;

/// A hash table from bindings to their slots.
#[derive(Clone, Debug, Default)]
pub(super) struct BindingSlots {
    /// Pairs of a binding's hash and its slot.
    table: HashTable<(u64, usize)>,
    hasher: FixedHasher,
}

impl BindingSlots {
    pub(super) fn find(
        &self,
        bindings: &CowSlab<BindingRecord>,
        binding: &Binding,
    ) -> Option<usize> {
        let hash = self.hasher.hash_one(binding);
        let is_same_binding = |(other, slot): &(u64, usize)| {
            *other == hash
                && bindings
                    .get(*slot)
                    .is_some_and(|record| record.binding == *binding)
        };
        self.table
            .find(hash, is_same_binding)
            .map(|(_, slot)| *slot)
    }

    /// Inserts a binding that is not in the table yet.
    pub(super) fn insert(&mut self, binding: &Binding, slot: usize) {
        let hash = self.hasher.hash_one(binding);
        self.table
            .insert_unique(hash, (hash, slot), |(hash, _)| *hash);
    }

    /// Removes the binding with this slot.
    pub(super) fn remove(&mut self, binding: &Binding, slot: usize) {
        let hash = self.hasher.hash_one(binding);
        let found = self.table.find_entry(hash, |(_, other)| *other == slot);
        if let Ok(entry) = found {
            entry.remove();
        }
    }

    pub(super) fn len(&self) -> usize {
        self.table.len()
    }
}

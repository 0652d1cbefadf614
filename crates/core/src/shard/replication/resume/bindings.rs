//! The bindings that have a transient exchange or queue at either endpoint. The *endpoints* of a
//! binding are its source exchange and its destination, and both are represented as a
//! [`Destination`].

use std::collections::{BTreeMap, BTreeSet};

use menzil_model::Map;
use menzil_model::fact::{Binding, Destination};

use crate::topology::sort_arguments;

/// Bindings, numbered in the order of their creation, which matters to hash exchanges.
#[derive(Debug, Default)]
pub(super) struct TransientBindings {
    by_number: BTreeMap<u64, Binding>,
    numbers: Map<Binding, u64>,
    /// The numbers of the bindings from and to each exchange or queue.
    by_endpoint: BTreeSet<(Destination, u64)>,
    last_number: u64,
    arguments_bytes: usize,
}

impl TransientBindings {
    pub(super) fn add(&mut self, binding: Binding) {
        // Sorting makes two bindings equal if they differ only in the order of their arguments.
        let binding = sort_arguments(binding);
        if self.numbers.contains_key(&binding) {
            return;
        }
        self.last_number += 1;
        self.arguments_bytes += binding.arguments.as_bytes().len();
        self.by_endpoint
            .extend(endpoints_of(&binding).map(|endpoint| (endpoint, self.last_number)));
        self.numbers.insert(binding.clone(), self.last_number);
        self.by_number.insert(self.last_number, binding);
    }

    pub(super) fn remove(&mut self, binding: Binding) {
        if let Some(number) = self.numbers.get(&sort_arguments(binding)) {
            self.remove_number(*number);
        }
    }

    /// Removes the bindings from and to an exchange or queue.
    pub(super) fn remove_by_endpoint(&mut self, endpoint: Destination) {
        let numbers: Vec<_> = self
            .by_endpoint
            .range((endpoint, 0)..=(endpoint, u64::MAX))
            .map(|(_, number)| *number)
            .collect();
        for number in numbers {
            self.remove_number(number);
        }
    }

    fn remove_number(&mut self, number: u64) {
        if let Some(binding) = self.by_number.remove(&number) {
            self.numbers.remove(&binding);
            self.arguments_bytes -= binding.arguments.as_bytes().len();
            for endpoint in endpoints_of(&binding) {
                self.by_endpoint.remove(&(endpoint, number));
            }
        }
    }

    pub(super) fn count(&self) -> usize {
        self.by_number.len()
    }

    /// The total size of the bindings' arguments.
    pub(super) fn arguments_bytes(&self) -> usize {
        self.arguments_bytes
    }

    /// Iterates over the bindings, oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Binding> {
        self.by_number.values()
    }
}

fn endpoints_of(binding: &Binding) -> [Destination; 2] {
    [Destination::Exchange(binding.source), binding.destination]
}

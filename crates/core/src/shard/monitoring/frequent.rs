//! The most frequent unroutable routing keys of one exchange.
//!
//! This is the Space-Saving algorithm with decay. A new key replaces the entry with the lowest
//! weight and inherits that weight, and all weights are halved periodically, so a key that becomes
//! frequent enters the table however large the older counts are. Reported counts are never
//! inherited: they are exact since the key entered.

use std::cmp::Reverse;
use std::hash::BuildHasher;

use menzil_model::{Name, Set};

use super::unroutable::{UnroutableCounts, UnroutableFate};

/// Routing keys that are tracked for one exchange.
pub const UNROUTABLE_KEYS_MAX: usize = 50;
/// This many keys with the highest counts are never replaced, so that a flood of distinct keys
/// cannot hide a key that lost many messages.
const PROTECTED_KEYS: usize = 10;
/// The weights that rank routing keys are halved each time this many messages have been counted.
const DECAY_MESSAGES: u32 = 1024;

/// A routing key that matched no binding.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnroutableKey {
    /// The routing key.
    pub key: Name,
    /// The unroutable messages with this key since `first_at`.
    pub counts: UnroutableCounts,
    /// When the key entered the table, in milliseconds since 1970.
    pub first_at: u64,
    /// When its last message was routed, in milliseconds since 1970.
    pub last_at: u64,
}

#[derive(Debug, Default)]
pub(super) struct FrequentUnroutableKeys {
    entries: Vec<RoutingKeyCounter>,
    /// The number of messages counted since the weights were last halved.
    messages_since_decay: u32,
}

#[derive(Debug, Default)]
struct RoutingKeyCounter {
    hash: u64,
    /// The key's rank for replacement. Unlike `counts`, it is inherited and decays.
    weight: u32,
    key: Vec<u8>,
    counts: UnroutableCounts,
    first_at: u64,
    last_at: u64,
}

impl FrequentUnroutableKeys {
    pub(super) fn count_key(&mut self, key: &[u8], fate: UnroutableFate, at: u64) {
        // The empty set only supplies the standard hasher. Comparing hashes first makes the search
        // cheaper.
        let hash = Set::<()>::default().hasher().hash_one(key);
        let existing_index = self
            .entries
            .iter()
            .position(|entry| entry.hash == hash && entry.key == key);
        let index = existing_index.unwrap_or_else(|| self.index_for_new_key());
        let Some(entry) = self.entries.get_mut(index) else {
            return;
        };

        if existing_index.is_none() {
            key.clone_into(&mut entry.key);
            entry.hash = hash;
            entry.first_at = at;
            entry.counts = UnroutableCounts::default();
        }

        entry.weight += 1;
        entry.last_at = at;
        entry.counts.count_message(fate);
        self.messages_since_decay += 1;
        if self.messages_since_decay == DECAY_MESSAGES {
            self.decay_weights();
        }
    }

    fn decay_weights(&mut self) {
        self.messages_since_decay = 0;
        for entry in &mut self.entries {
            entry.weight /= 2;
        }
        self.sort_by_count();
    }

    /// Returns the table position for a new routing key: a free position or, if the table is full,
    /// the position of the lowest-ranked key that may be replaced.
    fn index_for_new_key(&mut self) -> usize {
        if self.entries.len() < UNROUTABLE_KEYS_MAX {
            self.sort_by_count();
            self.entries.push(RoutingKeyCounter::default());
            return self.entries.len() - 1;
        }
        // The entries are sorted by count from time to time, so the protected keys are at the
        // front.
        let lowest_ranked = self
            .entries
            .iter()
            .enumerate()
            .skip(PROTECTED_KEYS)
            .min_by_key(|(_, entry)| entry.weight);
        lowest_ranked.map_or(PROTECTED_KEYS, |(index, _)| index)
    }

    fn sort_by_count(&mut self) {
        self.entries
            .sort_by_key(|entry| Reverse(entry.counts.total()));
    }

    /// The keys, the highest count first.
    pub(super) fn keys_by_count(&self) -> Vec<UnroutableKey> {
        let mut keys: Vec<_> = self
            .entries
            .iter()
            .map(|entry| UnroutableKey {
                key: Name::truncated_from(&entry.key),
                counts: entry.counts,
                first_at: entry.first_at,
                last_at: entry.last_at,
            })
            .collect();
        keys.sort_by_key(|key| Reverse((key.counts.total(), key.last_at)));
        keys
    }
}

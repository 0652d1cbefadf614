//! The deduplication window: the keys of the last messages that a queue stored, in arrival order.
//!
//! A lookup decides whether a key is still in the window from the number of later keys and the
//! key's age. Outdated keys are removed only when a key is added, which happens only when a journal
//! fact is applied, so replaying the journal gives the same window.
//!
//! A key takes 32 bytes, plus five for each hash table slot. The table is partitioned, so that no
//! resize takes long.

use std::collections::VecDeque;
use std::sync::Arc;

use hashbrown::HashTable;
use menzil_model::fact::{MessageKey, SeenKey};

use super::settings::Deduplication;

/// A deduplication key in the window, with the details of the message that had it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeduplicationEntry {
    pub(crate) key: MessageKey,
    /// The arrival time of the message, in milliseconds since 1970.
    pub(crate) arrived_at: u64,
    /// The index of the journal record that holds the message; 0 if the message is not in the
    /// journal. The publisher confirm of a duplicate waits for that record.
    pub(crate) index: u64,
}

/// The deduplication windows of a queue. Transient messages have their own, because they are lost
/// in a crash and the durable window must not depend on them.
#[derive(Debug)]
pub(crate) struct DeduplicationWindows {
    pub(crate) durable: DeduplicationWindow,
    pub(crate) transient: DeduplicationWindow,
}

impl DeduplicationWindows {
    pub(crate) fn new(rule: &Deduplication) -> Box<Self> {
        Box::new(Self {
            durable: DeduplicationWindow::new(rule.size),
            transient: DeduplicationWindow::new(rule.size),
        })
    }

    /// Returns the window for durable or for transient messages.
    pub(crate) fn window_for_durability(&self, durable: bool) -> &DeduplicationWindow {
        if durable {
            &self.durable
        } else {
            &self.transient
        }
    }
}

/// The most recent deduplication keys, in arrival order and indexed by a hash table.
#[derive(Debug)]
pub(crate) struct DeduplicationWindow {
    /// Full blocks of keys in arrival order. Keys are numbered consecutively from
    /// `first_stored_number`.
    blocks: VecDeque<Arc<Vec<DeduplicationEntry>>>,
    /// The newest deduplication keys, which do not fill a block yet.
    tail: Vec<DeduplicationEntry>,
    /// The arrival number (a running count) of the first deduplication key in the first block.
    first_stored_number: u64,
    /// The arrival number of the first key that is still in the window; at least
    /// `first_stored_number`.
    oldest_number: u64,
    /// The keys before this number are known to have expired. It affects only measurements.
    expired_number: u64,
    /// The partitions of the hash table. For each key it holds the low 32 bits of the arrival
    /// number of its latest occurrence.
    partitions: Box<[HashTable<u32>]>,
}

/// The number of keys in a block. A block is shared with checkpoints and freed as a whole.
const BLOCK_KEYS: usize = 512;

/// The intended number of keys in one partition of the hash table.
const PARTITION_KEYS: u64 = 4096;
const PARTITIONS_MAX: u64 = 1 << 14;

/// The maximum number of expired keys that are removed for each added key.
const EXPIRED_PER_ADD_MAX: usize = 4;

impl DeduplicationWindow {
    /// Creates an empty window for at most `size` keys.
    pub(crate) fn new(size: u64) -> Self {
        let partitions = (size / PARTITION_KEYS)
            .clamp(1, PARTITIONS_MAX)
            .next_power_of_two();
        Self {
            blocks: VecDeque::new(),
            tail: Vec::new(),
            first_stored_number: 0,
            oldest_number: 0,
            expired_number: 0,
            partitions: (0..partitions).map(|_| HashTable::new()).collect(),
        }
    }

    /// Looks up a key at time `now`, as if `pending` other keys had already been added.
    pub(crate) fn find(
        &self,
        key: MessageKey,
        pending: u64,
        now: u64,
        rule: &Deduplication,
    ) -> Option<&DeduplicationEntry> {
        let number = self.latest_arrival_number(key)?;
        let entry = self.entry_by_arrival_number(number)?;
        let is_among_last = self.next_arrival_number() - number + pending <= rule.size;
        let is_unexpired = now < entry.arrived_at.saturating_add(rule.age);
        (is_among_last && is_unexpired).then_some(entry)
    }

    /// Adds a key, and removes keys that can no longer match.
    pub(crate) fn add(&mut self, entry: DeduplicationEntry, rule: &Deduplication) {
        let number = self.next_arrival_number();
        if self.tail.len() == BLOCK_KEYS {
            let block = std::mem::take(&mut self.tail);
            self.blocks.push_back(Arc::new(block));
        }
        if self.tail.is_empty() && number > 0 {
            // The first block grows on demand; later ones usually fill up.
            self.tail.reserve_exact(BLOCK_KEYS);
        }
        self.tail.push(entry);
        self.add_to_hash_table(entry.key, number);

        while self.len() > rule.size {
            self.remove_oldest_key();
        }
        for _ in 0..EXPIRED_PER_ADD_MAX {
            let is_oldest_expired = self
                .entry_by_arrival_number(self.oldest_number)
                .is_some_and(|oldest| {
                    entry.arrived_at >= oldest.arrived_at.saturating_add(rule.age)
                });
            if !is_oldest_expired {
                break;
            }
            self.remove_oldest_key();
        }
    }

    pub(crate) fn len(&self) -> u64 {
        self.next_arrival_number() - self.oldest_number
    }

    /// Returns the number of keys that are not known to have expired. The memory of the others is
    /// reused by the next keys.
    pub(crate) fn unexpired_count(&self) -> u64 {
        self.next_arrival_number() - self.oldest_number.max(self.expired_number)
    }

    /// Finds the blocks whose keys have all expired, without removing them.
    pub(crate) fn find_expired_keys(&mut self, now: u64, rule: &Deduplication) {
        let block_count = self.blocks.partition_point(|block| {
            block
                .last()
                .is_some_and(|last| now >= last.arrived_at.saturating_add(rule.age))
        });
        self.expired_number = self.first_stored_number + (block_count * BLOCK_KEYS) as u64;
    }

    /// Returns a snapshot of the window, for a checkpoint.
    pub(crate) fn snapshot(&self, rule: &Deduplication) -> DeduplicationSnapshot {
        DeduplicationSnapshot {
            age: rule.age,
            blocks: self.blocks.iter().map(Arc::clone).collect(),
            skipped: usize::try_from(self.oldest_number - self.first_stored_number)
                .unwrap_or(usize::MAX),
            tail: self.tail.clone(),
        }
    }

    fn next_arrival_number(&self) -> u64 {
        let full = self.blocks.len() * BLOCK_KEYS;
        self.first_stored_number + (full + self.tail.len()) as u64
    }

    fn entry_by_arrival_number(&self, number: u64) -> Option<&DeduplicationEntry> {
        let position = usize::try_from(number.checked_sub(self.first_stored_number)?).ok()?;
        let block_number = position / BLOCK_KEYS;
        let offset = position % BLOCK_KEYS;
        match self.blocks.get(block_number) {
            Some(block) => block.get(offset),
            None if block_number == self.blocks.len() => self.tail.get(offset),
            None => None,
        }
    }

    fn latest_arrival_number(&self, key: MessageKey) -> Option<u64> {
        let (partition, hash) = partition_and_hash(key, self.partitions.len());
        let numbers = self.partitions.get(partition)?;
        let has_key = |low_bits: &u32| {
            self.entry_by_arrival_number(self.widen_arrival_number(*low_bits))
                .is_some_and(|entry| entry.key == key)
        };
        numbers
            .find(hash, has_key)
            .map(|low_bits| self.widen_arrival_number(*low_bits))
    }

    /// Reconstructs a key's 64-bit arrival number from the low 32 bits in the hash table: the first
    /// number at or after `oldest_number` that has these bits.
    fn widen_arrival_number(&self, low_bits: u32) -> u64 {
        self.oldest_number + u64::from(low_bits.wrapping_sub(low_32_bits(self.oldest_number)))
    }

    fn add_to_hash_table(&mut self, key: MessageKey, number: u64) {
        let (partition, hash) = partition_and_hash(key, self.partitions.len());
        // The partition is taken out while it changes, because its callbacks borrow `self`.
        let Some(mut numbers) = self.partitions.get_mut(partition).map(std::mem::take) else {
            return;
        };
        let key_at = |low_bits: &u32| {
            self.entry_by_arrival_number(self.widen_arrival_number(*low_bits))
                .map(|entry| entry.key)
        };
        if let Some(low_bits) = numbers.find_mut(hash, |low_bits| key_at(low_bits) == Some(key)) {
            *low_bits = low_32_bits(number);
        } else {
            let hash_at = |low_bits: &u32| key_at(low_bits).map_or(0, hash_of);
            numbers.insert_unique(hash, low_32_bits(number), hash_at);
        }
        if let Some(table) = self.partitions.get_mut(partition) {
            *table = numbers;
        }
    }

    fn remove_oldest_key(&mut self) {
        let number = self.oldest_number;
        let Some(key) = self.entry_by_arrival_number(number).map(|entry| entry.key) else {
            return;
        };
        let (partition, hash) = partition_and_hash(key, self.partitions.len());
        if let Some(numbers) = self.partitions.get_mut(partition)
            // If the key arrived again later, the hash table must keep that occurrence.
            && let Ok(occupied) = numbers.find_entry(hash, |low_bits| *low_bits == low_32_bits(number))
        {
            occupied.remove();
        }

        self.oldest_number += 1;
        if self.oldest_number - self.first_stored_number == BLOCK_KEYS as u64 {
            self.first_stored_number = self.oldest_number;
            // If there is no full block, the exhausted keys are those in `tail`.
            if self.blocks.pop_front().is_none() {
                self.tail.clear();
            }
        }
    }

    /// Checks the hash table against the keys; for tests.
    pub(crate) fn check_invariants(&self) {
        let indexed: usize = self.partitions.iter().map(HashTable::len).sum();
        assert!(indexed as u64 <= self.len(), "keys are noted twice");
        assert!(
            self.oldest_number >= self.first_stored_number
                && self.oldest_number <= self.next_arrival_number()
        );
        for low_bits in self.partitions.iter().flatten() {
            let number = self.widen_arrival_number(*low_bits);
            let entry = self.entry_by_arrival_number(number);
            assert!(entry.is_some(), "key {number} is not there");
            let key = entry.map(|entry| entry.key);
            assert_eq!(
                key.and_then(|key| self.latest_arrival_number(key)),
                Some(number)
            );
        }
    }
}

/// Returns a key's partition of the hash table, and its hash. A key is already a 128-bit hash, so
/// its low half selects the partition and its high half is the hash within it. `partitions` is a
/// power of two.
fn partition_and_hash(key: MessageKey, partitions: usize) -> (usize, u64) {
    let low_bits = u64::try_from(key.0 & u128::from(u64::MAX)).unwrap_or_default();
    let partition =
        usize::try_from(low_bits & (partitions as u64).wrapping_sub(1)).unwrap_or_default();
    (partition, hash_of(key))
}

fn hash_of(key: MessageKey) -> u64 {
    u64::try_from(key.0 >> 64).unwrap_or_default()
}

fn low_32_bits(number: u64) -> u32 {
    u32::try_from(number & u64::from(u32::MAX)).unwrap_or_default()
}

/// A snapshot of a deduplication window.
#[derive(Debug)]
pub(crate) struct DeduplicationSnapshot {
    age: u64,
    blocks: Vec<Arc<Vec<DeduplicationEntry>>>,
    /// The number of keys at the start of the first block that have left the window.
    skipped: usize,
    tail: Vec<DeduplicationEntry>,
}

impl DeduplicationSnapshot {
    /// Passes the keys to `visit` in batches, omitting those that had expired when the last key
    /// arrived.
    pub(crate) fn for_each_key_batch(self, mut visit: impl FnMut(Vec<SeenKey>)) {
        let mut skipped = self.skipped;
        let last = self.tail.last().map_or(0, |entry| entry.arrived_at);
        let is_unexpired =
            |entry: &&DeduplicationEntry| last < entry.arrived_at.saturating_add(self.age);
        let tail = Arc::new(self.tail);
        for block in self.blocks.into_iter().chain([tail]) {
            let keys: Vec<SeenKey> = block
                .iter()
                .skip(skipped)
                .filter(is_unexpired)
                .map(|entry| SeenKey {
                    key: entry.key,
                    at: entry.arrived_at,
                })
                .collect();
            if !keys.is_empty() {
                visit(keys);
            }
            skipped = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn deduplication_settings(size: u64, age: u64) -> Deduplication {
        Deduplication {
            header: None,
            size,
            age,
        }
    }

    fn key_from_number(number: u64) -> MessageKey {
        MessageKey(u128::from(number).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835))
    }

    fn entry_from_number(number: u64, at: u64) -> DeduplicationEntry {
        DeduplicationEntry {
            key: key_from_number(number),
            arrived_at: at,
            index: at,
        }
    }

    proptest! {
        /// Compares with a plain list that is searched from the end.
        #[test]
        fn behaves_as_a_list(
            size in prop::sample::select(&[1, 3, 511, 512, 513, 1500][..]),
            age in prop::sample::select(&[1, 40, 100_000][..]),
            keys in 1_u64..2000,
            steps in prop::collection::vec((any::<u64>(), 0_u64..3, 0_u64..3), 1..2500),
        ) {
            let rule = deduplication_settings(size, age);
            let mut window = DeduplicationWindow::new(size);
            let mut list = Vec::new();
            let mut now = 1000;
            for (at, (number, later, pending)) in steps.into_iter().enumerate() {
                now += later;
                let number = number % keys;
                let found = window.find(key_from_number(number), pending, now, &rule).copied();
                let among = list.iter().rev().take(usize::try_from(size - pending.min(size)).unwrap());
                let last = among.copied().find(|entry: &DeduplicationEntry| entry.key == key_from_number(number));
                prop_assert_eq!(found, last.filter(|entry| now < entry.arrived_at + age), "step {}", at);
                window.add(entry_from_number(number, now), &rule);
                list.push(entry_from_number(number, now));
                prop_assert!(window.len() <= size);
                if at % 100 == 0 {
                    window.check_invariants();
                }
            }
            window.check_invariants();
            let mut snapshot = Vec::new();
            window.snapshot(&rule).for_each_key_batch(|keys| snapshot.extend(keys));
            let kept = list.iter().rev().take(usize::try_from(size).unwrap()).rev();
            let kept: Vec<_> = kept.filter(|entry| now < entry.arrived_at + age).map(|entry| (entry.key, entry.arrived_at)).collect();
            let snapshot: Vec<_> = snapshot.iter().map(|entry| (entry.key, entry.at)).collect();
            prop_assert_eq!(snapshot, kept);
        }
    }

    #[test]
    fn a_key_takes_at_most_48_bytes() {
        for size in [10_000, 123_456, 1 << 18] {
            let rule = deduplication_settings(size, u64::MAX);
            let mut window = DeduplicationWindow::new(size);
            for number in 0..2 * size + 1000 {
                window.add(entry_from_number(number, number), &rule);
            }
            assert_eq!(window.len(), size);
            let blocks = window.blocks.iter().map(|block| block.capacity());
            let keys = blocks.sum::<usize>() + window.tail.capacity();
            let table_bytes = window.partitions.iter().map(HashTable::allocation_size);
            let bytes = keys * size_of::<DeduplicationEntry>() + table_bytes.sum::<usize>();
            let fixed =
                size_of_val(&*window.partitions) + BLOCK_KEYS * size_of::<DeduplicationEntry>();
            assert!(
                bytes as u64 <= 48 * size + fixed as u64,
                "{bytes} of {size}"
            );
        }
    }

    #[test]
    fn expired_keys_free_their_memory() {
        let rule = deduplication_settings(100_000, 10);
        let mut window = DeduplicationWindow::new(rule.size);
        for number in 0..50_000 {
            window.add(entry_from_number(number, 0), &rule);
        }
        for number in 0..20_000 {
            window.add(entry_from_number(number, 10 + number), &rule);
        }
        assert_eq!(window.len(), 10);
        assert!(window.blocks.len() <= 1);
        window.check_invariants();
    }
}

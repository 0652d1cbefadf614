//! Requeued entries: their delivery counts and delayed retries.
//!
//! A `Returned` is the journal's record of one requeue, with the entry's delivery counts and the
//! time at which its retry delay ends.

use std::collections::{BTreeMap, BTreeSet};

use menzil_model::Sequence;
use menzil_model::fact::{Range, Returned};

use super::QueueIndex;
use crate::queue::item::{LoadedItem, MessageSizes, QueueItem};

/// Entries that wait for a delayed retry. They still expire on time. Invariant: all fields describe
/// the same entries.
#[derive(Debug, Default)]
pub(super) struct DelayedRetries {
    /// Each entry, with the time at which its retry delay ends.
    entries: BTreeMap<Sequence, (u64, LoadedItem)>,
    /// The entries in the order in which their retry delays end.
    retry_times: BTreeSet<(u64, Sequence)>,
    /// The expiry times of the entries that have one.
    expiries: BTreeSet<(u64, Sequence)>,
    pub(super) sizes: MessageSizes,
}

impl DelayedRetries {
    fn insert(&mut self, ready_at: u64, loaded: LoadedItem) {
        self.sizes += loaded.item.sizes();
        self.retry_times.insert((ready_at, loaded.sequence()));
        if let Some(at) = loaded.item.expires_at {
            self.expiries.insert((at, loaded.sequence()));
        }
        self.entries.insert(loaded.sequence(), (ready_at, loaded));
    }

    pub(super) fn remove(&mut self, sequence: Sequence) -> Option<LoadedItem> {
        let (ready_at, loaded) = self.entries.remove(&sequence)?;
        self.sizes -= loaded.item.sizes();
        self.retry_times.remove(&(ready_at, sequence));
        if let Some(at) = loaded.item.expires_at {
            self.expiries.remove(&(at, sequence));
        }
        Some(loaded)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &LoadedItem> {
        self.entries.values().map(|(_, loaded)| loaded)
    }

    /// Iterates over the delayed entries from sequence `first` onward, each with the time at which
    /// its retry delay ends.
    pub(super) fn iter_from(
        &self,
        first: Sequence,
    ) -> impl DoubleEndedIterator<Item = &(u64, LoadedItem)> {
        self.entries.range(first..).map(|(_, entry)| entry)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut LoadedItem> {
        self.entries.values_mut().map(|(_, loaded)| loaded)
    }

    fn len(&self) -> u64 {
        self.entries.len() as u64
    }
}

impl QueueIndex {
    pub(crate) fn unacked_item(&self, sequence: Sequence) -> Option<&QueueItem> {
        self.unacked.get(sequence).map(|loaded| &loaded.item)
    }

    /// Applies a requeue. The entry is usually unacknowledged, but during recovery it may be in any
    /// state. Returns false if it does not exist.
    pub(crate) fn apply_requeue(&mut self, returned: &Returned) -> bool {
        let Some(mut loaded) = self.take_entry_in_any_state(returned.sequence) else {
            return false;
        };
        loaded.item.failed_count = returned.failed;
        loaded.item.acquired_count = returned.acquired;
        match returned.ready_at {
            Some(at) => {
                loaded.item.redelivered = true;
                let delayed = self.delayed.get_or_insert_default();
                delayed.insert(at, loaded);
            }
            None => self.make_entry_ready(loaded),
        }
        true
    }

    fn take_entry_in_any_state(&mut self, sequence: Sequence) -> Option<LoadedItem> {
        if let Some(loaded) = self.unacked.remove(sequence) {
            return Some(loaded);
        }
        if let Some(delayed) = &mut self.delayed
            && let Some(loaded) = delayed.remove(sequence)
        {
            return Some(loaded);
        }
        let loaded = self.take_ready_entry(sequence)?;
        self.subtract_from_totals(&loaded);
        self.refill_head_buffer();
        Some(loaded)
    }

    /// Adds an entry to the ready ones at its original position, and marks it as redelivered.
    pub(super) fn make_entry_ready(&mut self, mut loaded: LoadedItem) {
        loaded.item.redelivered = true;
        loaded.is_loading = false;
        self.add_to_totals(&loaded);
        self.expiry.record_requeue(loaded.item.expires_at);
        self.requeued.insert(loaded.sequence(), loaded);
    }

    /// Makes the entry ready if it waits for a delayed retry.
    pub(crate) fn end_retry_delay(&mut self, sequence: Sequence) {
        let delayed = self.delayed.as_deref_mut();
        if let Some(loaded) = delayed.and_then(|delayed| delayed.remove(sequence)) {
            self.make_entry_ready(loaded);
        }
    }

    /// Makes up to `count_max` entries ready whose retry delay has ended.
    pub(crate) fn end_due_retry_delays(
        &mut self,
        now: u64,
        count_max: usize,
        mut on_ready: impl FnMut(Sequence),
    ) {
        for _ in 0..count_max {
            let Some(delayed) = self.delayed.as_deref_mut() else {
                return;
            };
            let Some(&(ready_at, sequence)) = delayed.retry_times.first() else {
                self.delayed = None;
                return;
            };
            if ready_at > now {
                return;
            }
            if let Some(loaded) = delayed.remove(sequence) {
                self.make_entry_ready(loaded);
                on_ready(sequence);
            }
        }
    }

    /// Returns when the earliest retry delay ends.
    pub(crate) fn next_retry_at(&self) -> Option<u64> {
        let delayed = self.delayed.as_deref()?;
        delayed.retry_times.first().map(|(at, _)| *at)
    }

    /// Returns when the first delayed entry expires.
    pub(super) fn next_expiry_among_delayed(&self) -> Option<u64> {
        let delayed = self.delayed.as_deref()?;
        delayed.expiries.first().map(|(at, _)| *at)
    }

    /// Returns up to `count` delayed entries that expire at or before `now`.
    pub(super) fn expired_delayed_entries(&self, now: u64, count: usize) -> Vec<Sequence> {
        let due = self
            .delayed
            .iter()
            .flat_map(|delayed| &delayed.expiries)
            .take_while(|(at, _)| *at <= now)
            .take(count);
        due.map(|(_, sequence)| *sequence).collect()
    }

    /// Whether the entry waits for a delayed retry.
    pub(crate) fn is_delayed(&self, sequence: Sequence) -> bool {
        let delayed = self.delayed.as_deref();
        delayed.is_some_and(|delayed| delayed.entries.contains_key(&sequence))
    }

    /// Whether any entries may be waiting for a delayed retry.
    pub(crate) fn has_delayed_retries(&self) -> bool {
        self.delayed.is_some()
    }

    /// Returns the number of entries that wait for a delayed retry.
    pub(crate) fn delayed_count(&self) -> u64 {
        self.delayed.as_deref().map_or(0, DelayedRetries::len)
    }

    pub(super) fn remove_delayed_entries(
        &mut self,
        ranges: &[Range],
        mut on_removed: impl FnMut(&LoadedItem),
    ) {
        let Some(delayed) = self.delayed.as_deref_mut() else {
            return;
        };
        for range in ranges {
            let sequences_in_range: Vec<Sequence> = delayed
                .entries
                .range(range.first..=range.last)
                .map(|(sequence, _)| *sequence)
                .collect();
            for sequence in sequences_in_range {
                if let Some(loaded) = delayed.remove(sequence) {
                    self.evictable_bytes -= loaded.evictable_bytes();
                    self.memory_only_bytes -= loaded.item.memory_only_bytes();
                    on_removed(&loaded);
                }
            }
        }
    }

    /// The delivery counts of entries that are not in an index page, for a checkpoint.
    pub(crate) fn snapshot_delivery_counts(&self) -> Vec<Returned> {
        let mut records: Vec<Returned> = self
            .requeued
            .values()
            .chain(&self.head)
            .chain(&self.tail)
            .chain(self.unacked.iter())
            .filter(|loaded| loaded.item.has_delivery_counts())
            .map(|loaded| loaded.item.to_requeue_record(None))
            .collect();
        let durable = self
            .delayed
            .as_deref()
            .into_iter()
            .flat_map(|delayed| delayed.entries.values())
            .filter(|(_, loaded)| loaded.item.durable);
        records.extend(durable.map(|(at, loaded)| loaded.item.to_requeue_record(Some(*at))));
        records.sort_unstable_by_key(|returned| returned.sequence);
        records
    }
}

//! Reference counts for one shard's records in one file, in one byte per record.
//!
//! Records are identified by their *ordinal*, which is their position among the shard's records in
//! the file. Invariant: `live_records` is the number of records with a count above zero. If it is
//! zero when the file is complete, no memory is allocated for the counts.

use std::collections::BTreeMap;

use crate::layout::to_u32;

/// The reference count of each of a shard's records in one file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReferenceCounts {
    bytes: Vec<u8>,
    /// The counts that do not fit in a byte, keyed by the record's position in `bytes`.
    large_counts: BTreeMap<u32, u32>,
    live_records: u32,
}

impl ReferenceCounts {
    pub(crate) fn live_record_count(&self) -> u64 {
        u64::from(self.live_records)
    }

    pub(crate) fn push(&mut self, count: u32) {
        let ordinal = to_u32(self.bytes.len());
        self.bytes.push(0);
        if count > 0 {
            self.set(ordinal, count);
        }
    }

    /// Resizes to `records` counts. New counts are zero.
    pub(crate) fn resize(&mut self, records: u32) {
        self.bytes.resize(records as usize, 0);
    }

    pub(crate) fn extend(&mut self, other: &Self) {
        let base = to_u32(self.bytes.len());
        self.bytes.extend_from_slice(&other.bytes);
        for (ordinal, count) in &other.large_counts {
            self.large_counts.insert(base + ordinal, *count);
        }
        self.live_records += other.live_records;
    }

    pub(crate) fn count_of(&self, ordinal: u32) -> u32 {
        match self.bytes.get(ordinal as usize) {
            Some(&LARGE) => self
                .large_counts
                .get(&ordinal)
                .copied()
                .unwrap_or_else(|| LARGE.into()),
            byte => byte.copied().map_or(0, u32::from),
        }
    }

    /// Adds `count` references to one record. `records` is the number of the shard's records in the
    /// file.
    pub(crate) fn add(&mut self, ordinal: u32, count: u32, records: u32) {
        // `shrink_to_fit` frees the counts while all of them are zero, so allocate them again.
        if self.bytes.len() < records as usize {
            self.resize(records);
        }
        let count = self.count_of(ordinal).saturating_add(count);
        self.set(ordinal, count);
    }

    /// Removes up to `count` references, and returns the number removed.
    pub(crate) fn subtract(&mut self, ordinal: u32, count: u32) -> u32 {
        let before = self.count_of(ordinal);
        let removed = before.min(count);
        if removed > 0 {
            self.set(ordinal, before - removed);
        }
        removed
    }

    /// Releases unused memory once no more records will be added.
    pub(crate) fn shrink_to_fit(&mut self) {
        if self.live_records == 0 {
            self.bytes = Vec::new();
        } else {
            self.bytes.shrink_to_fit();
        }
    }

    pub(crate) fn reset_counts(&mut self) {
        self.bytes.fill(0);
        self.large_counts.clear();
        self.live_records = 0;
    }

    /// Removes all counts, and keeps the allocation.
    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.large_counts.clear();
        self.live_records = 0;
    }

    /// Returns how many records in this range of ordinals in the file have references.
    pub(crate) fn count_referenced_in_range(&self, ordinals: std::ops::Range<u32>) -> u64 {
        if self.live_records == 0 {
            return 0;
        }
        let bytes = self
            .bytes
            .get(ordinals.start as usize..)
            .unwrap_or_default();
        let counts = bytes.iter().take((ordinals.end - ordinals.start) as usize);
        counts.filter(|byte| **byte > 0).count() as u64
    }

    /// Returns the memory use in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.bytes.capacity() as u64 + self.large_counts.len() as u64 * LARGE_ENTRY_BYTES
    }

    fn set(&mut self, ordinal: u32, count: u32) {
        let Some(byte) = self.bytes.get_mut(ordinal as usize) else {
            return;
        };
        match (*byte > 0, count > 0) {
            (false, true) => self.live_records += 1,
            (true, false) => self.live_records -= 1,
            _ => {}
        }
        if *byte == LARGE {
            self.large_counts.remove(&ordinal);
        }
        *byte = u8::try_from(count).unwrap_or(LARGE);
        if *byte == LARGE {
            self.large_counts.insert(ordinal, count);
        }
    }
}

/// The value in `bytes` which says that the count is stored in `large_counts`.
const LARGE: u8 = u8::MAX;
/// The approximate memory use of one entry of `large_counts`.
const LARGE_ENTRY_BYTES: u64 = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_of_any_size_are_added_and_removed() {
        let mut references = ReferenceCounts::default();
        let counts = [0, 1, 254, 255, 256, 70_000];
        for count in counts {
            references.push(count);
        }
        assert_eq!(references.live_record_count(), 5);
        let mut twice = references.clone();
        twice.extend(&references);
        for (ordinal, count) in (0..).zip(counts.iter().chain(&counts)) {
            assert_eq!(twice.count_of(ordinal), *count, "rank {ordinal}");
        }
        assert_eq!(twice.count_referenced_in_range(3..8), 4);
        for (ordinal, count) in (0..6).zip(counts) {
            assert_eq!(references.subtract(ordinal, 1), count.min(1));
            assert_eq!(references.count_of(ordinal), count.saturating_sub(1));
            assert_eq!(
                references.subtract(ordinal, u32::MAX),
                count.saturating_sub(1)
            );
        }
        assert_eq!(
            (
                references.live_record_count(),
                references.large_counts.len()
            ),
            (0, 0)
        );
        references.shrink_to_fit();
        assert_eq!(references.memory_bytes(), 0);
        references.add(5, 300, 6);
        assert_eq!(
            (references.count_of(5), references.live_record_count()),
            (300, 1)
        );
    }
}

//! Finds one shard's records in the chunks of a buffer.
//!
//! A chunk is one of the buffer's byte vectors. The index has entries for only some records, and
//! the caller scans forward from the preceding entry. Invariant: the shard's first record in each
//! chunk has an entry, so a search never leaves a chunk.

use crate::append::chunks::ChunkPosition;

/// The positions of some of a shard's consecutive records, which are numbered from 0.
#[derive(Debug, Default)]
pub(crate) struct SparseIndex {
    records: u64,
    entries: Vec<Entry>,
}

/// The number and the position of one record.
#[derive(Debug)]
struct Entry {
    number: u64,
    position: ChunkPosition,
}

impl SparseIndex {
    pub(crate) fn records(&self) -> u64 {
        self.records
    }

    /// Adds a record. It gets an entry unless a record shortly before it has one.
    #[inline]
    pub(crate) fn push(&mut self, position: ChunkPosition) {
        let is_near = |entry: &Entry| {
            entry.position.chunk == position.chunk
                && self.records - entry.number < RECORDS_PER_ENTRY_MAX
        };
        if !self.entries.last().is_some_and(is_near) {
            self.entries.push(Entry {
                number: self.records,
                position,
            });
        }
        self.records += 1;
    }

    /// Adds the records of `later`. `relocate` is called once for each chunk that has some of them,
    /// in order, and returns where that chunk starts now.
    pub(crate) fn extend(
        &mut self,
        later: &Self,
        mut relocate: impl FnMut(usize) -> Option<ChunkPosition>,
    ) {
        for entries in later
            .entries
            .chunk_by(|a, b| a.position.chunk == b.position.chunk)
        {
            let Some(start) = entries
                .first()
                .and_then(|first| relocate(first.position.chunk))
            else {
                continue;
            };
            self.entries.extend(entries.iter().map(|entry| Entry {
                number: self.records + entry.number,
                position: ChunkPosition {
                    chunk: start.chunk,
                    offset: start.offset + entry.position.offset,
                },
            }));
        }
        self.records += later.records;
    }

    /// The position from which to search for the record with that number, if there is such a
    /// record.
    pub(crate) fn find(&self, number: u64) -> Option<ChunkPosition> {
        if number >= self.records {
            return None;
        }
        let after = self.entries.partition_point(|entry| entry.number <= number);
        let entry = self.entries.get(after.checked_sub(1)?)?;
        Some(entry.position)
    }

    pub(crate) fn clear(&mut self) {
        self.records = 0;
        self.entries.clear();
        self.entries.shrink_to(RETAINED_ENTRIES_MAX);
    }
}

const RECORDS_PER_ENTRY_MAX: u64 = 32;
const RETAINED_ENTRIES_MAX: usize = 256;

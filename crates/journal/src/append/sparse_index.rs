//! Finds one shard's records in the chunks of a buffer.
//!
//! Invariant: the shard's first record in each chunk has a point, so a search never leaves a chunk.

use crate::append::chunks::Place;

/// The places of some of a shard's consecutive records, which are numbered from 0.
#[derive(Debug, Default)]
pub(crate) struct SparseIndex {
    records: u64,
    points: Vec<(u64, Place)>,
}

impl SparseIndex {
    pub(crate) fn records(&self) -> u64 {
        self.records
    }

    /// Adds a record. It gets a point unless a record shortly before it has one.
    #[inline]
    pub(crate) fn push(&mut self, place: Place) {
        let is_near = |(number, point): &(u64, Place)| {
            point.chunk == place.chunk && self.records - number < INTERVAL
        };
        if !self.points.last().is_some_and(is_near) {
            self.points.push((self.records, place));
        }
        self.records += 1;
    }

    /// Adds the records of `later`. `relocate` is called once for each chunk that has some of them,
    /// in order, and returns where that chunk starts now.
    pub(crate) fn extend(
        &mut self,
        later: &Self,
        mut relocate: impl FnMut(usize) -> Option<Place>,
    ) {
        for points in later.points.chunk_by(|a, b| a.1.chunk == b.1.chunk) {
            let Some(start) = points.first().and_then(|(_, first)| relocate(first.chunk)) else {
                continue;
            };
            self.points.extend(points.iter().map(|(number, point)| {
                let offset = start.offset + point.offset;
                (self.records + number, Place { offset, ..start })
            }));
        }
        self.records += later.records;
    }

    /// The place from which to search for the record with that number, if there is such a record.
    pub(crate) fn find(&self, number: u64) -> Option<Place> {
        (number < self.records).then_some(())?;
        let after = self.points.partition_point(|(at, _)| *at <= number);
        Some(self.points.get(after.checked_sub(1)?)?.1)
    }

    pub(crate) fn clear(&mut self) {
        self.records = 0;
        self.points.clear();
        self.points.shrink_to(POINTS_KEPT);
    }
}

const INTERVAL: u64 = 32;
const POINTS_KEPT: usize = 256;

//! Finds one shard's records in the chunks of a buffer.
//!
//! The index stores the places of only some records, as *points*, and a search continues from the
//! preceding point. Invariant: the shard's first record in each chunk has a point, so a search
//! never leaves a chunk.

use crate::append::chunks::ChunkPosition;

/// The places of some of a shard's consecutive records, which are numbered from 0.
#[derive(Debug, Default)]
pub(crate) struct SparseIndex {
    records: u64,
    points: Vec<Point>,
}

/// The number and the place of one record.
#[derive(Debug)]
struct Point {
    number: u64,
    place: ChunkPosition,
}

impl SparseIndex {
    pub(crate) fn records(&self) -> u64 {
        self.records
    }

    /// Adds a record. It gets a point unless a record shortly before it has one.
    #[inline]
    pub(crate) fn push(&mut self, place: ChunkPosition) {
        let is_near = |point: &Point| {
            point.place.chunk == place.chunk && self.records - point.number < RECORDS_PER_POINT_MAX
        };
        if !self.points.last().is_some_and(is_near) {
            self.points.push(Point {
                number: self.records,
                place,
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
        for points in later.points.chunk_by(|a, b| a.place.chunk == b.place.chunk) {
            let Some(start) = points.first().and_then(|first| relocate(first.place.chunk)) else {
                continue;
            };
            self.points.extend(points.iter().map(|point| Point {
                number: self.records + point.number,
                place: ChunkPosition {
                    chunk: start.chunk,
                    offset: start.offset + point.place.offset,
                },
            }));
        }
        self.records += later.records;
    }

    /// The place from which to search for the record with that number, if there is such a record.
    pub(crate) fn find(&self, number: u64) -> Option<ChunkPosition> {
        if number >= self.records {
            return None;
        }
        let after = self.points.partition_point(|point| point.number <= number);
        let point = self.points.get(after.checked_sub(1)?)?;
        Some(point.place)
    }

    pub(crate) fn clear(&mut self) {
        self.records = 0;
        self.points.clear();
        self.points.shrink_to(POINTS_KEPT);
    }
}

const RECORDS_PER_POINT_MAX: u64 = 32;
const POINTS_KEPT: usize = 256;

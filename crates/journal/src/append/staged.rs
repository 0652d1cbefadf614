//! Records of one shard that are encoded but not yet handed over to the pending buffer.
//!
//! A shard encodes its records here without locking the pending buffer, which all shards share.
//!
//! Invariant: the records have consecutive indexes.

use std::cell::Cell;

use crate::append::chunks::{Chunks, RecordProperties};
use crate::append::sparse_index::SparseIndex;
use crate::format::record;
use crate::index::releases::ReferenceChangeQueue;

/// The records and reference changes of one [`ShardBatch`](crate::ShardBatch).
#[derive(Debug, Default)]
pub(crate) struct StagedAppends {
    pub(crate) chunks: Chunks,
    pub(crate) index: SparseIndex,
    pub(crate) bytes: u64,
    pub(crate) reference_changes: ReferenceChangeQueue,
}

thread_local! {
    /// One buffer for each thread, so that an idle shard holds none.
    static SPARE: Cell<Option<Box<StagedAppends>>> = const { Cell::new(None) };
}

impl StagedAppends {
    /// Returns an empty buffer.
    #[expect(clippy::unnecessary_box_returns, reason = "the box is reused")]
    pub(crate) fn take_spare() -> Box<Self> {
        SPARE
            .try_with(Cell::take)
            .ok()
            .flatten()
            .unwrap_or_default()
    }

    /// Empties the buffer, and keeps it for the thread's next batch.
    pub(crate) fn recycle(mut self: Box<Self>) {
        self.chunks.clear(RETAINED_BYTES_MAX);
        self.index.clear();
        self.bytes = 0;
        self.reference_changes.clear();
        // This fails only while the thread ends.
        let _ = SPARE.try_with(|spare| spare.set(Some(self)));
    }

    /// Encodes a record.
    #[inline]
    pub(crate) fn push(
        &mut self,
        index: u64,
        properties: RecordProperties,
        encode: impl FnOnce(&mut Vec<u8>),
    ) {
        let (position, bytes) = self.chunks.push(index, properties, encode);
        if bytes >= EARLY_CHECKSUM_BYTES_MIN
            && let Some(chunk) = self.chunks.get_mut(position.chunk)
            && let Some(encoded) = chunk.get_mut(position.offset..)
        {
            record::write_payload_checksum(encoded);
        }
        self.index.push(position);
        self.bytes += bytes;
    }
}

const RETAINED_BYTES_MAX: usize = 256 << 10;
/// The record size from which the appending thread computes the payload's checksum, while the
/// payload is in the CPU cache. With large records, the disk is the bottleneck. With small ones,
/// the appending thread is the bottleneck, so the writer thread computes their checksums.
const EARLY_CHECKSUM_BYTES_MIN: u64 = 2 << 10;

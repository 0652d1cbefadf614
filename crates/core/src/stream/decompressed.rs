//! The decompressed sub-entry batches of a shard, which all of its readers share. A sub-entry batch
//! is a group of messages that a stream client has compressed together.
//!
//! One batch is decompressed at a time, over as many calls into the shard as it takes. A batch
//! stays cached while a reader is partway through it, unless its memory is needed for another; it
//! is then decompressed again on demand.
//!
//! Invariant: a reader that waits for a batch *pins* it until the reader is next served. A pinned
//! batch is not evicted, so every reader makes progress.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use menzil_model::QueueId;

use super::decompress::{CompressedBatch, Decompression};
use crate::budget::CpuBudget;

/// The cache limit, measured in declared uncompressed sizes. The largest batch fills it.
const BYTES_MAX: u64 = 64 << 20;
const BATCHES_MAX: usize = 256;

/// The output of a decompression, which is set when the decompression finishes.
type DecompressedRecords = Arc<OnceLock<Bytes>>;

/// A cache of decompressed sub-entry batches.
#[derive(Debug, Default)]
pub(crate) struct DecompressionCache {
    /// The cached batches, least recently used first.
    batches: VecDeque<CachedBatch>,
    /// The decompression in progress, with the cell that receives its output.
    running: Option<(DecompressedRecords, Decompression)>,
}

#[derive(Debug)]
struct CachedBatch {
    /// The stream, and the offset of the batch's first message.
    key: (QueueId, u64),
    bytes: u64,
    records: DecompressedRecords,
    /// A reference count of the readers that are partway through the batch.
    readers: Arc<()>,
}

/// A reader's references to a cached sub-entry batch, which keep it in the cache.
#[derive(Debug, Default)]
pub(crate) struct CachedBatchHandle {
    /// Counts this reader in `CachedBatch::readers`.
    readers: Option<Arc<()>>,
    /// Prevents the eviction of a batch that the reader waits for.
    pin: Option<DecompressedRecords>,
}

impl CachedBatchHandle {
    pub(crate) fn allow_eviction(&mut self) {
        self.pin = None;
    }
}

impl DecompressionCache {
    /// Returns the decompressed content of a batch, or `None` if the reader must retry in a later
    /// call.
    pub(crate) fn get(
        &mut self,
        stream: QueueId,
        batch: &CompressedBatch,
        handle: &mut CachedBatchHandle,
        budget: &mut CpuBudget,
    ) -> Option<Bytes> {
        let key = (stream, batch.offset);
        let cached_position = self.batches.iter().rposition(|cached| cached.key == key);
        let cached = match cached_position {
            Some(position) => self.batches.remove(position)?,
            None => self.start_decompression(stream, batch)?,
        };
        let has_just_started = cached_position.is_none();
        if has_just_started {
            self.decompress_within_budget(budget, CpuBudget::is_exhausted);
        }
        let records = cached.records.get().cloned();
        handle.readers = Some(Arc::clone(&cached.readers));
        handle.pin = records.is_none().then(|| Arc::clone(&cached.records));
        self.batches.push_back(cached);
        records
    }

    /// Continues an unfinished decompression, and leaves half of the CPU budget for the readers.
    #[inline]
    pub(crate) fn resume_decompression(&mut self, budget: &mut CpuBudget) {
        if self.running.is_some() {
            self.decompress_within_budget(budget, CpuBudget::is_half_spent);
        }
    }

    /// Frees the batches that no reader is using.
    #[inline]
    pub(crate) fn evict_unused_batches(&mut self) {
        if !self.batches.is_empty() {
            // The cache holds one reference itself, so any further reference belongs to a reader.
            self.batches
                .retain(|cached| Arc::strong_count(&cached.readers) > 1);
            // Cancel the running decompression if its batch has just been evicted.
            self.running
                .take_if(|(records, _)| Arc::strong_count(records) == 1);
        }
    }

    /// Starts to decompress a batch, and evicts others to make space. Returns `None` if another
    /// decompression is running, or if pinned batches leave too little space.
    fn start_decompression(
        &mut self,
        stream: QueueId,
        batch: &CompressedBatch,
    ) -> Option<CachedBatch> {
        if self.running.is_some() {
            return None;
        }
        let bytes = u64::from(batch.uncompressed_bytes);
        let mut total_bytes = bytes + self.batches.iter().map(|cached| cached.bytes).sum::<u64>();
        while total_bytes > BYTES_MAX || self.batches.len() >= BATCHES_MAX {
            let is_unpinned = |cached: &CachedBatch| Arc::strong_count(&cached.records) == 1;
            let position = self.batches.iter().position(is_unpinned)?;
            total_bytes -= self.batches.remove(position)?.bytes;
        }
        let records = DecompressedRecords::default();
        self.running = Some((Arc::clone(&records), Decompression::new(batch)));
        Some(CachedBatch {
            key: (stream, batch.offset),
            bytes,
            records,
            readers: Arc::default(),
        })
    }

    fn decompress_within_budget(
        &mut self,
        budget: &mut CpuBudget,
        must_pause: fn(&CpuBudget) -> bool,
    ) {
        while let Some((records, decompression)) = &mut self.running
            && !must_pause(budget)
        {
            let (steps, result) = decompression.decompress_next_part();
            budget.spend(steps);
            if let Some(result) = result {
                records.get_or_init(|| result);
                self.running = None;
            }
        }
    }
}

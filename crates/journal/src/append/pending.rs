//! The buffer of appended records that are not committed yet.
//!
//! Records are either encoded directly into this buffer, or *staged*: encoded in a separate buffer
//! of one shard, and moved here later. The writer thread takes the whole buffer for each commit.
//!
//! The records of all shards are interleaved in byte vectors, called *chunks*. The buffered records
//! of one shard are its *run*. Each run has a sparse index, so that a record can be read before it
//! is written. Invariant: the records of a run have consecutive indexes.

use std::sync::Arc;

use menzil_model::{Map, Position, ShardId};

use crate::append::chunks::{Chunks, RecordProperties};
use crate::append::marks::{CommitProgress, ShardIndexes};
use crate::append::sparse_index::SparseIndex;
use crate::append::staged::StagedAppends;
use crate::format::record::{self, RecordHeader};
use crate::index::releases::ReferenceChangeQueue;
use crate::layout::to_usize;

/// The state protected by the append mutex.
#[derive(Debug, Default)]
pub(crate) struct PendingAppends {
    pub(crate) buffer: RecordBuffer,
    shards: Vec<ShardIndexCounter>,
    /// The position of each shard in `shards`.
    slots: Map<ShardId, usize>,
    /// The position in `shards` of the most recently used shard, which the next append probably
    /// uses too.
    recent_slot: usize,
    /// Changes to the reference counts of records, to apply with the next commit.
    pub(crate) reference_changes: ReferenceChangeQueue,
    /// The number of buffered records whose commit a caller is waiting for.
    pub(crate) awaited_records: u64,
    /// Whether only slow publishers wait for the `awaited_records`, if there are any.
    pub(crate) may_pace: bool,
    /// The number of batches that slow publishers have ever handed over.
    pub(crate) slow_batch_count: u64,
    /// Whether to commit at once, even if no caller is waiting for a record.
    pub(crate) commit_requested: bool,
    pub(crate) writer_wait: WriterWaitCondition,
    pub(crate) closed: bool,
}

/// The condition that the writer thread is waiting for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum WriterWaitCondition {
    /// The writer is not waiting.
    #[default]
    NotWaiting,
    /// The writer waits for any record.
    Idle,
    /// No caller is waiting for the pending records. The writer sleeps until one does, `bytes`
    /// bytes are pending, or `Options::lazy_delay` has passed.
    Lazy { bytes: u64 },
    /// The writer delays a group commit briefly, until callers are waiting for `awaited` records.
    GroupCommit { awaited: u64 },
    /// Like `Lazy`, but the records of slow publishers do not wake the writer.
    Paced { bytes: u64 },
}

/// The index that a shard's next record will get.
#[derive(Debug)]
struct ShardIndexCounter {
    shard: ShardId,
    index: u64,
    /// The shard's last appended and last committed index, which other threads read.
    progress_indexes: Arc<ShardIndexes>,
}

impl PendingAppends {
    /// Encodes a record in place. Returns its position and its size on disk.
    pub(crate) fn append(
        &mut self,
        progress: &CommitProgress,
        properties: RecordProperties,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> (Position, u64) {
        let slot = self.find_or_add_shard(progress, properties.shard, None);
        let index = self.shards.get(slot).map_or(0, |next| next.index);
        let position = Position {
            shard: properties.shard,
            index,
        };
        let bytes = self.buffer.push(position, properties, encode);
        if let Some(next) = self.shards.get_mut(slot) {
            next.index += 1;
            next.progress_indexes.set_appended_index(index);
        }
        (position, bytes)
    }

    /// Moves staged records and their reference count changes into this buffer. `first` is the
    /// position of the first staged record.
    pub(crate) fn append_staged(
        &mut self,
        progress: &CommitProgress,
        first: Position,
        staged: &mut StagedAppends,
    ) {
        self.reference_changes.extend(&staged.reference_changes);
        self.buffer.chunks.is_corrupted |= staged.chunks.is_corrupted;
        if staged.bytes == 0 {
            return;
        }
        let slot = self.find_or_add_shard(progress, first.shard, Some(first.index));
        if let Some(next) = self.shards.get_mut(slot) {
            // A gap or an overlap in the shard's indexes fails the journal.
            self.buffer.chunks.is_corrupted |= next.index != first.index;
            next.index += staged.index.records();
        }
        self.buffer.extend(first, staged);
    }

    /// Notes that a caller waits for the commit of the record at `position`. `deferred` is the
    /// number of records that the caller appended without requesting a commit, which now count as
    /// awaited. Returns false if the writer has already taken the record from this buffer.
    pub(crate) fn mark_awaited(&mut self, position: Position, deferred: u64) -> bool {
        let is_pending = self.buffer.contains(position);
        if is_pending {
            // Even if `deferred` is 0, the record at `position` is awaited.
            self.awaited_records = (self.awaited_records + deferred).max(1);
            self.may_pace = false;
        }
        is_pending
    }

    /// Ends a batch of appends, and returns whether the writer must be woken. `has_work` is false
    /// if the batch has only changed reference counts. Such changes wait for the next commit,
    /// unless too many have accumulated.
    pub(crate) fn end_batch(&mut self, has_work: bool) -> bool {
        if !has_work {
            if self.reference_changes.len() < REFERENCE_CHANGES_MAX {
                return false;
            }
            self.commit_requested = true;
        }
        self.should_wake_writer()
    }

    /// Whether a commit should start without delay.
    pub(crate) fn should_commit_now(&self) -> bool {
        self.awaited_records > 0 || self.commit_requested
    }

    /// Whether the commit may wait for further slow publishers.
    pub(crate) fn allows_pacing(&self, bytes_max: u64) -> bool {
        (self.awaited_records == 0 || self.may_pace)
            && !self.commit_requested
            && !self.closed
            && self.buffer.bytes < bytes_max
    }

    /// Returns whether the writer must be woken for the records just appended. If so, this clears
    /// the wait condition, so that only one caller wakes the writer.
    pub(crate) fn should_wake_writer(&mut self) -> bool {
        let wake = match self.writer_wait {
            WriterWaitCondition::NotWaiting => false,
            WriterWaitCondition::Idle => true,
            WriterWaitCondition::Lazy { bytes } => {
                self.should_commit_now() || self.buffer.bytes >= bytes
            }
            WriterWaitCondition::GroupCommit { awaited } => {
                self.awaited_records >= awaited || self.commit_requested
            }
            WriterWaitCondition::Paced { bytes } => !self.allows_pacing(bytes),
        };
        if wake {
            self.writer_wait = WriterWaitCondition::NotWaiting;
        }
        wake
    }

    /// Returns the shard's position in `shards`, adding the shard if necessary. For staged records,
    /// which are already numbered, `first_staged_index` initializes a new shard's counter.
    fn find_or_add_shard(
        &mut self,
        progress: &CommitProgress,
        shard: ShardId,
        first_staged_index: Option<u64>,
    ) -> usize {
        let recent = self.shards.get(self.recent_slot);
        if recent.is_some_and(|next| next.shard == shard) {
            return self.recent_slot;
        }
        let shards = &mut self.shards;
        self.recent_slot = *self.slots.entry(shard).or_insert_with(|| {
            let progress_indexes = progress.get_or_create(shard);
            let index = first_staged_index.unwrap_or_else(|| progress_indexes.appended() + 1);
            shards.push(ShardIndexCounter {
                shard,
                index,
                progress_indexes,
            });
            shards.len() - 1
        });
        self.recent_slot
    }
}

/// Encoded records, in the order in which they were appended.
#[derive(Debug, Default)]
pub(crate) struct RecordBuffer {
    chunks: Chunks,
    runs: Vec<Run>,
    /// For each shard, the position of its run in `runs`.
    shards: Map<ShardId, usize>,
    /// The position in `runs` that was used last, which usually saves a lookup in `shards`.
    recent_slot: usize,
    bytes: u64,
}

/// The run of one shard: the index of its first record, and the locations of its records.
#[derive(Debug)]
struct Run {
    shard: ShardId,
    first_index: u64,
    index: SparseIndex,
}

impl RecordBuffer {
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    pub(crate) fn is_corrupted(&self) -> bool {
        self.chunks.is_corrupted
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the records of a chunk, or `None` if it is not in use.
    pub(crate) fn chunk(&self, chunk: usize) -> Option<&[u8]> {
        self.chunks.get(chunk)
    }

    /// As [`chunk`](Self::chunk), but mutable, for adding the checksums.
    pub(crate) fn chunk_mut(&mut self, chunk: usize) -> Option<&mut [u8]> {
        self.chunks.get_mut(chunk)
    }

    /// Whether an appended record is still in this buffer, and so is not being written yet.
    fn contains(&self, position: Position) -> bool {
        let run = self
            .shards
            .get(&position.shard)
            .and_then(|at| self.runs.get(*at));
        run.is_some_and(|run| run.first_index <= position.index)
    }

    /// Returns the payload of a record, if it is in this buffer.
    pub(crate) fn find_payload(&self, position: Position) -> Option<&[u8]> {
        let run = self.runs.get(*self.shards.get(&position.shard)?)?;
        let chunk_position = run
            .index
            .find(position.index.checked_sub(run.first_index)?)?;
        let mut rest = self
            .chunk(chunk_position.chunk)?
            .get(chunk_position.offset..)?;
        loop {
            let header = RecordHeader::decode_unchecked(rest)?;
            if header.position == position {
                return record::payload(rest, &header);
            }
            rest = rest.get(to_usize(header.size())..)?;
        }
    }

    /// Removes all records. Allocations are kept for reuse, except those of an unusually large
    /// burst.
    pub(crate) fn clear(&mut self) {
        self.chunks.clear(RETAINED_BYTES_MAX);
        self.runs.clear();
        self.shards.clear();
        self.bytes = 0;
    }

    fn push(
        &mut self,
        position: Position,
        properties: RecordProperties,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> u64 {
        let (chunk_position, bytes) = self.chunks.push(position.index, properties, encode);
        let slot = self.find_or_add_run(position);
        if let Some(run) = self.runs.get_mut(slot) {
            run.index.push(chunk_position);
        }
        self.bytes += bytes;
        bytes
    }

    fn extend(&mut self, first: Position, staged: &mut StagedAppends) {
        let slot = self.find_or_add_run(first);
        if let Some(run) = self.runs.get_mut(slot) {
            let relocate = |chunk| self.chunks.take_chunk(&mut staged.chunks, chunk);
            run.index.extend(&staged.index, relocate);
        }
        self.bytes += staged.bytes;
    }

    /// Returns the position in `runs` of the shard whose next record is `next`.
    #[inline]
    fn find_or_add_run(&mut self, next: Position) -> usize {
        let recent = self.runs.get(self.recent_slot);
        if recent.is_none_or(|run| run.shard != next.shard) {
            let runs = &mut self.runs;
            self.recent_slot = *self.shards.entry(next.shard).or_insert_with(|| {
                runs.push(Run {
                    shard: next.shard,
                    first_index: next.index,
                    index: SparseIndex::default(),
                });
                runs.len() - 1
            });
        }
        self.recent_slot
    }
}

const RETAINED_BYTES_MAX: usize = 8 << 20;
/// The number of queued reference count changes that triggers a commit.
const REFERENCE_CHANGES_MAX: usize = 16 << 10;

#[cfg(test)]
mod tests {
    use menzil_model::Class;

    use super::*;

    fn record_properties(shard: u32) -> RecordProperties {
        RecordProperties {
            shard: ShardId(shard),
            class: Class::Message,
            references: 0,
            payload_max: 1 << 20,
        }
    }

    fn append(
        pending: &mut PendingAppends,
        progress: &CommitProgress,
        shard: u32,
        payload: &[u8],
    ) -> Position {
        let encode = |bytes: &mut Vec<u8>| bytes.extend_from_slice(payload);
        pending.append(progress, record_properties(shard), encode).0
    }

    #[test]
    fn records_are_found_by_position_over_many_chunks() {
        let mut pending = PendingAppends::default();
        let progress = CommitProgress::default();
        let positions: Vec<_> = (0..100_u32)
            .map(|n| {
                let payload = vec![u8::try_from(n).unwrap(); 9000];
                append(&mut pending, &progress, n % 3, &payload)
            })
            .collect();
        assert!(pending.buffer.chunk(1).is_some());
        for (n, position) in positions.iter().enumerate() {
            let expected = vec![u8::try_from(n).unwrap(); 9000];
            assert_eq!(
                pending.buffer.find_payload(*position),
                Some(expected.as_slice())
            );
        }

        let beyond = Position {
            shard: ShardId(0),
            index: 35,
        };
        assert_eq!(pending.buffer.find_payload(beyond), None);
    }

    #[test]
    fn a_panicking_encoder_leaves_no_partial_record() {
        let mut pending = PendingAppends::default();
        let progress = CommitProgress::default();
        append(&mut pending, &progress, 1, b"before");
        let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            pending.append(&progress, record_properties(1), |bytes| {
                bytes.extend_from_slice(b"half");
                panic!("planned");
            })
        }));
        assert!(panicked.is_err());
        let after = append(&mut pending, &progress, 1, b"after");
        assert_eq!(after.index, 2);
        assert_eq!(pending.buffer.find_payload(after), Some(&b"after"[..]));
    }

    #[test]
    fn the_writer_is_woken_only_when_its_condition_is_met() {
        let mut pending = PendingAppends::default();
        let progress = CommitProgress::default();
        append(&mut pending, &progress, 1, b"settled");
        assert!(!pending.should_wake_writer(), "the writer is not waiting");
        pending.writer_wait = WriterWaitCondition::Idle;
        assert!(pending.should_wake_writer());
        let bytes = pending.buffer.bytes() + 1;
        pending.writer_wait = WriterWaitCondition::Lazy { bytes };
        assert!(!pending.should_wake_writer());
        append(&mut pending, &progress, 1, b"settled");
        assert!(pending.should_wake_writer(), "the byte limit is reached");
        pending.writer_wait = WriterWaitCondition::Lazy { bytes: 1 << 20 };
        pending.awaited_records = 1;
        assert!(pending.should_wake_writer(), "a record is awaited");
        pending.writer_wait = WriterWaitCondition::GroupCommit { awaited: 3 };
        pending.awaited_records = 2;
        assert!(!pending.should_wake_writer());
        pending.awaited_records = 3;
        assert!(pending.should_wake_writer());
        assert_eq!(pending.writer_wait, WriterWaitCondition::NotWaiting);
    }

    #[test]
    fn clearing_removes_records_and_indexes_continue() {
        let mut pending = PendingAppends::default();
        let progress = CommitProgress::default();
        let first = append(&mut pending, &progress, 1, b"one");
        pending.buffer.clear();
        assert_eq!(pending.buffer.find_payload(first), None);
        let second = append(&mut pending, &progress, 1, b"two");
        assert_eq!(second.index, 2);
        assert_eq!(pending.buffer.find_payload(second), Some(&b"two"[..]));
    }
}

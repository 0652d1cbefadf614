//! The buffer of appended records that are not committed yet.
//!
//! The writer adds the checksums later, because they depend on a record's offset. Invariant: a
//! shard's records are in index order without gaps, and no record spans two chunks.
//!
//! ```text
//! chunk 0: │ header 0 │ payload │ header │ payload │ …      chunk 1: │ header │ …
//! runs:    shard → first index, [chunk, offset] of some of its records
//! ```

use std::sync::Arc;

use menzil_model::{Class, Map, Position, ShardId};

use crate::append::marks::{CommitProgress, Marks};
use crate::format::record::{self, HEADER, RecordHeader};
use crate::index::releases::ReferenceChangeQueue;
use crate::layout::{to_u32, to_usize, write_field};

/// The state protected by the append mutex.
#[derive(Debug, Default)]
pub(crate) struct PendingAppends {
    pub(crate) buffer: RecordBuffer,
    shards: Vec<ShardIndexCounter>,
    slots: Map<ShardId, usize>,
    /// The position in `shards` of the most recently used shard, which the next append probably
    /// uses too.
    recent: usize,
    /// Changes to the reference counts of records, to apply with the next commit.
    pub(crate) releases: ReferenceChangeQueue,
    /// The number of buffered records whose commit a caller is waiting for.
    pub(crate) awaited: u64,
    /// Whether to commit at once, even if no caller is waiting for a record.
    pub(crate) commit_requested: bool,
    pub(crate) waiting: WriterWaitCondition,
    pub(crate) closed: bool,
}

/// The condition that the writer thread is waiting for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum WriterWaitCondition {
    /// The writer is not waiting.
    #[default]
    No,
    /// The writer waits for any record.
    Idle,
    /// No caller is waiting for the pending records. The writer sleeps until one does, `bytes`
    /// bytes are pending, or `Options::lazy_delay` has passed.
    Lazy { bytes: u64 },
    /// The writer delays a group commit briefly, until callers are waiting for `awaited` records.
    GroupCommit { awaited: u64 },
}

#[derive(Debug)]
struct ShardIndexCounter {
    shard: ShardId,
    index: u64,
    marks: Arc<Marks>,
}

/// The properties of a record to append.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordProperties {
    pub(crate) shard: ShardId,
    pub(crate) class: Class,
    /// The initial reference count.
    pub(crate) references: u32,
    /// The maximum payload length.
    pub(crate) payload_max: u64,
}

impl PendingAppends {
    /// Encodes a record in place. Returns its position and its size on disk.
    pub(crate) fn append(
        &mut self,
        all: &CommitProgress,
        spec: RecordProperties,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> (Position, u64) {
        let slot = self.find_or_add_shard(all, spec.shard);
        let index = self.shards.get(slot).map_or(0, |next| next.index);
        let position = Position {
            shard: spec.shard,
            index,
        };
        let bytes = self.buffer.push(position, spec, encode);
        if let Some(next) = self.shards.get_mut(slot) {
            next.index += 1;
            next.marks.set_appended_index(index);
        }
        (position, bytes)
    }

    /// Whether a commit should start without delay.
    pub(crate) fn should_commit_now(&self) -> bool {
        self.awaited > 0 || self.commit_requested
    }

    /// Whether the waiting writer must be woken for the records just appended.
    pub(crate) fn should_wake_writer(&mut self) -> bool {
        let wake = match self.waiting {
            WriterWaitCondition::No => false,
            WriterWaitCondition::Idle => true,
            WriterWaitCondition::Lazy { bytes } => {
                self.should_commit_now() || self.buffer.bytes >= bytes
            }
            WriterWaitCondition::GroupCommit { awaited } => {
                self.awaited >= awaited || self.commit_requested
            }
        };
        if wake {
            self.waiting = WriterWaitCondition::No;
        }
        wake
    }

    fn find_or_add_shard(&mut self, all: &CommitProgress, shard: ShardId) -> usize {
        let recent = self.shards.get(self.recent);
        if recent.is_some_and(|next| next.shard == shard) {
            return self.recent;
        }
        let shards = &mut self.shards;
        self.recent = *self.slots.entry(shard).or_insert_with(|| {
            let marks = all.get_or_create(shard);
            let index = marks.appended() + 1;
            shards.push(ShardIndexCounter {
                shard,
                index,
                marks,
            });
            shards.len() - 1
        });
        self.recent
    }
}

/// Encoded records, in the order in which they were appended.
#[derive(Debug, Default)]
pub(crate) struct RecordBuffer {
    chunks: Vec<Vec<u8>>,
    /// The number of chunks in use. Later chunks are empty and kept for reuse.
    used: usize,
    /// The end offset of the last complete record in the last used chunk.
    tail: usize,
    runs: Vec<BufferedShardRecords>,
    /// For each shard, the position of its record list in `runs`.
    shards: Map<ShardId, usize>,
    recent: usize,
    bytes: u64,
    /// Whether an `encode` callback truncated earlier records in the buffer. This fails the
    /// journal.
    broken: bool,
}

#[derive(Debug)]
struct BufferedShardRecords {
    shard: ShardId,
    first: u64,
    records: u64,
    /// A sparse index: the ordinal, chunk number and offset of some of the shard's records.
    points: Vec<(u32, u32, u32)>,
}

impl RecordBuffer {
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    pub(crate) fn is_corrupted(&self) -> bool {
        self.broken
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the records of a chunk, or `None` if it is not in use.
    pub(crate) fn chunk(&self, chunk: usize) -> Option<&[u8]> {
        self.chunks.get(..self.used)?.get(chunk).map(Vec::as_slice)
    }

    /// As [`chunk`](Self::chunk), but mutable, for adding the checksums.
    pub(crate) fn chunk_mut(&mut self, chunk: usize) -> Option<&mut [u8]> {
        self.chunks
            .get_mut(..self.used)?
            .get_mut(chunk)
            .map(Vec::as_mut_slice)
    }

    /// Whether an appended record is still in this buffer, and so is not being written yet.
    pub(crate) fn contains(&self, position: Position) -> bool {
        let run = self.shards.get(&position.shard);
        let run = run.and_then(|at| self.runs.get(*at));
        run.is_some_and(|run| run.first <= position.index)
    }

    /// Returns the payload of a record, if it is in this buffer.
    pub(crate) fn find_payload(&self, position: Position) -> Option<&[u8]> {
        let run = self.runs.get(*self.shards.get(&position.shard)?)?;
        let number = position.index.checked_sub(run.first)?;
        (number < run.records).then_some(())?;
        let after = run
            .points
            .partition_point(|(at, ..)| u64::from(*at) <= number);
        let (_, chunk, offset) = *run.points.get(after.checked_sub(1)?)?;
        let mut rest = self.chunk(chunk as usize)?.get(offset as usize..)?;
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
        self.chunks.truncate(CHUNKS_KEPT);
        self.chunks
            .retain(|chunk| chunk.capacity() <= 2 * CHUNK_BYTES);
        for chunk in &mut self.chunks {
            chunk.clear();
        }
        self.runs.clear();
        self.shards.clear();
        self.used = 0;
        self.tail = 0;
        self.bytes = 0;
    }

    fn push(
        &mut self,
        position: Position,
        spec: RecordProperties,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> u64 {
        let number = self.chunk_for_next_record();
        let Some(chunk) = self.chunks.get_mut(number) else {
            return 0;
        };
        let start = chunk.len();
        let mut header = RecordHeader {
            position,
            class: spec.class,
            flags: 0,
            term: 0,
            length: 0,
            payload_crc: 0,
        };
        chunk.extend_from_slice(&header.encode(spec.references));
        encode(chunk);
        if chunk.len() < start + HEADER {
            self.broken = true;
            panic!("an encoder may only append to the buffer");
        }
        let length = chunk.len() - start - HEADER;
        assert!(
            length as u64 <= spec.payload_max,
            "a payload of {length} bytes is over its bound"
        );
        header.length = to_u32(length);
        write_field(chunk, start, &header.length.to_le_bytes());
        let padding = start + to_usize(header.size()) - chunk.len();
        chunk.extend_from_slice(PADDING.get(..padding).unwrap_or_default());
        self.tail = chunk.len();
        self.add_to_sparse_index(position, number, start);
        self.bytes += header.size();
        header.size()
    }

    /// Adds the record's location to the sparse index, unless a record shortly before it is there.
    fn add_to_sparse_index(&mut self, position: Position, chunk: usize, offset: usize) {
        let recent = self.runs.get(self.recent);
        if recent.is_none_or(|run| run.shard != position.shard) {
            let runs = &mut self.runs;
            self.recent = *self.shards.entry(position.shard).or_insert_with(|| {
                runs.push(BufferedShardRecords {
                    shard: position.shard,
                    first: position.index,
                    records: 0,
                    points: Vec::new(),
                });
                runs.len() - 1
            });
        }
        let Some(run) = self.runs.get_mut(self.recent) else {
            return;
        };
        let chunk = to_u32(chunk);
        let last = run.points.last();
        let is_near = |(number, of, _): &(u32, u32, u32)| {
            *of == chunk && run.records - u64::from(*number) < INDEX_INTERVAL
        };
        if !last.is_some_and(is_near) {
            let number = u32::try_from(run.records).unwrap_or(u32::MAX);
            run.points.push((number, chunk, to_u32(offset)));
        }
        run.records += 1;
    }

    /// Returns the number of the chunk for the next record, starting a new chunk if necessary.
    fn chunk_for_next_record(&mut self) -> usize {
        if let Some(last) = self.used.checked_sub(1)
            && let Some(chunk) = self.chunks.get_mut(last)
        {
            // Discard any partial record left by an encoder that panicked.
            chunk.truncate(self.tail);
            if chunk.len() < CHUNK_BYTES - CHUNK_BYTES / 8 {
                return last;
            }
        }
        if self.chunks.len() == self.used {
            self.chunks.push(Vec::with_capacity(CHUNK_BYTES));
        }
        self.used += 1;
        self.tail = 0;
        self.used - 1
    }
}

const PADDING: [u8; 8] = [0; 8];
const CHUNK_BYTES: usize = 256 << 10;
const CHUNKS_KEPT: usize = 32;
const INDEX_INTERVAL: u64 = 32;

#[cfg(test)]
mod tests {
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
        marks: &CommitProgress,
        shard: u32,
        payload: &[u8],
    ) -> Position {
        let encode = |bytes: &mut Vec<u8>| bytes.extend_from_slice(payload);
        pending.append(marks, record_properties(shard), encode).0
    }

    #[test]
    fn records_are_found_by_position_over_many_chunks() {
        let (mut pending, marks) = (PendingAppends::default(), CommitProgress::default());
        let positions: Vec<_> = (0..100_u32)
            .map(|n| {
                let payload = vec![u8::try_from(n).unwrap(); 9000];
                append(&mut pending, &marks, n % 3, &payload)
            })
            .collect();
        assert!(pending.buffer.used > 1);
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
        let (mut pending, marks) = (PendingAppends::default(), CommitProgress::default());
        append(&mut pending, &marks, 1, b"before");
        let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            pending.append(&marks, record_properties(1), |bytes| {
                bytes.extend_from_slice(b"half");
                panic!("planned");
            })
        }));
        assert!(panicked.is_err());
        let after = append(&mut pending, &marks, 1, b"after");
        assert_eq!(after.index, 2);
        assert_eq!(pending.buffer.find_payload(after), Some(&b"after"[..]));
    }

    #[test]
    fn the_writer_is_woken_only_when_its_condition_is_met() {
        let (mut pending, marks) = (PendingAppends::default(), CommitProgress::default());
        append(&mut pending, &marks, 1, b"settled");
        assert!(!pending.should_wake_writer(), "the writer is not waiting");
        pending.waiting = WriterWaitCondition::Idle;
        assert!(pending.should_wake_writer());
        let bytes = pending.buffer.bytes() + 1;
        pending.waiting = WriterWaitCondition::Lazy { bytes };
        assert!(!pending.should_wake_writer());
        append(&mut pending, &marks, 1, b"settled");
        assert!(pending.should_wake_writer(), "the byte limit is reached");
        pending.waiting = WriterWaitCondition::Lazy { bytes: 1 << 20 };
        pending.awaited = 1;
        assert!(pending.should_wake_writer(), "a record is awaited");
        pending.waiting = WriterWaitCondition::GroupCommit { awaited: 3 };
        pending.awaited = 2;
        assert!(!pending.should_wake_writer());
        pending.awaited = 3;
        assert!(pending.should_wake_writer());
        assert_eq!(pending.waiting, WriterWaitCondition::No);
    }

    #[test]
    fn clearing_removes_records_and_indexes_continue() {
        let (mut pending, marks) = (PendingAppends::default(), CommitProgress::default());
        let first = append(&mut pending, &marks, 1, b"one");
        pending.buffer.clear();
        assert_eq!(pending.buffer.find_payload(first), None);
        let second = append(&mut pending, &marks, 1, b"two");
        assert_eq!(second.index, 2);
        assert_eq!(pending.buffer.find_payload(second), Some(&b"two"[..]));
    }
}

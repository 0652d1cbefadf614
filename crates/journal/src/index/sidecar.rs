//! Sidecar files (`directory-N`), which store the record index of a completed segment or a cold
//! (compacted) file, so that recovery need not read that file.
//!
//! A missing or damaged sidecar is rebuilt by scanning. Invariant: a sidecar is accepted only if it
//! has the segment's *salt*, a random number that changes whenever the file is reused. If a repair
//! dropped records from the segment, the sidecar must also have version 3, because version 2
//! locates the records after the dropped ones incorrectly.
//!
//! ```text
//! magic 4 │ version 4 │ segment 8 │ salt 8 │ end 8 │ first, last batch number 8+8 │ previous 8 │
//! shards 8 │ for each: shard 4 │ entries 4 │ records 4 │ deltas 4 │ first, last index 8+8 │
//!            entries × (index 8 │ offset 4 │ ordinal 4 │ bytes 4) │ deltas × 1 │ … │ crc 4
//! ```
//!
//! In the layout above, sizes are in bytes. A *run* is the records of one shard in the file. Each
//! *entry* of its sparse index locates one record, whose *ordinal* is its position in the run.
//! *Deltas* are the differences between successive record indexes, which only cold files store.

use menzil_model::ShardId;

use crate::format::names::FileName;
use crate::index::contents::{FileIndex, ShardRecords, SparseIndexEntry, max_sparse_index_entries};
use crate::layout::{byte_range, checksum, to_u32, u32_at, u64_at};

pub(crate) fn encode(segment: u64, salt: u64, contents: &FileIndex) -> Vec<u8> {
    let mut bytes = Vec::new();
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&format_version_for(contents).to_le_bytes());
    for field in [
        segment,
        salt,
        contents.end_offset,
        contents.first_batch,
        contents.last_batch,
        contents.previous_segment,
        contents.shards.len() as u64,
    ] {
        bytes.extend_from_slice(&field.to_le_bytes());
    }

    for (shard, run) in &contents.shards {
        let entry_count = to_u32(run.sparse_index.len());
        let delta_count = to_u32(run.index_deltas.len());
        for field in [shard.0, entry_count, run.record_count, delta_count] {
            bytes.extend_from_slice(&field.to_le_bytes());
        }
        for field in [run.first, run.last] {
            bytes.extend_from_slice(&field.to_le_bytes());
        }
        for entry in &run.sparse_index {
            bytes.extend_from_slice(&entry.index.to_le_bytes());
            for field in [entry.offset, entry.ordinal, entry.bytes] {
                bytes.extend_from_slice(&field.to_le_bytes());
            }
        }
        bytes.extend_from_slice(&run.index_deltas);
    }
    bytes.extend_from_slice(&checksum(&bytes).to_le_bytes());
    bytes
}

/// Decodes a sidecar (index file). Returns `None` if it is damaged, or belongs to another segment
/// or an earlier use of the same file.
pub(crate) fn decode(
    bytes: &[u8],
    segment: u64,
    salt: u64,
    segment_bytes: u64,
) -> Option<FileIndex> {
    let crc_offset = bytes.len().checked_sub(4)?;
    let is_intact = u32_at(bytes, crc_offset)? == checksum(bytes.get(..crc_offset)?)
        && bytes.get(..4)? == MAGIC
        && u64_at(bytes, 8)? == segment
        && u64_at(bytes, 16)? == salt;
    if !is_intact {
        return None;
    }

    let mut contents = FileIndex {
        end_offset: u64_at(bytes, 24)?,
        first_batch: u64_at(bytes, 32)?,
        last_batch: u64_at(bytes, 40)?,
        previous_segment: u64_at(bytes, 48)?,
        ..FileIndex::default()
    };
    let mut offset = HEADER_BYTES;
    let shard_count = u64_at(bytes, 56)?;
    for _ in 0..shard_count {
        let (shard, run) =
            decode_shard_records(bytes, &mut offset, max_sparse_index_entries(segment_bytes))?;
        contents.shards.insert(shard, run);
    }
    let version = u32_at(bytes, 4)?;
    (offset == crc_offset as u64 && version == format_version_for(&contents)).then_some(contents)
}

/// Decodes the sidecar (index file) of a missing segment or cold file. Returns that file's name and
/// record index.
pub(crate) fn decode_orphaned_index_file(bytes: &[u8], id: u64) -> Option<(FileName, FileIndex)> {
    // The data file is missing, so accept the sidecar's own salt and any file size.
    let contents = decode(bytes, id, u64_at(bytes, 16)?, u32::MAX.into())?;
    let is_cold = contents
        .shards
        .values()
        .any(|run| !run.index_deltas.is_empty());
    let name = if is_cold {
        FileName::Cold(id)
    } else {
        FileName::Segment(id)
    };
    Some((name, contents))
}

fn format_version_for(contents: &FileIndex) -> u32 {
    if contents
        .shards
        .values()
        .any(ShardRecords::has_dropped_records)
    {
        VERSION_WITH_DROPPED_RECORDS
    } else {
        VERSION
    }
}

/// Decodes the index of one shard's records at `offset`, and advances `offset` past it.
fn decode_shard_records(
    bytes: &[u8],
    offset: &mut u64,
    entries_max: u32,
) -> Option<(ShardId, ShardRecords)> {
    let entries_start = *offset + RUN_HEADER_BYTES;
    let header = byte_range(bytes, *offset, entries_start)?;
    let entry_count = u32_at(header, 4)?;
    let delta_count = u32_at(header, 12)?;
    if entry_count > entries_max || delta_count > entries_max {
        return None;
    }

    let deltas_start = entries_start + u64::from(entry_count) * ENTRY_BYTES as u64;
    let end = deltas_start + u64::from(delta_count);
    let run = ShardRecords {
        first: u64_at(header, 16)?,
        last: u64_at(header, 24)?,
        record_count: u32_at(header, 8)?,
        sparse_index: byte_range(bytes, entries_start, deltas_start)?
            .as_chunks()
            .0
            .iter()
            .map(decode_entry)
            .collect::<Option<_>>()?,
        index_deltas: byte_range(bytes, deltas_start, end)?.to_vec(),
        ..ShardRecords::default()
    };
    *offset = end;
    Some((ShardId(u32_at(header, 0)?), run))
}

fn decode_entry(bytes: &[u8; ENTRY_BYTES]) -> Option<SparseIndexEntry> {
    Some(SparseIndexEntry {
        index: u64_at(bytes, 0)?,
        offset: u32_at(bytes, 8)?,
        ordinal: u32_at(bytes, 12)?,
        bytes: u32_at(bytes, 16)?,
    })
}

const HEADER_BYTES: u64 = 64;
const RUN_HEADER_BYTES: u64 = 32;
const ENTRY_BYTES: usize = 20;
const MAGIC: [u8; 4] = *b"mDir";
const VERSION: u32 = 2;
const VERSION_WITH_DROPPED_RECORDS: u32 = 3;

#[cfg(test)]
mod tests {
    use menzil_model::Position;

    use super::*;
    use crate::index::references::ReferenceCounts;

    #[test]
    fn a_sidecar_round_trips_and_every_flipped_byte_is_detected() {
        let mut contents = FileIndex {
            end_offset: 4096,
            first_batch: 7,
            last_batch: 9,
            previous_segment: 3,
            ..FileIndex::default()
        };
        for index in 1..5 {
            let offset = 512 + u32::try_from(index).unwrap() * 64;
            let shard = ShardId(2);
            contents.push(Position { shard, index }, offset, 64);
        }

        let mut cold = ShardRecords::default();
        cold.push_nonconsecutive_record(70, 900, 64, 0);
        cold.push_nonconsecutive_record(90, 964, 64, 0);
        contents.shards.insert(ShardId(9), cold);
        contents
            .shards
            .values_mut()
            .for_each(|run| run.references = ReferenceCounts::default());
        let bytes = encode(4, 77, &contents);
        assert_eq!(decode(&bytes, 4, 77, 1 << 16).as_ref(), Some(&contents));
        assert_eq!(decode(&bytes, 4, 78, 1 << 16), None);
        for offset in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[offset] ^= 0x10;
            assert_eq!(decode(&damaged, 4, 77, 1 << 16), None, "byte {offset}");
        }
    }

    #[test]
    fn a_version_2_sidecar_with_holes_is_rejected() {
        let mut contents = FileIndex::default();
        let position = |index| Position {
            shard: ShardId(2),
            index,
        };
        contents.push(position(1), 512, 64);
        contents.push_lost_record_placeholder(position(2), 1);
        contents.push(position(3), 640, 64);
        let mut bytes = encode(4, 77, &contents);
        assert!(decode(&bytes, 4, 77, 1 << 16).is_some());
        bytes[4..8].copy_from_slice(&VERSION.to_le_bytes());
        let crc_offset = bytes.len() - 4;
        let crc = checksum(&bytes[..crc_offset]);
        bytes[crc_offset..].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(decode(&bytes, 4, 77, 1 << 16), None);
    }
}

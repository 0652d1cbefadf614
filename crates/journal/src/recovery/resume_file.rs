//! The resume file, which lets recovery skip the part of a segment that checkpoints cover.
//!
//! It has the format of a sidecar (index file), for a segment that was still being written. It is
//! only a hint and is not synced. Invariant: it is used only if its checksum is valid, it was
//! written since the segment file was last reused, and the next batch is at the recorded offset.

use std::io;

use crate::disk::{Disk, DiskFile, read_all};
use crate::format::names::RESUME;
use crate::index::contents::FileIndex;
use crate::index::sidecar;
use crate::recovery::listing::SegmentFile;

/// The content of the resume file; empty if it cannot be read.
pub(crate) fn read<D: Disk>(disk: &D) -> Vec<u8> {
    disk.open(RESUME)
        .and_then(|file| read_all(&file))
        .unwrap_or_default()
}

/// Decodes the resume file: the index of the records that recovery can skip. Returns `None` if it
/// does not match this segment.
pub(crate) fn decode<F: DiskFile>(
    bytes: &[u8],
    segment_file: &SegmentFile<F>,
) -> io::Result<Option<FileIndex>> {
    let segment = &segment_file.segment;
    let Some(mut contents) = sidecar::decode(bytes, segment.id, segment.salt, segment.length)
    else {
        return Ok(None);
    };
    // Reference counts are not stored. Allocate them now, because later records are appended.
    for shard_records in contents.shards.values_mut() {
        shard_records.references.resize(shard_records.record_count);
    }
    let next = segment_file.read_batch_header_at(contents.end_offset)?;
    let is_followed = next.is_some_and(|next| next.number == contents.last_batch + 1);
    Ok(is_followed.then_some(contents))
}

/// Removes the resume file. Call it before records are changed in place.
pub(crate) fn remove<D: Disk>(disk: &D) -> io::Result<()> {
    match disk.remove(RESUME) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| disk.sync_folder()),
    }
}
